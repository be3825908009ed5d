"""Blocks with corrupted values are not read again, and no block is zeroed while something still needs it."""

import pytest
from vllm.v1.request import RequestStatus

from elastic_daemon.rank.engine.scheduler import ElasticAsyncScheduler, ElasticScheduler
from elastic_daemon.wire.engine_ids import retry_attempt_id
from tests.contract.rank.engine.moving_blocks import HALF_DONE
from tests.contract.rank.engine.pool_world import PoolWorld
from tests.contract.rank.integrity.guarded_worlds import PROMPT, SCHEDULERS, Guarded, Offloading, Pooled
from tests.contract.vllm_compat.nixl_worlds import ConsumerWorld, ProducerWorld

pytestmark = [pytest.mark.long, pytest.mark.contract, pytest.mark.newer_vllm]


class Consumer(Guarded, ConsumerWorld):
    pass


class Producer(Guarded, ProducerWorld):
    def spoil(self):
        """Spoil all blocks but those that are lent, whose reader checks that they stay as they are."""
        self.cache[list(set(range(len(self.cache))) - self.scheduler._get_loading_block_ids())] = HALF_DONE


def make_world(medium, kind, monkeypatch, directory, seed=0):
    if medium in ("consumer", "producer"):
        return (Consumer if medium == "consumer" else Producer)(kind, monkeypatch, seed)
    return (
        Pooled(kind, monkeypatch, directory, seed=seed)
        if medium == "pool"
        else Offloading(kind, monkeypatch, seed, None)
    )


def disturb(world):
    """Make some of the requests overflow, and some of the aborts change the generation."""
    ask = world.ask

    def ask_or_disturb(name):
        ask(name := retry_attempt_id(name, 1))
        if (chance := world.random.random()) < 0.25:
            world.non_finite.add(world.random.choice([name, *world.scheduler.requests]))
        elif chance < 0.35 or not world.generation:
            world.change_generation()

    world.ask = ask_or_disturb


@SCHEDULERS
@pytest.mark.parametrize("medium", ["pool", "offloading", "consumer", "producer"])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 6))])
def test_no_request_reads_a_zeroed_or_spoiled_block(kind, in_flight, medium, seed, monkeypatch, tmp_path):
    world = make_world(medium, kind, monkeypatch, tmp_path, seed)
    disturb(world)
    world.live(in_flight)
    assert world.ended and world.zeroed and world.generation
    assert len(set(world.ended)) == len(world.ended) and world.non_finite.issuperset(world.ended)


def test_shared_block_is_zeroed_only_when_it_is_reused(monkeypatch, tmp_path):
    world = Pooled(ElasticScheduler, monkeypatch, tmp_path)
    world.ask_for("healthy", PROMPT, 4)
    world.step()
    (shared,) = world.scheduler.kv_cache_manager.get_block_ids("healthy")
    world.non_finite = {"bad"}
    assert world.count_computed("bad") < len(PROMPT)
    assert (world.ended, world.zeroed) == (["bad"], set())
    assert world.requests["healthy"].status == RequestStatus.FINISHED_LENGTH_CAPPED
    assert world.count_computed("next") == len(PROMPT)
    assert world.zeroed.issuperset(shared[:3])


def test_aborted_step_leaves_its_blocks_to_be_zeroed(monkeypatch, tmp_path):
    world = Pooled(ElasticScheduler, monkeypatch, tmp_path)
    world.change_generation()
    world.ask_for("request", PROMPT, 2)
    world.plan()
    world.steps.clear()
    world.scheduler.roll_back_steps()
    world.step()
    assert world.zeroed.issuperset(world.scheduler.kv_cache_manager.get_block_ids("request")[0])


def test_blocks_of_a_request_that_was_aborted_before_its_output_are_evicted(monkeypatch, tmp_path):
    world = Pooled(ElasticAsyncScheduler, monkeypatch, tmp_path)
    world.non_finite = {"bad"}
    world.ask_for("bad", PROMPT, 2)
    world.plan()
    world.scheduler.finish_requests("bad", RequestStatus.FINISHED_ABORTED)
    world.complete()
    assert (world.ended, world.count_computed("next")) == ([], len(PROMPT))


def test_non_finite_step_stays_out_of_the_pool(monkeypatch, tmp_path):
    world = Pooled(ElasticScheduler, monkeypatch, tmp_path)
    world.non_finite = {"bad"}
    world.count_computed("bad")
    assert world.count_computed("bad~1") == len(PROMPT)


@pytest.mark.parametrize("medium", ["pool", "offloading"])
def test_retry_and_new_generation_read_no_cache(medium, monkeypatch, tmp_path):
    world = make_world(medium, ElasticScheduler, monkeypatch, tmp_path)
    world.count_computed("first")
    assert world.count_computed("skips~1", skip_caches=True) == len(PROMPT)
    assert world.scheduler.reset_prefix_cache() and not world.scheduler.set_cache_generation(0)
    assert world.count_computed("loads~1") < len(PROMPT)
    world.change_generation()
    assert world.count_computed("recomputes~1") == len(PROMPT)


@pytest.mark.parametrize(("generation", "loads"), [(0, False), (1, True), (2, False)])
def test_new_rank_loads_only_blocks_of_its_generation(generation, loads, monkeypatch, tmp_path):
    dead = Pooled(ElasticScheduler, monkeypatch, tmp_path)
    dead.change_generation()
    dead.count_computed("request")
    new = PoolWorld(ElasticScheduler, monkeypatch, tmp_path, incarnation=2)
    assert not new.scheduler.set_cache_generation(generation)
    new.ask_for("request~1", PROMPT, 1)
    new.step(3)
    assert (new.loaded, new.requests["request~1"].num_output_tokens) == (loads, 1)
