"""Which GPUs the watchdog calls fit, what counts as heard, and what as in use by somebody else."""

from __future__ import annotations

from pathlib import Path

from tests.unit.watchdog.policy.test_tracker import FINE, TABLE, WALL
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


def docket(directory: Path, policy: VerdictPolicy | None = None, mode: Mode = Mode.ACT) -> HealthTracker:
    made = HealthTracker(TABLE, policy or VerdictPolicy(), mode, StateStore.load(directory))
    made.update_gpu_list({gpu: GpuInfo(index, "a GPU", (), f"slot-{index}") for index, gpu in enumerate(GPUS)}, (), 0.0)
    for gpu in GPUS:
        made.gpu_record(gpu).observer.observe(FINE, 0.0)
    return made


def fit(
    case: HealthTracker, present: tuple[str, ...] = GPUS, heard: tuple[str, ...] = GPUS
) -> dict[str, tuple[bool, str]]:
    return {one.uuid: (one.fit, one.reason) for one in assess_fitness(case, present, heard)}


def test_healthy_and_doubtful_gpus_are_fit(tmp_path: Path) -> None:
    case = docket(tmp_path)
    case.record_event("GPU-b", "xid", 74, 1.0)
    case.evaluate(1.0, WALL)
    found = assess_fitness(case, GPUS, GPUS)
    assert [(one.index, one.fit, one.verdict.value) for one in found] == [
        (0, True, "ok"), (1, True, "suspect"), (2, True, "ok"),
    ]  # fmt: skip
    assert found[1].reason == "xid 74: NVLink error"
    assert found[0].to_json() == {
        "uuid": "GPU-a", "index": 0, "slot": "slot-0", "fit": True, "reason": "", "verdict": "ok",
    }  # fmt: skip


def test_a_gpu_that_is_to_be_removed_is_not(tmp_path: Path) -> None:
    case = docket(tmp_path)
    case.record_event("GPU-a", "xid", 79, 1.0)
    case.evaluate(1.0, WALL)
    assert fit(case)["GPU-a"] == (False, "xid 79: GPU has fallen off the bus")
    case.evaluate(100.0, WALL + 99)
    assert fit(case)["GPU-a"] == (True, ""), "probation is over"


def test_nor_one_for_which_the_driver_does_not_answer(tmp_path: Path) -> None:
    """Nothing is proven against it, and no rank could start there."""
    case = docket(tmp_path)
    case.gpu_record("GPU-a").observer.observe({"status": "error", "error": "Unknown Error"}, 1.0)
    case.gpu_record("GPU-b").log.set_condition("driver_stalled", True, 1.0)
    case.evaluate(1.5, WALL)
    assert [is_fit for is_fit, _ in fit(case).values()] == [True] * 3, "it may pass"
    case.evaluate(7.0, WALL)
    assert fit(case)["GPU-a"] == (False, "NVML answers with an unexpected error")
    assert fit(case)["GPU-b"] == (False, "NVML answers for no GPU")
    case.gpu_record("GPU-a").observer.observe(FINE, 8.0)
    case.evaluate(8.0, WALL)
    assert fit(case)["GPU-a"][0]


def test_nor_one_in_quarantine_until_it_is_released(tmp_path: Path) -> None:
    case = docket(tmp_path, VerdictPolicy(quarantine_failures=1))
    case.record_event("GPU-a", "xid", 79, 1.0)
    case.evaluate(1.0, WALL)
    case.evaluate(100.0, WALL + 99)
    is_fit, reason = fit(case)["GPU-a"]
    assert not is_fit and "quarantine" in reason
    assert case.state.release("GPU-a", WALL + 100)
    case.evaluate(101.0, WALL + 101)
    assert fit(case)["GPU-a"] == (True, "")


def test_nor_one_that_is_not_heard_and_absent_ones_are_left_out(tmp_path: Path) -> None:
    case = docket(tmp_path)
    case.evaluate(1.0, WALL)
    found = fit(case, ("GPU-c", "GPU-a", "index:4"), ("GPU-a", "GPU-b"))
    assert found == {"GPU-a": (True, ""), "GPU-c": (False, "its events are not heard yet")}


def observing(tmp_path: Path, quarantined: str) -> HealthTracker:
    """In observe mode, after a life in which a GPU came into quarantine; GPU-a has failed since."""
    before = docket(tmp_path, VerdictPolicy(quarantine_failures=1))
    before.record_event(quarantined, "xid", 79, 1.0)
    before.evaluate(1.0, WALL)
    before.state.save()
    case = docket(tmp_path, mode=Mode.OBSERVE)
    case.record_event("GPU-a", "xid", 79, 100.0)
    case.evaluate(100.0, WALL + 100)
    return case


def test_in_observe_mode_no_gpu_is_kept_from_use(tmp_path: Path) -> None:
    case = observing(tmp_path, quarantined="GPU-c")
    found = fit(case, heard=GPUS[:1])
    assert [is_fit for is_fit, _ in found.values()] == [True] * 3
    assert found["GPU-a"][1] == "xid 79: GPU has fallen off the bus", "it is said"
    assert "quarantine" in found["GPU-c"][1]


