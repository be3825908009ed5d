"""Faults that come and go, and GPUs that lag behind their neighbors."""

import time

import pytest

from tests.unit.watchdog.policy.trackers import OK_READING, WALL, make_tracker

HEALTHY = {**OK_READING, "links": 2**18 - 1, "peers": {}, "lanes": [16, 16], "fabric": [3, 0, 0x1AA]}
THERMAL, ONE_LINK_DOWN = {"reasons": 0x48}, {"links": 2**18 - 2}


def run(tracker, read, seconds=180):
    """Return all updates. `read(number, now)` has the overrides of a GPU's reading."""
    updates = []
    for now in range(seconds):
        for number, gpu in enumerate("abcd"):
            tracker.gpu_record(gpu).observer.observe(HEALTHY | (read(number, now) or {}), now)
        tracker.correlate_gpus("abcd", now)
        updates += tracker.evaluate(now, WALL + now)
    return updates


@pytest.mark.parametrize(
    ("read", "drained"),
    [
        pytest.param(lambda gpu, now: gpu == 0 and now % 10 and THERMAL, {"a"}, id="throttles 9 s in 10"),
        pytest.param(lambda gpu, now: gpu == 0 and now % 7 == 6 and ONE_LINK_DOWN, {"a"}, id="a link flaps"),
        pytest.param(lambda gpu, now: gpu == 0 and 20 < now < 60 and THERMAL, set(), id="one episode"),
        pytest.param(lambda gpu, now: gpu == 0 and now == 90 and ONE_LINK_DOWN, set(), id="one flap"),
        pytest.param(lambda gpu, now: gpu == 0 and now % 30 < 3 and THERMAL, set(), id="rare blips"),
        pytest.param(lambda gpu, now: (now + 5 * gpu) % 20 < 13 and THERMAL, set(), id="all, in turn"),
        pytest.param(lambda gpu, now: (now < 90 or (gpu, now) == (0, 170)) and THERMAL, set(), id="all, then a blip"),
    ],
)
def test_episodes_add_up_unless_all_gpus_have_them(tmp_path, read, drained):
    assert {update.target for update in run(make_tracker(tmp_path), read) if update.act} == drained


@pytest.mark.parametrize(
    ("fault", "signal", "matters_on_all"),
    [
        ({"links": 0}, "nvlink_missing", False),
        ({"lanes": [8, 16]}, "pcie_narrow", False),
        ({"fabric": [2, 0, 0]}, "fabric_not_joined", True),
        ({"fabric": [3, 0, 0x1A9]}, "fabric_degraded", True),
        ({"fabric": [3, 0, 0x21AA]}, "fabric_degraded", True),
    ],
)
def test_a_gpu_that_never_worked_fully_is_suspect(tmp_path, fault, signal, matters_on_all):
    for affected, expected in (({0}, "a"), ({0, 1, 2, 3}, "abcd" * matters_on_all)):
        updates = run(make_tracker(tmp_path), lambda gpu, _, affected=affected: gpu in affected and fault, 70)
        assert {(one.target, one.signal, one.verdict) for one in updates} == {(g, signal, "suspect") for g in expected}


@pytest.mark.parametrize(
    "read",
    [
        pytest.param(lambda gpu, now: now < 5 * gpu and {"links": 0, "fabric": [2, 0, 0]}, id="training"),
        pytest.param(lambda gpu, _: gpu == 0 and {"lanes": [8, 8]}, id="a narrow slot"),
        pytest.param(lambda gpu, _: {"links": 3 * (gpu < 2), "peers": {"slot": 3 * (gpu < 2)}}, id="one bridge"),
    ],
)
def test_differences_that_are_no_fault(tmp_path, read):
    assert not run(make_tracker(tmp_path), read, 70)


def test_a_lasting_suspect_gets_its_current_reason_ever_more_rarely(tmp_path):
    tracker = make_tracker(tmp_path)
    tracker.record_event("a", "ecc_single_bit", 0, 0.0)
    updates = run(tracker, lambda gpu, now: {"corrected": 17_000 * now * (gpu == 0)}, 600)
    assert updates[0].signal == "ecc_single_bit" and updates[-1].signal == "ecc_corrected_rate"
    assert "1020000" in updates[-1].reason and len(updates) < 10


def test_memory_errors_count_across_restarts(tmp_path):
    for hour in range(3):
        tracker, wall_time = make_tracker(tmp_path), time.time() + 3600 * hour
        tracker.evaluate(1.0, wall_time)
        tracker.record_event("a", "xid", 48, 2.0)
        assert [update.act for update in tracker.evaluate(2.0, wall_time + 1)] == [hour == 2]
        tracker.state.save()
