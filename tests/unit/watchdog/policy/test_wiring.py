"""Links and fabric over a restart of the watchdog: what stays out, and what must not be taken for broken."""

from __future__ import annotations

import json
import time

import pytest

from watchdog.bindings import Bindings
from watchdog.policy import state
from watchdog.policy.signals import load_signal_table
from watchdog.policy.tracker import LINK_TRAINING_GRACE_S, HealthTracker, Mode
from watchdog.policy.verdict import VerdictPolicy

TABLE = load_signal_table()
WALL = time.time()
BARE = {"status": "ok"}
SOUND = {**BARE, "links": 0b111, "peers": {}, "fabric": [3, 0, 0]}
NO_LINKS = {**SOUND, "links": 0}
UNREGISTERED = {**SOUND, "fabric": [2, 0, 0]}
REFUSED = {**SOUND, "fabric": [3, 23, 0]}
LOSSES = pytest.mark.parametrize("lost", [NO_LINKS, UNREGISTERED], ids=["links", "fabric"])


class Life:
    """Of one watchdog, which begins `at` seconds after the first."""

    def __init__(self, directory, at=0):
        self.docket = HealthTracker(TABLE, VerdictPolicy(), Mode.ACT, state.StateStore.load(directory))
        self.now = at

    def run(self, seconds, *readings):
        """The GPUs that are out at any time, by their number."""
        docket, out = self.docket, set()
        for number, reading in enumerate(readings):
            docket.gpu_record(f"GPU-{number}").observer.observe(reading, self.now)
        for _ in range(int(seconds)):
            docket.correlate_gpus(docket.gpus, self.now)
            docket.evaluate(self.now, WALL + self.now)
            out |= {int(gpu[4:]) for gpu, case in docket.gpus.items() if case.assessment.verdict.removes_gpu}
            self.now += 1
        for gpu in docket.gpus:
            docket.state.mark_seen(gpu, WALL)
        docket.state.save()
        return out


def break_one(directory, lost):
    first = Life(directory)
    assert not first.run(5, SOUND, SOUND)
    assert first.run(10, SOUND, lost) == {1}


@LOSSES
def test_what_a_gpu_has_lost_is_missed_after_a_restart(tmp_path, lost):
    break_one(tmp_path, lost)
    for at in (100, 200):
        life = Life(tmp_path, at)
        assert life.run(10, SOUND, lost) == {1}
        assert len(life.docket.state.get_record("GPU-1").history.failures) == 1


@LOSSES
def test_a_gpu_that_was_in_use_gets_time_to_wake_up(tmp_path, lost):
    Life(tmp_path).run(5, SOUND, SOUND, SOUND)
    second = Life(tmp_path, 100)
    assert not second.run(LINK_TRAINING_GRACE_S - 1, SOUND, lost, lost)
    assert second.run(10, SOUND, SOUND, lost) == {2}


@LOSSES
def test_another_boot_or_host_begins_anew(tmp_path, monkeypatch, lost):
    break_one(tmp_path, lost)
    (tmp_path / "boot").write_text("another")
    monkeypatch.setattr(state, "BOOT_ID_PATH", tmp_path / "boot")
    assert not Life(tmp_path, 100).run(100, SOUND, lost)


@LOSSES
def test_a_release_accepts_what_is_left_and_only_that(tmp_path, lost):
    break_one(tmp_path, lost)
    released = Bindings(released={"GPU-1": WALL + 105})
    second = Life(tmp_path, 100)
    assert second.run(10, SOUND, lost) == {1}
    second.docket.set_bindings(released)
    assert not second.run(100, SOUND, lost)
    third = Life(tmp_path, 300)
    assert not third.run(100, SOUND, lost)
    assert not third.run(5, SOUND, SOUND)
    assert third.run(10, SOUND, lost) == {1}
    third.docket.set_bindings(released)
    assert third.run(1, SOUND, lost) == {1}, "the same release, told again"