def test_numbers_in_a_reason_are_no_news(tmp_path: Path) -> None:
    case = docket(tmp_path)
    keys = []
    for now in (1.0, 70.0, 80.0, 90.0):
        case.gpu_record("GPU-a").log.set_condition("thermal_slowdown", True, now, reasons="0x40")
        case.evaluate(now, WALL + now)
        (one, *_) = assess_fitness(case, GPUS, GPUS)
        keys.append((one.change_key, one.reason))
    assert keys[2][0] == keys[3][0] and keys[2][1] != keys[3][1]
    assert keys[0][0] != keys[2][0], "it went from suspect to drain"


def test_short_deafness_is_forgiven_and_a_gpu_that_comes_back_must_be_heard_anew() -> None:
    hearing = EventCoverage()
    hearing.update((), (), 0.0)
    assert hearing.covered_gpus(100.0) is None, "nothing is known before the driver has listed anything"
    hearing.update((), GPUS, 100.0)
    assert hearing.covered_gpus(100.5) is None
    assert hearing.covered_gpus(100.0 + EVENT_GAP_TOLERANCE_S + 0.1) == frozenset(), "nobody listens"
    hearing.update(GPUS, GPUS, 101.0)
    hearing.update((), GPUS, 102.0)
    assert hearing.covered_gpus(103.0) == frozenset(GPUS)
    assert hearing.covered_gpus(101.0 + EVENT_GAP_TOLERANCE_S + 0.1) == frozenset()
    hearing.update((), GPUS[:2], 103.0)
    hearing.update((), GPUS, 103.1)
    assert hearing.covered_gpus(103.2) == frozenset(GPUS[:2])


def bound(*gpus: str | None, pids: tuple[int, ...] = (11,)) -> Bindings:
    return Bindings(1, tuple(Binding(rank, 10 + rank, gpu, pids) for rank, gpu in enumerate(gpus)), instance="first")


def test_nor_one_on_which_somebody_else_computes(tmp_path: Path) -> None:
    case = docket(tmp_path)
    case.evaluate(1.0, WALL)
    (_, found, _) = assess_fitness(case, GPUS, GPUS, {"GPU-b": (4712, 4711)})
    assert (found.fit, found.reason) == (False, "in use by a process that is no rank (pid 4711, 4712)")
    (_, free, _) = assess_fitness(case, GPUS, GPUS, {})
    assert free.fit and free.change_key != found.change_key, "that is news"


def test_in_observe_mode_such_a_process_alone_keeps_a_gpu_from_use(tmp_path: Path) -> None:
    case = observing(tmp_path, quarantined="GPU-b")
    found = assess_fitness(case, GPUS, (), {"GPU-a": (4711,), "GPU-b": (4711,)})
    assert [one.fit for one in found] == [False, False, True]
    taken = "in use by a process that is no rank (pid 4711)"
    assert found[0].reason == f"{taken}; xid 79: GPU has fallen off the bus"
    assert found[1].reason.startswith(taken), "quarantine is not why"


def test_a_process_counts_where_it_stays_and_no_rank_is_bound() -> None:
    occupancy = GpuOccupancy()
    occupancy.update({"GPU-a": [4711], "GPU-b": [4711], "GPU-c": []}, bound("GPU-a"), 0.0)
    assert occupancy.foreign_pids(0.0) == {}, "it may be a rank that has just been started"
    occupancy.update({"GPU-a": [4711], "GPU-b": [4711], "GPU-c": []}, bound("GPU-a"), MIN_OCCUPIED_S)
    assert occupancy.foreign_pids(MIN_OCCUPIED_S) == {"GPU-b": (4711,)}
    occupancy.update({"GPU-a": [4711], "GPU-b": []}, bound("GPU-a"), MIN_OCCUPIED_S + 1)
    assert occupancy.foreign_pids(MIN_OCCUPIED_S + 1) == {}
    occupancy.update({"GPU-b": [4711]}, bound("GPU-a"), MIN_OCCUPIED_S + 2)
    assert occupancy.foreign_pids(MIN_OCCUPIED_S + 2) == {}, "it counts from anew"


def test_ranks_and_what_is_left_of_them_do_not_count() -> None:
    occupancy = GpuOccupancy()
    for now in (0.0, 5.0):  # in another PID namespace, so that no pid is known
        occupancy.update({"GPU-a": [1, 2], "GPU-b": [11]}, bound("GPU-a", "GPU-a"), now)
        assert occupancy.foreign_pids(now) == {}, "ranks may share a GPU; pid 11 is a rank's, wherever it is"
    occupancy.update({"GPU-a": [1]}, bound(), 5.0 + RANK_EXIT_GRACE_S)
    assert occupancy.foreign_pids(5.0 + RANK_EXIT_GRACE_S) == {}, "it is ending"
    for later in (0.1, 0.1 + MIN_OCCUPIED_S):
        occupancy.update({"GPU-a": [1]}, bound(), 5.0 + RANK_EXIT_GRACE_S + later)
    assert occupancy.foreign_pids(5.0 + RANK_EXIT_GRACE_S + later) == {"GPU-a": (1,)}, "it does not end"


def test_nothing_counts_while_a_rank_may_be_anywhere() -> None:
    occupancy = GpuOccupancy()
    for now in (0.0, 5.0):
        occupancy.update({"GPU-a": [4711]}, bound(None), now)
        assert occupancy.foreign_pids(now) == {}
