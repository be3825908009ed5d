"""NVLink and fabric state across watchdog restarts: which GPUs stay out, and which must not be blamed."""

import json
import time

import pytest

from watchdog.bindings import Bindings
from watchdog.policy import state
from watchdog.policy.evidence import TRAINING_S
from watchdog.policy.signals import load_signal_table
from watchdog.policy.tracker import HealthTracker, Mode
from watchdog.policy.verdict import VerdictPolicy

TABLE = load_signal_table()
WALL = time.time()
NO_TOPOLOGY = {"status": "ok"}
HEALTHY = {**NO_TOPOLOGY, "links": 0b111, "peers": {}, "fabric": [3, 0, 0]}
NO_LINKS = {**HEALTHY, "links": 0}
UNREGISTERED = {**HEALTHY, "fabric": [2, 0, 0]}
REFUSED = {**HEALTHY, "fabric": [3, 23, 0]}
LOSSES = pytest.mark.parametrize("lost", [NO_LINKS, UNREGISTERED], ids=["links", "fabric"])


class WatchdogRun:
    """One watchdog process, which starts `at` seconds after the first."""

    def __init__(self, directory, at=0):
        self.tracker = HealthTracker(TABLE, VerdictPolicy(), Mode.ACT, state.StateStore.load(directory))
        self.now = at

    def run(self, seconds, *readings):
        """Return the numbers of the GPUs that were out of service at any time during the run."""
        tracker, removed = self.tracker, set()
        for number, reading in enumerate(readings):
            tracker.gpu_record(f"GPU-{number}").observer.observe(reading, self.now)
        for _ in range(int(seconds)):
            tracker.correlate_gpus(tracker.gpus, self.now)
            tracker.evaluate(self.now, WALL + self.now)
            removed |= {int(gpu[4:]) for gpu, record in tracker.gpus.items() if record.assessment.verdict.removes_gpu}
            self.now += 1
        for gpu in tracker.gpus:
            tracker.state.mark_seen(gpu, WALL)
        tracker.state.save()
        return removed


def break_gpu_1(directory, lost):
    first = WatchdogRun(directory)
    assert not first.run(5, HEALTHY, HEALTHY)
    assert first.run(10, HEALTHY, lost) == {1}


@LOSSES
def test_topology_fault_persists_across_restart(tmp_path, lost):
    break_gpu_1(tmp_path, lost)
    for at in (100, 200):
        watchdog = WatchdogRun(tmp_path, at)
        assert watchdog.run(10, HEALTHY, lost) == {1}
        assert len(watchdog.tracker.state.get_record("GPU-1").history.failures) == 1


@LOSSES
def test_gpu_in_service_gets_link_training_grace(tmp_path, lost):
    WatchdogRun(tmp_path).run(5, HEALTHY, HEALTHY, HEALTHY)
    second = WatchdogRun(tmp_path, 100)
    assert not second.run(TRAINING_S - 1, HEALTHY, lost, lost)
    assert second.run(10, HEALTHY, HEALTHY, lost) == {2}


@LOSSES
def test_another_boot_forgets_the_topology(tmp_path, monkeypatch, lost):
    break_gpu_1(tmp_path, lost)
    (tmp_path / "boot").write_text("another")
    monkeypatch.setattr(state, "BOOT_ID_PATH", tmp_path / "boot")
    assert not WatchdogRun(tmp_path, 100).run(100, HEALTHY, lost)


@LOSSES
def test_release_accepts_only_the_current_topology(tmp_path, lost):
    break_gpu_1(tmp_path, lost)
    released = Bindings(released={"GPU-1": WALL + 105})
    second = WatchdogRun(tmp_path, 100)
    assert second.run(10, HEALTHY, lost) == {1}
    second.tracker.set_bindings(released)
    assert not second.run(100, HEALTHY, lost)
    third = WatchdogRun(tmp_path, 300)
    assert not third.run(100, HEALTHY, lost)
    assert not third.run(5, HEALTHY, HEALTHY)
    assert third.run(10, HEALTHY, lost) == {1}
    third.tracker.set_bindings(released)
    assert third.run(1, HEALTHY, lost) == {1}, "the same release has no second effect"


