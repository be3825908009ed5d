"""What a watchdog makes of the GPUs that an earlier one took out, and of what that one told the daemon."""

from __future__ import annotations

import json
import time

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.watchdog_link.handler import SupervisorWatchdogHandler, VerdictBody
from tests.unit.watchdog.policy.test_tracker import FINE, TABLE
from tests.unit.watchdog_link.test_handler import Plane, body
from watchdog.bindings import parse_bindings
from watchdog.policy.fitness import assess_fitness
from watchdog.policy.state import StateStore
from watchdog.policy.tracker import HealthTracker, Mode
from watchdog.policy.verdict import Verdict, VerdictPolicy

WALL = time.time()
GPUS = ("GPU-a", "GPU-b")
HOT = {**FINE, "reasons": 0x48}


@pytest.fixture
def plane():
    made = Plane()
    made.min_ranks = 1
    return made


@pytest.fixture
def desk(plane, tmp_path):
    return SupervisorWatchdogHandler(plane, tmp_path)


class Life:
    """Of one watchdog, which begins `at` seconds after the first."""

    def __init__(self, directory, desk, at=0):
        self.docket, self.handler, self.now = (
            HealthTracker(TABLE, VerdictPolicy(), Mode.ACT, StateStore.load(directory)),
            desk,
            at,
        )

    def run(self, seconds, reading=FINE, other=FINE):
        """For how many of these seconds GPU-b is fit. It is listed before it is read."""
        docket, fit = self.docket, 0
        docket.gpu_record("GPU-b")
        self.evaluate()
        for gpu, one in zip(GPUS, (other, reading), strict=True):
            docket.gpu_record(gpu).observer.observe(one, self.now)
        for _ in range(seconds):
            docket.correlate_gpus(GPUS, self.now)
            self.evaluate()
            fit += assess_fitness(docket, GPUS, GPUS)[1].fit
            self.now += 1
        docket.state.save()
        return fit

    def evaluate(self):
        self.docket.set_bindings(parse_bindings(json.loads(json.dumps(self.handler.bindings()))))
        for ruling in self.docket.evaluate(self.now, WALL + self.now):
            self.handler.on_verdict(VerdictBody.model_validate(ruling.to_json()))


def lose_one(directory, desk):
    first = Life(directory, desk)
    first.docket.record_event("GPU-b", "xid", 119, 0)
    assert not first.run(10)


@pytest.mark.parametrize("lasting", [HOT, {**FINE, "recovery": 4}], ids=["hot", "to be reset"])
def test_a_fault_that_lasts_is_one_failure_and_the_gpu_stays_out(tmp_path, desk, lasting):
    Life(tmp_path, desk).run(70, lasting)
    for at in (200, 400):
        life = Life(tmp_path, desk, at)
        assert not life.run(70, lasting)
        assert len(life.docket.state.get_record("GPU-b").history.failures) == 1


def test_probation_goes_on_and_the_verdict_is_taken_back_at_its_end(tmp_path, desk, plane):
    lose_one(tmp_path, desk)
    second = Life(tmp_path, desk, 10)
    assert not second.run(51)
    assert plane.told[-1].verdict is p.VerdictKind.EXCLUDE
    assert second.run(5) == 5
    assert plane.told[-1].verdict is p.VerdictKind.OK


@pytest.mark.parametrize("at", [100, -3600], ids=["later", "clock set back"])
def test_a_gpu_that_is_well_is_fit_at_once(tmp_path, desk, at):
    lose_one(tmp_path, desk)
    assert Life(tmp_path, desk, at).run(5) == 5


def test_a_release_ends_the_probation_of_an_earlier_watchdog(tmp_path, desk):
    lose_one(tmp_path, desk)
    desk.release_gpu("GPU-b")
    assert Life(tmp_path, desk, 10).run(5) == 5


def test_a_trouble_of_the_host_does_not_keep_it_out_for_good(tmp_path, desk):
    lose_one(tmp_path, desk)
    assert Life(tmp_path, desk, 100).run(70, HOT, HOT) == 10


@pytest.mark.parametrize("target", [{}, {"gpu": ..., "rank": 1, "incarnation": 5}], ids=["gpu", "rank"])
@pytest.mark.parametrize("of_agent", [False, True])
def test_doubts_of_an_earlier_watchdog_of_this_host_are_taken_back_once(tmp_path, desk, plane, target, of_agent):
    verdict = VerdictBody.model_validate(body(verdict="suspect", act=False, **target))
    desk.on_verdict(verdict, from_agent=True) if of_agent else desk.on_verdict(verdict)
    Life(tmp_path, desk).run(5)
    taken_back = [] if of_agent else [(verdict.subject, p.VerdictKind.OK)]
    assert [(told.subject, told.verdict) for told in plane.told[1:]] == taken_back
    assert "doubted" not in desk.bindings()


def test_a_verdict_is_taken_back_also_if_the_epoch_has_just_changed(tmp_path, desk):
    desk.on_verdict(VerdictBody.model_validate(body(verdict="suspect", act=False)))
    docket = Life(tmp_path, desk).docket
    docket.set_bindings(parse_bindings(desk.bindings()))
    docket.gpu_record("GPU-b")
    [refused] = docket.evaluate(0, WALL)
    docket.schedule_resend([refused.target])
    assert [(ruling.target, ruling.verdict) for ruling in docket.evaluate(0, WALL)] == [("GPU-b", Verdict.OK)]
    docket.schedule_resend()
    assert not docket.evaluate(0, WALL), "another daemon has no doubts"
