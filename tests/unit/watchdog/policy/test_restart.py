"""How a restarted watchdog treats the GPUs that its predecessor removed, and its predecessor's verdicts."""

import json
import time

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.node.watchdog.reports import VerdictBody
from tests.unit.node.watchdog.fake_supervisor import FakeSupervisor, verdict_body
from tests.unit.watchdog.policy.trackers import OK_READING, TABLE
from watchdog.bindings import parse_bindings
from watchdog.policy.fitness import assess_fitness
from watchdog.policy.state import StateStore
from watchdog.policy.tracker import HealthTracker, Mode
from watchdog.policy.verdict import Verdict, VerdictPolicy

WALL = time.time()
GPUS = ("GPU-a", "GPU-b")
HOT = {**OK_READING, "reasons": 0x48}


@pytest.fixture
def supervisor():
    supervisor = FakeSupervisor()
    supervisor.min_ranks = 1
    return supervisor


@pytest.fixture
def handler(supervisor, tmp_path):
    return supervisor.make_handler(tmp_path)


class WatchdogRun:
    """One watchdog process, which starts `at` seconds after the first."""

    def __init__(self, directory, handler, at=0):
        self.tracker = HealthTracker(TABLE, VerdictPolicy(), Mode.ACT, StateStore.load(directory))
        self.handler, self.now = handler, at

    def run(self, seconds, reading=OK_READING, other=OK_READING):
        """Return for how many of the seconds GPU-b is fit. It is listed before its first reading."""
        tracker, fit = self.tracker, 0
        tracker.gpu_record("GPU-b")
        self.evaluate()
        for gpu, gpu_reading in zip(GPUS, (other, reading), strict=True):
            tracker.gpu_record(gpu).observer.observe(gpu_reading, self.now)
        for _ in range(seconds):
            tracker.correlate_gpus(GPUS, self.now)
            self.evaluate()
            fit += assess_fitness(tracker, GPUS, GPUS)[1].fit
            self.now += 1
        tracker.state.save()
        return fit

    def evaluate(self):
        self.tracker.set_bindings(parse_bindings(json.loads(json.dumps(self.handler.bindings()))))
        for update in self.tracker.evaluate(self.now, WALL + self.now):
            self.handler.on_verdict(VerdictBody.model_validate(update.to_json()))


def fail_gpu_b(directory, handler):
    first = WatchdogRun(directory, handler)
    first.tracker.record_event("GPU-b", "xid", 119, 0)
    assert not first.run(10)


@pytest.mark.parametrize("lasting", [HOT, {**OK_READING, "recovery": 4}], ids=["hot", "to be reset"])
def test_persistent_fault_is_one_failure_and_keeps_gpu_out(tmp_path, handler, lasting):
    WatchdogRun(tmp_path, handler).run(70, lasting)
    for at in (200, 400):
        run = WatchdogRun(tmp_path, handler, at)
        assert not run.run(70, lasting)
        assert len(run.tracker.state.get_record("GPU-b").history.failures) == 1


def test_probation_continues_and_verdict_is_then_retracted(tmp_path, handler, supervisor):
    fail_gpu_b(tmp_path, handler)
    second = WatchdogRun(tmp_path, handler, 10)
    assert not second.run(51)
    assert supervisor.dispatched[-1].verdict is p.VerdictKind.EXCLUDE
    assert second.run(5) == 5
    assert supervisor.dispatched[-1].verdict is p.VerdictKind.OK


@pytest.mark.parametrize("at", [100, -3600], ids=["later", "clock set back"])
def test_healthy_gpu_is_fit_immediately_after_probation(tmp_path, handler, at):
    fail_gpu_b(tmp_path, handler)
    assert WatchdogRun(tmp_path, handler, at).run(5) == 5


def test_release_ends_probation_from_earlier_watchdog(tmp_path, handler):
    fail_gpu_b(tmp_path, handler)
    handler.release_gpu("GPU-b")
    assert WatchdogRun(tmp_path, handler, 10).run(5) == 5


def test_node_wide_condition_does_not_keep_gpu_out_forever(tmp_path, handler):
    fail_gpu_b(tmp_path, handler)
    assert WatchdogRun(tmp_path, handler, 100).run(70, HOT, HOT) == 10


@pytest.mark.parametrize("target", [{}, {"gpu": ..., "rank": 1, "incarnation": 5}], ids=["gpu", "rank"])
@pytest.mark.parametrize("from_agent", [False, True])
def test_earlier_verdicts_of_this_node_are_retracted_once(tmp_path, handler, supervisor, target, from_agent):
    verdict = VerdictBody.model_validate(verdict_body(verdict="suspect", act=False, **target))
    if from_agent:
        supervisor.verdicts.on_verdict("b", verdict.model_dump(mode="json"))
    else:
        handler.on_verdict(verdict)
    WatchdogRun(tmp_path, handler).run(5)
    retracted = [] if from_agent else [(verdict.subject, p.VerdictKind.OK)]
    assert [(event.subject, event.verdict) for event in supervisor.dispatched[1:]] == retracted
    assert "doubted" not in handler.bindings()


def test_retraction_is_resent_after_epoch_change(tmp_path, handler):
    handler.on_verdict(VerdictBody.model_validate(verdict_body(verdict="suspect", act=False)))
    tracker = WatchdogRun(tmp_path, handler).tracker
    tracker.set_bindings(parse_bindings(handler.bindings()))
    tracker.gpu_record("GPU-b")
    [refused] = tracker.evaluate(0, WALL)
    tracker.schedule_resend([refused.target])
    assert [(update.target, update.verdict) for update in tracker.evaluate(0, WALL)] == [("GPU-b", Verdict.OK)]
    tracker.schedule_resend()
    assert not tracker.evaluate(0, WALL), "a new daemon has nothing to retract"
