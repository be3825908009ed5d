"""Which GPUs are repaired, and when they return."""

import json
import time
from functools import partial

import pytest

from tests.unit.watchdog.policy.trackers import OK_READING, bindings, make_tracker
from watchdog.policy.fitness import assess_fitness
from watchdog.policy.repair import RepairPlanner
from watchdog.policy.state import STATE_FILE_NAME, StateStore
from watchdog.policy.tracker import GpuInfo

START = time.time()
own_bindings = partial(bindings, resettable=frozenset({"GPU-a"}))


class Node:
    """GPU-a has no rank."""

    def __init__(self, directory, now=0.0):
        self.tracker, self.now = make_tracker(directory), now
        self.tracker.set_bindings(own_bindings("b", "c", "d"))
        self.tracker.gpu_record("GPU-a").observer.observe(OK_READING, now)
        self.planner = RepairPlanner(self.tracker)

    def wait(self, seconds=1.0):
        self.now += seconds
        self.planner.tick(self.now)
        self.tracker.evaluate(self.now, START + self.now)
        return self.tracker.gpus["GPU-a"].assessment

    def read(self, **fields):
        self.tracker.gpus["GPU-a"].observer.observe(OK_READING | fields, self.now)
        self.planner.on_reading("GPU-a", OK_READING | fields, self.now)
        return self.wait()

    def fail(self):
        self.tracker.record_event("GPU-a", "xid", 95, self.now)
        self.wait()

    def ask(self):
        due = self.planner.find_due()
        for gpu in due:
            self.planner.on_requested(gpu, START + self.now)
        return ["reset"] * len(due)


def test_a_gpu_returns_on_evidence_until_it_has_failed_too_often(tmp_path):
    node = Node(tmp_path)
    for _ in range(2):
        node.fail()
        assert node.ask() == ["reset"]
        node.wait(200)
        assert node.read().verdict == "exclude", "neither a timer nor a reading ends a pending reset"
        node.planner.on_answer("GPU-a", None, node.now)
        assert node.wait().verdict == "exclude"
        assert node.read().verdict == "ok"
        node.wait(13 * 3600)
    node.fail()
    assert not node.ask() and node.wait(3600).signal == "quarantine"


@pytest.mark.parametrize(("error", "reading"), [("in use", {}), (None, {"recovery": 1}), (None, {"status": "error"})])
def test_a_failed_reset_is_not_repeated_and_lasts_until_a_release(tmp_path, error, reading):
    node = Node(tmp_path)
    node.fail()
    node.ask()
    node.planner.on_answer("GPU-a", error, node.now)
    node.read(**reading)
    assert node.wait(600).signal == "repair_failed" and not node.ask()
    node.tracker.state.save()
    node = Node(tmp_path, node.now)
    assert node.wait(600).signal == "repair_failed" and not node.ask()
    node.tracker.set_bindings(own_bindings("b", "c", "d", released={"GPU-a": START + node.now}))
    assert node.wait().verdict == "ok"


def test_a_release_ends_neither_a_running_reset_nor_a_lasting_fault(tmp_path):
    node = Node(tmp_path)
    node.read(recovery=1)
    node.ask()
    node.tracker.set_bindings(own_bindings("b", "c", "d", released={"GPU-a": START + node.now}))
    assert node.tracker.state.get_record("GPU-a").history.is_in_repair
    node.planner.on_answer("GPU-a", "in use", node.now)
    node.wait()
    node.tracker.set_bindings(own_bindings("b", "c", "d", released={"GPU-a": START + node.now}))
    assert node.wait(600).verdict == "exclude" and node.ask() == ["reset"]


@pytest.mark.parametrize(("slot", "successor"), [("1", "2"), ("1", "1"), (None, "1")])
def test_a_missing_gpu_is_not_reset(tmp_path, slot, successor):
    node = Node(tmp_path)
    node.tracker.gpus["GPU-a"].slot = slot
    node.tracker.update_gpu_list({"GPU-new": GpuInfo(0, "", (), successor)}, ["GPU-a"], node.now)
    assert node.wait(100).verdict == "exclude" and not node.ask()


@pytest.mark.parametrize("allowed", [(), ("GPU-b",)], ids=["automation off", "another tenant's GPU"])
@pytest.mark.parametrize("is_queued", [False, True])
def test_no_reset_without_the_consent_of_the_daemon(tmp_path, allowed, is_queued):
    node = Node(tmp_path)
    node.read(recovery=1)
    if is_queued:
        node.ask()
    node.tracker.set_bindings(bindings("b", "c", "d", resettable=frozenset(allowed)))
    assert node.wait(600).verdict == "exclude" and not node.ask()
    node.tracker.set_bindings(own_bindings("b", "c", "d"))
    assert node.ask() == ["reset"]


def test_state_with_the_record_of_a_reboot_opens(tmp_path):
    reboot = {"action": "reboot", "state": "done", "at": START, "error": "", "boot": "5d0a1f6c"}
    record = {"seen": START, "verdict": "exclude", "failures": [START], "restarts": [], "quarantined": START}
    (tmp_path / STATE_FILE_NAME).write_text(json.dumps({"version": 1, "gpus": {"GPU-a": record | {"repair": reboot}}}))
    history = StateStore.load(tmp_path).get_record("GPU-a").history
    assert (history.failures, history.quarantined, history.repair) == ((START,), START, None)


def test_a_fatal_xid_that_the_breaker_holds_is_enforced_later(tmp_path):
    node = Node(tmp_path)
    node.tracker.set_bindings(own_bindings("GPU-a", "GPU-b", "GPU-c", "GPU-d"))
    for gpu in ("GPU-b", "GPU-c"):
        node.tracker.record_event(gpu, "xid", 95, node.now)
    node.wait()
    node.fail()
    for _ in range(19):
        assert node.wait(30).verdict == "exclude" and node.tracker.gpus["GPU-a"].enforced_update is None
    node.wait(40)
    node.tracker.set_bindings(own_bindings("d"))
    assert node.wait(5).verdict == "exclude" and node.ask() == ["reset"]


def test_a_reset_that_a_restart_has_interrupted_is_asked_again(tmp_path):
    node = Node(tmp_path)
    node.fail()
    node.ask()
    node.tracker.state.save()
    node = Node(tmp_path, 600)
    assert node.wait().verdict == "exclude" and node.ask() == ["reset"]


@pytest.mark.parametrize(
    ("reading", "actions", "needs_reboot"),
    [
        ({"status": "lost"}, [], True),
        ({"recovery": 2}, [], True),
        ({"recovery": 4}, ["reset"], False),
        ({"reasons": 0x48}, [], False),
    ],
)
def test_a_reset_is_requested_once_and_a_reboot_is_only_reported(tmp_path, reading, actions, needs_reboot):
    node = Node(tmp_path)
    node.read(**reading)
    assert node.wait(100).verdict.removes_gpu and node.ask() == actions
    assert assess_fitness(node.tracker, ["GPU-a"], ["GPU-a"])[0].to_json()["needs_reboot"] is needs_reboot
    node.planner.on_answer("GPU-a", "refused", node.now)
    node.wait(2 * 86400)
    assert not node.ask()
