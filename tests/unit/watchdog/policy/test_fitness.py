"""GPU fitness, event coverage, and use of GPUs by other programs."""

from pathlib import Path

from tests.unit.watchdog.policy.trackers import OK_READING, TABLE, WALL
from watchdog.bindings import Binding, Bindings
from watchdog.policy.fitness import (
    EVENT_GAP_TOLERANCE_S,
    MIN_OCCUPIED_S,
    RANK_EXIT_GRACE_S,
    EventCoverage,
    GpuOccupancy,
    assess_fitness,
)
from watchdog.policy.state import StateStore
from watchdog.policy.tracker import GpuInfo, HealthTracker, Mode
from watchdog.policy.verdict import VerdictPolicy

GPUS = ("GPU-a", "GPU-b", "GPU-c")


def make_tracker(directory: Path, policy: VerdictPolicy | None = None, mode: Mode = Mode.ACT) -> HealthTracker:
    tracker = HealthTracker(TABLE, policy or VerdictPolicy(), mode, StateStore.load(directory))
    tracker.update_gpu_list(
        {gpu: GpuInfo(index, "a GPU", (), f"slot-{index}") for index, gpu in enumerate(GPUS)}, (), 0.0
    )
    for gpu in GPUS:
        tracker.gpu_record(gpu).observer.observe(OK_READING, 0.0)
    return tracker


def fit(
    tracker: HealthTracker, present: tuple[str, ...] = GPUS, covered: tuple[str, ...] = GPUS
) -> dict[str, tuple[bool, str]]:
    return {gpu.uuid: (gpu.fit, gpu.reason) for gpu in assess_fitness(tracker, present, covered)}


def test_ok_and_suspect_gpus_are_fit(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path)
    tracker.record_event("GPU-b", "xid", 74, 1.0)
    tracker.evaluate(1.0, WALL)
    fitness = assess_fitness(tracker, GPUS, GPUS)
    assert [(gpu.index, gpu.fit, gpu.verdict.value) for gpu in fitness] == [
        (0, True, "ok"), (1, True, "suspect"), (2, True, "ok"),
    ]  # fmt: skip
    assert fitness[1].reason == "xid 74: NVLink error"
    assert fitness[0].to_json() == {
        "uuid": "GPU-a", "index": 0, "slot": "slot-0", "serial": None, "fit": True, "reason": "", "verdict": "ok",
        "needs_reboot": False,
    }  # fmt: skip


def test_excluded_gpu_is_unfit(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path)
    tracker.record_event("GPU-a", "xid", 79, 1.0)
    tracker.evaluate(1.0, WALL)
    assert fit(tracker)["GPU-a"] == (False, "xid 79: GPU has fallen off the bus")
    tracker.evaluate(100.0, WALL + 99)
    assert fit(tracker)["GPU-a"] == (True, ""), "probation is over"


def test_unresponsive_gpu_is_unfit(tmp_path: Path) -> None:
    """The GPU is not proven faulty, but no rank could start on it."""
    tracker = make_tracker(tmp_path)
    tracker.gpu_record("GPU-a").observer.observe({"status": "error", "error": "Unknown Error"}, 1.0)
    tracker.gpu_record("GPU-b").log.set_condition("driver_stalled", True, 1.0)
    tracker.evaluate(1.5, WALL)
    assert [is_fit for is_fit, _ in fit(tracker).values()] == [True] * 3, "the problem may be transient"
    tracker.evaluate(7.0, WALL)
    assert fit(tracker)["GPU-a"] == (False, TABLE.rule("driver_error").name)
    assert fit(tracker)["GPU-b"] == (False, TABLE.rule("driver_stalled").name)
    tracker.gpu_record("GPU-a").observer.observe(OK_READING, 8.0)
    tracker.evaluate(8.0, WALL)
    assert fit(tracker)["GPU-a"][0]


def test_quarantined_gpu_is_unfit_until_released(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path, VerdictPolicy(quarantine_failures=1))
    tracker.record_event("GPU-a", "xid", 79, 1.0)
    tracker.evaluate(1.0, WALL)
    tracker.evaluate(100.0, WALL + 99)
    is_fit, reason = fit(tracker)["GPU-a"]
    assert not is_fit and "quarantine" in reason
    assert tracker.state.release("GPU-a", WALL + 100)
    tracker.evaluate(101.0, WALL + 101)
    assert fit(tracker)["GPU-a"] == (True, "")


def test_gpu_without_events_is_unfit_and_absent_gpus_are_omitted(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path)
    tracker.evaluate(1.0, WALL)
    fitness = fit(tracker, ("GPU-c", "GPU-a", "index:4"), ("GPU-a", "GPU-b"))
    assert {uuid: is_fit for uuid, (is_fit, _) in fitness.items()} == {"GPU-a": True, "GPU-c": False}
    assert fitness["GPU-a"][1] == "" and "events" in fitness["GPU-c"][1]


def observing_tracker(tmp_path: Path, quarantined: str) -> HealthTracker:
    """Return a tracker in observe mode, with one GPU quarantined by an earlier watchdog and GPU-a failed since."""
    before = make_tracker(tmp_path, VerdictPolicy(quarantine_failures=1))
    before.record_event(quarantined, "xid", 79, 1.0)
    before.evaluate(1.0, WALL)
    before.state.save()
    tracker = make_tracker(tmp_path, mode=Mode.OBSERVE)
    tracker.record_event("GPU-a", "xid", 79, 100.0)
    tracker.evaluate(100.0, WALL + 100)
    return tracker


