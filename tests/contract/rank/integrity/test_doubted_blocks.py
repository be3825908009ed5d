"""After a loss, new requests get no block from the lost rank's unchecked steps, and requests in flight keep theirs."""

import pytest
from vllm.v1.request import RequestStatus

from elastic_daemon.controller.integrity.doubted_steps import first_step, merge_spans
from elastic_daemon.rank.engine.scheduler import ElasticScheduler
from elastic_daemon.vllm_compat.requests.resume_request import ADMISSION_KEY
from tests.contract.rank.integrity.guarded_worlds import PROMPT, SCHEDULERS, Offloading, Pooled

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

BLOCK = 16
FULL = len(PROMPT) // BLOCK * BLOCK


class Losing:
    """Adds the engine core's part to a `World`: it numbers the steps, and begins an epoch after each loss."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.epoch, self.doubted, self.admitted_in = 1, (), None
        self.scheduler.begin_epoch(1, ())
        self.check()

    def plan(self):
        super().plan()
        self.scheduler.provenance.step += 1

    def extra(self, prompt):
        return None if self.admitted_in is None else {ADMISSION_KEY: self.admitted_in}

    def check(self):
        self.checked = self.scheduler.provenance.step

    def lose(self):
        self.cut()
        self.epoch += 1
        self.doubted = merge_spans((*self.doubted, (self.checked, first_step(self.epoch))))
        self.scheduler.begin_epoch(self.epoch, self.doubted)
        self.check()

    def finish(self):
        while self.scheduler.has_requests():
            self.step()

    def count_outside_prefix_cache(self, name):
        assert self.scheduler.reset_prefix_cache()
        return self.count_computed(name)


class LosingPooled(Losing, Pooled):
    pass


class LosingOffloading(Losing, Offloading):
    pass


def make_world(medium, kind, monkeypatch, directory, seed=0, window=None):
    if medium == "pool":
        return LosingPooled(kind, monkeypatch, directory, seed=seed, window=window)
    return LosingOffloading(kind, monkeypatch, seed, window)


@pytest.mark.parametrize("medium", ["prefix cache", "pool", "offloading"])
def test_new_request_gets_only_checked_blocks_and_replaces_the_others(medium, monkeypatch, tmp_path):
    world = make_world("offloading" if medium == "offloading" else "pool", ElasticScheduler, monkeypatch, tmp_path)
    count = world.count_computed if medium == "prefix cache" else world.count_outside_prefix_cache
    suffix = "~1" if medium == "pool" else ""  # only such requests load from it
    world.ask_for("checked", PROMPT[: 2 * BLOCK + 1], 1)
    world.finish()
    world.check()
    world.count_computed("unchecked")
    world.lose()
    assert count(f"first{suffix}") == len(PROMPT) - 2 * BLOCK
    assert count(f"second{suffix}") == len(PROMPT) - FULL


def test_request_in_flight_keeps_its_blocks_and_shares_none_that_it_adds(monkeypatch, tmp_path):
    world = LosingPooled(ElasticScheduler, monkeypatch, tmp_path)
    world.ask_for("running", PROMPT, 30)
    world.step()
    world.lose()
    world.finish()
    assert world.computed == len(PROMPT) + 29
    world.check()
    world.lose()  # its later blocks are older than this check
    answer, before = world.truth["running"], world.computed
    world.count_computed("same prompt")
    world.ask_for("next turn", answer, 1)
    world.finish()
    assert world.computed - before == len(PROMPT) + len(answer) - FULL


@pytest.mark.parametrize(
    ("name", "admitted_in", "loads"), [("old~2", 1, True), ("new~2", 2, False), ("forged", 1, False)]
)
def test_moved_request_loads_doubted_blocks_only_if_it_outlived_the_loss(
    name, admitted_in, loads, monkeypatch, tmp_path
):
    LosingPooled(ElasticScheduler, monkeypatch, tmp_path).count_computed("old")
    world = LosingPooled(ElasticScheduler, monkeypatch, tmp_path, incarnation=2)
    world.scheduler.connector.is_transparent = False
    world.lose()
    world.admitted_in = admitted_in
    assert world.count_computed(name) == (len(PROMPT) - FULL if loads else len(PROMPT))
    world.admitted_in = None
    assert world.count_computed("later") == (len(PROMPT) if loads else len(PROMPT) - FULL)


def test_request_that_only_waited_during_the_loss_is_new(monkeypatch, tmp_path):
    world = LosingPooled(ElasticScheduler, monkeypatch, tmp_path)
    world.count_computed("unchecked")
    world.ask_for("waiting", PROMPT, 1)
    world.lose()
    world.finish()
    assert world.computed == 2 * len(PROMPT)
    assert world.requests["waiting"].status == RequestStatus.FINISHED_LENGTH_CAPPED


@SCHEDULERS
@pytest.mark.parametrize(("medium", "window"), [("pool", 40), ("offloading", None)])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4))])
def test_all_requests_finish_correctly_through_losses(kind, in_flight, medium, window, seed, monkeypatch, tmp_path):
    world = make_world(medium, kind, monkeypatch, tmp_path, seed, window)
    ask = world.ask

    def ask_or_lose(name):
        ask(f"{name}~1")
        world.random.choice([world.check, world.check, world.lose])()

    world.ask = ask_or_lose
    world.live(in_flight)
    assert len(world.doubted) > 5
