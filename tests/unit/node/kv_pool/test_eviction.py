"""The slot table against a direct statement of its eviction order."""

import random

import pytest

from elastic_daemon.node.kv_pool.eviction import SlotTable


@pytest.mark.parametrize("seed", range(20))
def test_the_least_useful_block_is_evicted(seed):
    rng = random.Random(seed)
    table = SlotTable(slots := rng.randint(1, 12))
    for _ in range(1000):
        request, position = rng.choice("abcd"), rng.randrange(8)
        key, before, action = f"{rng.choice('xyz')}{position}".encode(), dict(table.blocks), rng.random()
        if action < 0.1:
            table.release(request)
            assert not any(request in block.requests for block in table.blocks.values())
        elif key not in before:
            idle = {other for other, block in before.items() if block.written and not block.requests}
            last = max((block.position for block in before.values() if block.written), default=-1)
            allocated = table.allocate(request, key, position) is not None
            assert allocated == (len(before) < slots or bool(idle) or last > position)
            evicted = before.keys() - table.blocks.keys()
            assert len(evicted) == (allocated and len(before) == slots)
            for victim in evicted:
                assert victim in idle if idle else (before[victim].written and before[victim].position == last)
        elif action < 0.2:
            table.remove(key)
        elif before[key].written:
            table.hold(request, key)
        else:
            table.mark_written(key)
        used = [block.slot for block in table.blocks.values()]
        assert len(set(used)) == len(used) and set(used) <= set(range(slots))