def test_observe_mode_keeps_all_gpus_fit(tmp_path: Path) -> None:
    tracker = observing_tracker(tmp_path, quarantined="GPU-c")
    fitness = fit(tracker, covered=GPUS[:1])
    assert [is_fit for is_fit, _ in fitness.values()] == [True] * 3
    assert fitness["GPU-a"][1] == "xid 79: GPU has fallen off the bus"
    assert "quarantine" in fitness["GPU-c"][1]


def test_reason_is_not_part_of_change_key(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path)
    keys = []
    for now in (1.0, 70.0, 80.0, 90.0):
        tracker.gpu_record("GPU-a").log.set_condition("thermal_slowdown", True, now, reasons="0x40")
        tracker.evaluate(now, WALL + now)
        (gpu, *_) = assess_fitness(tracker, GPUS, GPUS)
        keys.append((gpu.change_key, gpu.reason))
    assert keys[2][0] == keys[3][0] and keys[2][1] != keys[3][1]
    assert keys[0][0] != keys[2][0], "it went from suspect to drain"


def test_short_event_gaps_are_tolerated_but_returning_gpu_must_register() -> None:
    coverage = EventCoverage()
    coverage.update((), (), 0.0)
    assert coverage.covered_gpus(100.0) is None, "nothing is known before the driver has listed anything"
    coverage.update((), GPUS, 100.0)
    assert coverage.covered_gpus(100.5) is None
    assert coverage.covered_gpus(100.0 + EVENT_GAP_TOLERANCE_S + 0.1) == frozenset(), "no GPU was registered"
    coverage.update(GPUS, GPUS, 101.0)
    coverage.update((), GPUS, 102.0)
    assert coverage.covered_gpus(103.0) == frozenset(GPUS)
    assert coverage.covered_gpus(101.0 + EVENT_GAP_TOLERANCE_S + 0.1) == frozenset()
    coverage.update((), GPUS[:2], 103.0)
    coverage.update((), GPUS, 103.1)
    assert coverage.covered_gpus(103.2) == frozenset(GPUS[:2])


def bound(*gpus: str | None, pids: tuple[int, ...] = (11,)) -> Bindings:
    return Bindings(1, tuple(Binding(rank, 10 + rank, gpu, pids) for rank, gpu in enumerate(gpus)), instance="first")


def test_gpu_used_by_another_program_is_unfit(tmp_path: Path) -> None:
    tracker = make_tracker(tmp_path)
    tracker.evaluate(1.0, WALL)
    (_, fitness, _) = assess_fitness(tracker, GPUS, GPUS, {"GPU-b": (4712, 4711)})
    assert not fitness.fit and fitness.reason.endswith("(pid 4711, 4712)")
    (_, free, _) = assess_fitness(tracker, GPUS, GPUS, {})
    assert free.fit and free.change_key != fitness.change_key


def test_observe_mode_avoids_only_gpus_used_by_other_programs(tmp_path: Path) -> None:
    tracker = observing_tracker(tmp_path, quarantined="GPU-b")
    fitness = assess_fitness(tracker, GPUS, (), {"GPU-a": (4711,), "GPU-b": (4711,)})
    assert [gpu.fit for gpu in fitness] == [False, False, True]
    assert fitness[0].reason.endswith("(pid 4711); xid 79: GPU has fallen off the bus")
    assert "(pid 4711); quarantine" in fitness[1].reason, "the process is the first reason"


def test_foreign_process_counts_if_it_stays_on_a_gpu_without_ranks() -> None:
    occupancy = GpuOccupancy()
    occupancy.update({"GPU-a": [4711], "GPU-b": [4711], "GPU-c": []}, bound("GPU-a"), 0.0)
    assert occupancy.foreign_pids(0.0) == {}, "it may be a rank that has just been started"
    occupancy.update({"GPU-a": [4711], "GPU-b": [4711], "GPU-c": []}, bound("GPU-a"), MIN_OCCUPIED_S)
    assert occupancy.foreign_pids(MIN_OCCUPIED_S) == {"GPU-b": (4711,)}
    occupancy.update({"GPU-a": [4711], "GPU-b": []}, bound("GPU-a"), MIN_OCCUPIED_S + 1)
    assert occupancy.foreign_pids(MIN_OCCUPIED_S + 1) == {}
    occupancy.update({"GPU-b": [4711]}, bound("GPU-a"), MIN_OCCUPIED_S + 2)
    assert occupancy.foreign_pids(MIN_OCCUPIED_S + 2) == {}, "the timer has restarted"


def test_current_and_exiting_ranks_are_not_foreign() -> None:
    occupancy = GpuOccupancy()
    for now in (0.0, 5.0):  # in another PID namespace, so that no pid is known
        occupancy.update({"GPU-a": [1, 2], "GPU-b": [11]}, bound("GPU-a", "GPU-a"), now)
        assert occupancy.foreign_pids(now) == {}, "ranks may share a GPU; pid 11 is a rank's, wherever it is"
    occupancy.update({"GPU-a": [1]}, bound(), 5.0 + RANK_EXIT_GRACE_S)
    assert occupancy.foreign_pids(5.0 + RANK_EXIT_GRACE_S) == {}, "the rank is still exiting"
    for later in (0.1, 0.1 + MIN_OCCUPIED_S):
        occupancy.update({"GPU-a": [1]}, bound(), 5.0 + RANK_EXIT_GRACE_S + later)
    assert occupancy.foreign_pids(5.0 + RANK_EXIT_GRACE_S + later) == {"GPU-a": (1,)}, "the process did not exit"


def test_nothing_is_foreign_while_a_rank_has_no_known_gpu() -> None:
    occupancy = GpuOccupancy()
    for now in (0.0, 5.0):
        occupancy.update({"GPU-a": [4711]}, bound(None), now)
        assert occupancy.foreign_pids(now) == {}