@pytest.mark.parametrize("lost", [{**HEALTHY, "links": 0b1}, UNREGISTERED, REFUSED], ids=["links", "fabric", "refused"])
@pytest.mark.parametrize("restarted_s", [None, 0, 10, 100])
def test_releasing_one_gpu_accepts_a_loss_that_all_share(tmp_path, lost, restarted_s):
    watchdog = WatchdogRun(tmp_path)
    watchdog.run(5, *[HEALTHY] * 8)
    assert not watchdog.run(100, *[lost] * 8)
    if restarted_s is not None:
        watchdog = WatchdogRun(tmp_path, 200)
        if restarted_s:
            assert not watchdog.run(restarted_s, *[lost] * 8)
    released = Bindings(released={"GPU-0": WALL + watchdog.now - 0.5})
    watchdog.tracker.set_bindings(released)
    assert not watchdog.run(100, *[lost] * 8 if restarted_s == 0 else ())
    later = WatchdogRun(tmp_path, 1000)
    later.tracker.set_bindings(released)
    assert not later.run(100, *[lost] * 8)


@LOSSES
def test_release_does_not_accept_another_gpus_own_loss(tmp_path, lost):
    break_gpu_1(tmp_path, lost)
    watchdog = WatchdogRun(tmp_path, 100)
    watchdog.tracker.set_bindings(Bindings(released={"GPU-0": WALL + 99}))
    assert watchdog.run(10, HEALTHY, lost) == {1}


@pytest.mark.parametrize("lost", [NO_LINKS, UNREGISTERED, REFUSED], ids=["links", "fabric", "refused"])
def test_evaluation_before_first_topology_reading_clears_no_fault(tmp_path, lost):
    break_gpu_1(tmp_path, lost)
    watchdog = WatchdogRun(tmp_path, 100)
    watchdog.tracker.gpu_record("GPU-1")
    watchdog.run(1)
    watchdog.run(1, NO_TOPOLOGY, NO_TOPOLOGY)
    assert watchdog.run(10, HEALTHY, lost) == {1}
    assert len(watchdog.tracker.state.get_record("GPU-1").history.failures) == 1
    watchdog.run(100, HEALTHY, HEALTHY)
    assert watchdog.run(10, HEALTHY, lost) == {1}
    assert len(watchdog.tracker.state.get_record("GPU-1").history.failures) == 2


@LOSSES
def test_gpu_removed_for_another_reason_gets_link_training_grace(tmp_path, lost):
    first = WatchdogRun(tmp_path)
    first.run(5, HEALTHY, HEALTHY)
    first.tracker.record_event("GPU-1", "xid", 79, first.now)
    assert first.run(3) == {1}
    assert not WatchdogRun(tmp_path, 1000).run(TRAINING_S - 1, HEALTHY, lost)


def test_failed_registration_needs_no_history(tmp_path):
    assert WatchdogRun(tmp_path).run(100, HEALTHY, REFUSED, UNREGISTERED, {**HEALTHY, "fabric": [3, 3, 0]}) == {1}


@pytest.mark.parametrize("lost", [NO_LINKS, UNREGISTERED, REFUSED], ids=["links", "fabric", "refused"])
@pytest.mark.parametrize("others", [0, 3])
@pytest.mark.parametrize("bare", [0, 1])
def test_links_or_fabric_missing_on_all_gpus_drain_none(tmp_path, lost, others, bare):
    def node(reading):
        return [reading] * (1 + others) + [NO_TOPOLOGY] * bare

    WatchdogRun(tmp_path).run(5, *node(HEALTHY))
    second = WatchdogRun(tmp_path, 100)
    assert not second.run(100, *node(lost))
    assert not second.run(100, *node(HEALTHY))


def test_gpu_to_gpu_links_are_not_remembered(tmp_path):
    WatchdogRun(tmp_path).run(5, HEALTHY, {**HEALTHY, "peers": {"00000000:03:00.0": 0b111}})
    assert not WatchdogRun(tmp_path, 100).run(100, HEALTHY, NO_LINKS)


def test_state_file_keeps_its_format(tmp_path):
    old = {"seen": WALL, "verdict": "ok", "failures": [WALL], "restarts": [], "quarantined": None}
    (tmp_path / state.STATE_FILE_NAME).write_text(json.dumps({"version": 1, "gpus": {"GPU-0": old}}))
    WatchdogRun(tmp_path).run(1, HEALTHY)
    body = json.loads((tmp_path / state.STATE_FILE_NAME).read_text())
    assert body["gpus"]["GPU-0"].pop("wired") and body.pop("clock")
    assert body == {"version": 1, "gpus": {"GPU-0": old}}


def test_unreadable_link_keeps_its_last_state(tmp_path):
    down = {**HEALTHY, "links": 0b011}
    unread = {**down, "links_unread": 0b100}
    watchdog = WatchdogRun(tmp_path)
    watchdog.run(5, HEALTHY, HEALTHY, HEALTHY)
    assert watchdog.run(10, HEALTHY, unread, down) == {2}
    watchdog.run(100, HEALTHY, unread, unread)
    assert watchdog.run(1, HEALTHY, unread, unread) == {2}
