"""With the KV pool, requests keep their blocks through an abort, and only cancelled loads start over."""

import pytest
from vllm.v1.request import RequestStatus

from bench.chaos.pool_faults import flip_bytes
from elastic_daemon.rank.engine.scheduler import ElasticAsyncScheduler, ElasticScheduler
from elastic_daemon.wire.engine_ids import retry_attempt_id
from tests.contract.rank.engine.pool_world import PoolWorld

pytestmark = [pytest.mark.long, pytest.mark.contract, pytest.mark.newer_vllm]

SCHEDULERS = pytest.mark.parametrize(("kind", "in_flight"), [(ElasticScheduler, 1), (ElasticAsyncScheduler, 2)])
PROMPT = [5 + index % 7 for index in range(100)]
STORED = 96
MOVED = retry_attempt_id("moved", 1)


class FaultyWorld(PoolWorld):
    """Most requests have moved here, the segment is damaged at times, and each abort is checked."""

    kept = 0
    stepped = frozenset()  # the requests that have completed a step since they were last admitted

    def plan(self):
        super().plan()
        self.stepped &= {request.request_id for request in self.scheduler.running}

    def complete(self):
        _, parts = self.steps[0]
        super().complete()
        self.stepped |= {name for name, part in parts.items() if self.requests[name].num_computed_tokens >= part.end}

    def ask(self, name):
        super().ask(retry_attempt_id(name, 1) if self.random.random() < 0.8 else name)
        if self.loaded > 2 and self.random.random() < 0.2:  # not earlier: a damaged header ends all loads
            for path in self.scheduler.connector.scheduler.manager.pool.directory.glob("*.kv"):
                flip_bytes(path, self.random)

    def cut(self):
        get_blocks = self.scheduler.kv_cache_manager.get_block_ids
        # As without a connector, a request starts over if it has taken a block that a step writes for another.
        taken = set().union(*self.scheduler._in_flight_blocks)
        running = (request.request_id for request in self.scheduler.running)
        settled = [name for name in running if name in self.stepped and all(map(taken.isdisjoint, get_blocks(name)))]
        blocks = list(map(get_blocks, settled))
        super().cut()
        assert list(map(get_blocks, settled)) == blocks
        self.kept, self.stepped = self.kept + len(settled), frozenset()


@SCHEDULERS
@pytest.mark.parametrize("window", [None, 40])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 8))])
def test_blocks_are_correct_and_kept_across_aborts(kind, in_flight, window, seed, monkeypatch, tmp_path):
    world = FaultyWorld(kind, monkeypatch, tmp_path, seed=seed, window=window)
    world.live(in_flight)
    assert world.loaded > 2 and world.kept > 10


class Survivor(PoolWorld):
    """A rank that has a request of its own, and gets one whose prompt a dead rank has stored."""

    def __init__(self, kind, monkeypatch, directory):
        dead = PoolWorld(kind, monkeypatch, directory)
        dead.ask_for("moved", PROMPT, 10)
        dead.step(2)
        super().__init__(kind, monkeypatch, directory, incarnation=2)
        self.prefills = {}
        self.ask_for("own", [9] * 40, 30)
        self.step(2)
        self.ask_for(MOVED, PROMPT, 10)

    def on_outputs(self, outputs):
        for output in (output for batch in outputs.values() for output in batch.outputs):
            if stats := output.prefill_stats:
                self.prefills[output.request_id] = stats.num_external_cached_tokens, stats.num_computed_tokens

    def finish(self):
        self.step(40)
        assert {name: list(request.all_token_ids) for name, request in self.requests.items()} == self.truth


@SCHEDULERS
@pytest.mark.parametrize("load_completes", [True, False])
def test_only_a_cancelled_load_starts_over(kind, in_flight, load_completes, monkeypatch, tmp_path):
    world = Survivor(kind, monkeypatch, tmp_path)
    world.plan()
    if load_completes:
        world.complete()
    assert world.requests[MOVED].status == RequestStatus.WAITING_FOR_REMOTE_KVS
    for _ in range(2):  # a second loss during the recovery
        world.cut()
    computed = {name: request.num_computed_tokens for name, request in world.requests.items()}
    assert computed == {"own": 41 + load_completes, MOVED: STORED if load_completes else 0}
    world.finish()
    assert world.prefills[MOVED] == (STORED, len(PROMPT) - STORED)


def test_failed_load_counts_as_recomputed_even_if_an_abort_follows(monkeypatch, tmp_path):
    world = Survivor(ElasticScheduler, monkeypatch, tmp_path)
    world.plan()
    min(tmp_path.glob("*.kv")).unlink()
    world.complete()
    world.cut()
    world.finish()
    assert world.prefills[MOVED] == (0, len(PROMPT))


@SCHEDULERS
def test_holder_that_is_preempted_in_a_deadlock_loads_its_blocks(kind, in_flight, monkeypatch, tmp_path):
    world = PoolWorld(kind, monkeypatch, tmp_path, blocks=7)
    for token in (5, 6):
        world.ask_for(retry_attempt_id(str(token), 1), [token] * 30, 40)
    while any(request.num_tokens < 49 for request in world.requests.values()):
        world.step()
    assert world.scheduler.kv_cache_manager.block_pool.get_num_free_blocks() == 0
    world.cut()
    world.step(100)
    assert {name: list(request.all_token_ids) for name, request in world.requests.items()} == world.truth
    assert world.loaded == 1
