"""The KV pool's size fits every limit of a node, and dead ranks' segments go in time."""

import random
import re

import pytest
from pydantic import ValidationError

from elastic_daemon.errors import ConfigError
from elastic_daemon.node.kv_pool import sizing
from elastic_daemon.node.kv_pool.sizing import GIB, MIB, Demand, Room
from elastic_daemon.node.resources import RESERVE_FRACTION, Capacity
from elastic_daemon.settings.schema import Settings

PLENTY = Capacity(100 * GIB, 100 * GIB)
AMPLE = Room([PLENTY], PLENTY)
DEMAND = Demand(ranks=4, dead_ranks=2, rank_bytes=GIB)


def random_node(seed: int) -> tuple[Room, Demand]:
    rng = random.Random(seed)

    def size(low: int, high: int) -> int:
        return int(2 ** rng.uniform(low, high))

    def capacity(low: int) -> Capacity:
        total = size(low, 41)
        return Capacity(rng.randint(0, total), total)

    ranks, copies = rng.randint(1, 8), size(0, 36)
    demand = Demand(ranks, rng.randint(1, ranks), size(28, 34), size(0, 28), copies, rng.choice((0, copies)))
    return Room([capacity(32) for _ in range(rng.randint(1, 3))], capacity(26)), demand


def assert_fits(room: Room, demand: Demand, size: int, copies: bool) -> None:
    pool = size * (demand.ranks + demand.dead_ranks)
    memory = pool + demand.ranks * demand.rank_bytes + copies * demand.copy_bytes
    tmpfs = pool + demand.ranks * demand.rank_tmpfs_bytes + copies * demand.copy_tmpfs_bytes
    for limit, used in (*((limit, memory) for limit in room.memory), (room.tmpfs, tmpfs)):
        assert limit.free - used >= RESERVE_FRACTION * limit.total


def test_automatic_size_leaves_room_for_everything_else() -> None:
    outcomes = set()
    for seed in range(3000):
        room, demand = random_node(seed)
        size, reason = sizing.size_automatically(room, demand, GIB, 1024)
        outcomes.add("off" if size == 0 else "full" if size == GIB else "reduced")
        assert size <= GIB
        assert bool(reason) == (size < GIB)
        if size:
            assert_fits(room, demand, size, copies=True)
    assert outcomes == {"off", "reduced", "full"}


def test_refusal_names_a_size_that_is_accepted() -> None:
    advised = 0
    for seed in range(1000):
        room, demand = random_node(seed)
        with pytest.raises(ConfigError) as refusal:
            sizing.check_size(room, demand, 1 << 42)
        if match := re.search(r"--kv-pool-size ([\d.]+)", str(refusal.value)):
            advised += 1
            size = Settings(device="cpu", kv_pool_size=match[1]).kv_pool_bytes
            assert_fits(room, demand, sizing.check_size(room, demand, size).rank_bytes, copies=False)
            with pytest.raises(ConfigError):
                sizing.check_size(room, demand, size + 2 * MIB)
    assert advised > 100


def test_default_shared_memory_of_a_container_is_too_small() -> None:
    room = Room([PLENTY], Capacity(64 * MIB, 64 * MIB))
    assert sizing.size_automatically(room, DEMAND, GIB, 2048).rank_bytes == 0
    with pytest.raises(ConfigError) as refusal:
        sizing.check_size(room, DEMAND, GIB)
    advised = int(re.findall(r"(\d+) MiB", str(refusal.value))[-1]) * MIB
    assert sizing.check_size(Room([PLENTY], Capacity(advised, advised)), DEMAND, GIB).rank_bytes == GIB


def test_segment_is_large_enough_for_offloading_or_absent() -> None:
    demand = Demand(ranks=2, dead_ranks=1, offload_bytes=4 * GIB)
    assert sizing.size_automatically(AMPLE, demand, GIB, 1024).rank_bytes == 4 * GIB
    assert sizing.check_size(AMPLE, demand, GIB).rank_bytes == 4 * GIB
    assert sizing.size_automatically(Room([PLENTY], Capacity(16 * GIB, 16 * GIB)), demand, GIB, 1024).rank_bytes == 0


def test_dead_segment_stays_until_its_requests_resume_or_a_timeout() -> None:
    delay, timeout = sizing.RELEASE_DELAY_S, sizing.RETENTION_TIMEOUT_S
    assert sizing.choose_deletions({7: 100.0}, 0.0, AMPLE, 100 + delay / 2, 2) == []
    assert sizing.choose_deletions({7: 100.0}, 0.0, AMPLE, 100 + delay, 2) == [7]
    assert sizing.choose_deletions({7: 100.0}, 200.0, AMPLE, 200 + delay / 2, 2) == []
    assert sizing.choose_deletions({7: 100.0, 8: 101.0}, 100 + timeout, AMPLE, 100 + timeout, 2) == [7]


@pytest.mark.parametrize("room", [Room([PLENTY, Capacity(9, 100)], PLENTY), Room([PLENTY], Capacity(9, 100))])
def test_oldest_dead_segment_goes_under_pressure(room: Room) -> None:
    assert sizing.choose_deletions({7: 101.0, 8: 100.0}, 102.0, room, 102.0, 2) == [8]


@pytest.mark.parametrize(
    ("values", "size"),
    [
        ({}, 0),
        ({"kv_pool_size": "AUTO"}, 0),
        ({"kv_pool_size": "1.5"}, 3 << 29),
        ({"kv_pool_size": 2, "data_parallel_size": 1}, 2 * GIB),
        ({"kv_pool_size": 2, "device": "cuda", "experimental": True}, 2 * GIB),
        ({"kv_pool_size": "off"}, None),
        ({"kv_pool_size": "0"}, None),
        ({"device": "cuda", "experimental": True}, None),
        ({"data_parallel_size": 1}, None),
    ],
)
def test_setting(values: dict[str, object], size: int | None) -> None:
    settings = Settings(**{"device": "cpu", **values})
    assert (None if settings.kv_pool_off_reason else settings.kv_pool_bytes) == size


@pytest.mark.parametrize("size", ["4G", "", "on", "-1", "nan", "inf", "1e-9", str(4 << 30), True, [1]])
def test_invalid_size_is_refused(size: object) -> None:
    with pytest.raises(ValidationError, match="kv_pool_size"):
        Settings(device="cpu", kv_pool_size=size)


def test_gpus_require_experimental() -> None:
    with pytest.raises(ValidationError, match="--experimental"):
        Settings(device="cuda", kv_pool_size=1)