@pytest.mark.parametrize("lost", [{**SOUND, "links": 0b1}, UNREGISTERED, REFUSED], ids=["links", "fabric", "refused"])
@pytest.mark.parametrize("restarted_s", [None, 0, 10, 100])
def test_a_release_of_one_drains_no_other_for_what_all_have_lost(tmp_path, lost, restarted_s):
    life = Life(tmp_path)
    life.run(5, *[SOUND] * 8)
    assert not life.run(100, *[lost] * 8)
    if restarted_s is not None:
        life = Life(tmp_path, 200)
        if restarted_s:
            assert not life.run(restarted_s, *[lost] * 8)
    released = Bindings(released={"GPU-0": WALL + life.now - 0.5})
    life.docket.set_bindings(released)
    assert not life.run(100, *[lost] * 8 if restarted_s == 0 else ())
    later = Life(tmp_path, 1000)
    later.docket.set_bindings(released)
    assert not later.run(100, *[lost] * 8)


@LOSSES
def test_a_release_accepts_nothing_that_another_has_lost_alone(tmp_path, lost):
    break_one(tmp_path, lost)
    life = Life(tmp_path, 100)
    life.docket.set_bindings(Bindings(released={"GPU-0": WALL + 99}))
    assert life.run(10, SOUND, lost) == {1}


@pytest.mark.parametrize("lost", [NO_LINKS, UNREGISTERED, REFUSED], ids=["links", "fabric", "refused"])
def test_a_review_before_the_wiring_is_read_ends_no_failure(tmp_path, lost):
    break_one(tmp_path, lost)
    life = Life(tmp_path, 100)
    life.docket.gpu_record("GPU-1")
    life.run(1)
    life.run(1, BARE, BARE)
    assert life.run(10, SOUND, lost) == {1}
    assert len(life.docket.state.get_record("GPU-1").history.failures) == 1
    life.run(100, SOUND, SOUND)
    assert life.run(10, SOUND, lost) == {1}
    assert len(life.docket.state.get_record("GPU-1").history.failures) == 2


@LOSSES
def test_a_gpu_that_was_out_for_something_else_gets_time_to_wake_up(tmp_path, lost):
    first = Life(tmp_path)
    first.run(5, SOUND, SOUND)
    first.docket.record_event("GPU-1", "xid", 79, first.now)
    assert first.run(3) == {1}
    assert not Life(tmp_path, 1000).run(LINK_TRAINING_GRACE_S - 1, SOUND, lost)


def test_a_registration_that_has_failed_needs_no_history(tmp_path):
    assert Life(tmp_path).run(100, SOUND, REFUSED, UNREGISTERED, {**SOUND, "fabric": [3, 3, 0]}) == {1}


@pytest.mark.parametrize("lost", [NO_LINKS, UNREGISTERED, REFUSED], ids=["links", "fabric", "refused"])
@pytest.mark.parametrize("others", [0, 3])
@pytest.mark.parametrize("bare", [0, 1])
def test_what_works_on_no_gpu_of_a_host_drains_none(tmp_path, lost, others, bare):
    def host(reading):
        return [reading] * (1 + others) + [BARE] * bare

    Life(tmp_path).run(5, *host(SOUND))
    second = Life(tmp_path, 100)
    assert not second.run(100, *host(lost))
    assert not second.run(100, *host(SOUND))


def test_a_link_to_a_gpu_that_went_before_the_restart_is_not_missed(tmp_path):
    Life(tmp_path).run(5, SOUND, {**SOUND, "peers": {"00000000:03:00.0": 0b111}})
    assert not Life(tmp_path, 100).run(100, SOUND, NO_LINKS)


def test_the_file_keeps_its_format(tmp_path):
    old = {"seen": WALL, "verdict": "ok", "failures": [WALL], "restarts": [], "quarantined": None}
    (tmp_path / state.STATE_FILE_NAME).write_text(json.dumps({"version": 1, "gpus": {"GPU-0": old}}))
    Life(tmp_path).run(1, SOUND)
    body = json.loads((tmp_path / state.STATE_FILE_NAME).read_text())
    assert body["gpus"]["GPU-0"].pop("wired")
    assert body == {"version": 1, "gpus": {"GPU-0": old}}


def test_a_link_that_cannot_be_read_is_as_it_was(tmp_path):
    down = {**SOUND, "links": 0b011}
    unread = {**down, "links_unread": 0b100}
    life = Life(tmp_path)
    life.run(5, SOUND, SOUND, SOUND)
    assert life.run(10, SOUND, unread, down) == {2}
    life.run(100, SOUND, unread, unread)
    assert life.run(1, SOUND, unread, unread) == {2}
