"""Which GPUs ranks start on, start without, and move to. The pool itself: test_gpu_pool.py."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.gpu_pool import GpuPool
from elastic_daemon.controller.membership import RankState, Status
from elastic_daemon.controller.state import Phase
from tests.unit.controller.driver import LAYERS, POLICY, Shell, events, of

A, B, C, D, SPARE = UUIDS = ("GPU-a", "GPU-b", "GPU-c", "GPU-d", "GPU-spare")
EIGHT = tuple(f"GPU-{index}" for index in range(8))
PROBATION_S = 2.0
RESTORING = replace(POLICY, restore=True)
XID = "xid 79: GPU has fallen off the bus"
RELEASE_C = f"`elastic-daemon release {C}` lets it be tried again"
OUTAGE = "the checkpoint cannot be read: /srv/model: No such file or directory"


def pool(*uuids: str) -> GpuPool:
    return GpuPool(uuids, 1, PROBATION_S)


def on(*uuids: str) -> Shell:
    """Four ranks serve on the first four of these."""
    return Shell(RESTORING, pool(*uuids)).serve()


def without(uuid: str) -> tuple[p.GpuSeen, ...]:
    """One of the first four is not fit."""
    return tuple(p.GpuSeen(other, other != uuid, "" if other != uuid else XID) for other in (A, B, C, D))


def condemn(shell: Shell, rank: int, kind: p.VerdictKind = p.VerdictKind.EXCLUDE) -> list[p.Action]:
    gpu = gpu_of(shell, rank)
    assert gpu is not None
    return shell.send(p.TelemetryVerdict(gpu, (shell.identity(rank),), kind, True, XID, shell.now))


def gpu_of(shell: Shell, rank: int) -> str | None:
    return {row.rank: row.gpu for row in shell.controller.health_snapshot(shell.now).ranks}[rank]


def short() -> Shell:
    """The GPU of rank 3 is not fit when the daemon starts."""
    gpus = pool(A, B, C, D)
    gpus.update(without(D), 0.0)
    shell = Shell(RESTORING, gpus)
    shell.send(p.FrontendReady())
    return shell


def test_a_rank_whose_gpu_is_not_fit_is_not_waited_for() -> None:
    shell = short()
    assert [(start.rank, start.gpu) for start in of(p.StartRank, shell.actions)] == [(0, A), (1, B), (2, C)]
    assert events("rank_waits_for_gpu", shell.actions) == [{"rank": 3}]
    shell.ready(0, 1)
    assert [regroup.rank for regroup in of(p.Regroup, shell.ready(2))] == [0, 1, 2]
    shell.end_regroup_phase(0, 1, 2)
    shell.synced()
    assert (shell.controller.status, shell.controller.target) == (Status.DEGRADED, 4)
    assert shell.controller.reason == "rank 3: no usable GPU; waits for a usable GPU"
    assert (shell.state(3), gpu_of(shell, 3)) == (RankState.EXCLUDED, None)


def test_it_joins_once_its_gpu_is_fit() -> None:
    shell = short()
    shell.settle()
    assert shell.serving == [0, 1, 2]
    shell.see(A, B, C, D)
    seen = shell.now
    [start] = of(p.StartRank, shell.tick())
    assert (start.rank, start.gpu, shell.now) == (3, D, seen + PROBATION_S)
    assert shell.settle().serving == [0, 1, 2, 3]


def test_ranks_without_gpus_are_waited_for_only_where_too_few_are_left_and_not_for_ever() -> None:
    shell = Shell(RESTORING, pool(A))
    shell.ready(0)
    assert shell.controller.phase is Phase.STARTING
    [end] = of(p.Exit, shell.tick())
    assert shell.now == RESTORING.start_timeout_s
    assert (end.code, end.reason) == (3, "each of ranks 1, 2, 3 has no usable GPU: none is left")


def test_gpus_that_appear_in_time_let_it_start_after_all() -> None:
    shell = Shell(RESTORING, pool(A))
    shell.ready(0)
    shell.see(A, B)
    assert [(start.rank, start.gpu) for start in of(p.StartRank, shell.tick())] == [(1, B)]
    assert [regroup.rank for regroup in of(p.Regroup, shell.ready(1))] == [0, 1]


def test_a_verdict_on_a_rank_that_starts_moves_it_to_another_gpu() -> None:
    shell = Shell(RESTORING, pool(*UUIDS))
    condemn(shell, 2)
    shell.ready(0, 1, 3)
    assert shell.controller.phase is Phase.STARTING, "it is waited for"
    assert [(start.rank, start.gpu) for start in of(p.StartRank, shell.tick())] == [(2, SPARE)]


def test_a_start_that_takes_too_long_goes_on_without_who_is_missing() -> None:
    shell = Shell(RESTORING)
    shell.send(p.FrontendReady())
    shell.ready(0)
    assert not of(p.Regroup, shell.ready(1)), "two are enough, but there is time"
    assert [regroup.rank for regroup in of(p.Regroup, shell.tick())] == [0, 1]
    assert shell.now == RESTORING.start_timeout_s
    shell.end_regroup_phase(0, 1)
    shell.synced()
    assert shell.controller.status is Status.DEGRADED
    assert shell.settle().serving == [0, 1, 2, 3], "they come later"


def test_a_rank_whose_gpu_is_condemned_goes_on_with_a_spare_one() -> None:
    shell = on(*UUIDS)
    condemn(shell, 2)
    shell.recover(0, 1, 3)
    [start] = of(p.StartRank, shell.tick())
    assert (start.rank, start.gpu) == (2, SPARE)
    assert shell.settle().controller.status is Status.OK
    assert gpu_of(shell, 2) == SPARE
    shell.see(*UUIDS)
    shell.exited(2)
    shell.settle()
    assert gpu_of(shell, 2) == SPARE, "it does not move back"


def test_one_that_was_drained_for_its_gpu_does_too() -> None:
    shell = on(*UUIDS)
    condemn(shell, 2, p.VerdictKind.DRAIN)
    assert shell.settle().controller.status is Status.OK
    assert gpu_of(shell, 2) == SPARE


def test_a_rank_that_died_before_the_verdict_says_what_is_wrong_with_its_gpu() -> None:
    shell = on(A, B, C, D)
    shell.exited(2)
    shell.see(A, B, D, **{C: XID})
    shell.settle()
    assert shell.controller.reason == f"rank 2: signal 9; waits for a usable GPU (its own: {XID})"


def test_a_replacement_is_used_after_its_probation() -> None:
    shell = on(A, B, C, D)
    condemn(shell, 2)
    shell.settle()
    assert (shell.serving, shell.controller.reason) == ([0, 1, 3], f"rank 2: {XID}; waits for a usable GPU")
    shell.see(A, B, D, "GPU-new")
    assert "the probation of a GPU" in shell.controller.describe()
    appeared = shell.now
    [start] = of(p.StartRank, shell.tick())
    assert (start.rank, start.gpu, shell.now) == (2, "GPU-new", appeared + PROBATION_S)
    assert shell.settle().controller.status is Status.OK


def test_one_that_fails_in_its_probation_is_not_used() -> None:
    shell = on(A, B, C, D)
    condemn(shell, 2)
    shell.settle()
    shell.see(A, B, D, "GPU-new")
    shell.send(p.Tick(), after=1.0)
    shell.see(A, B, D, GPU_new="hot")
    assert shell.settle().serving == [0, 1, 3]
    assert not [start for start in of(p.StartRank, shell.actions) if start.gpu == "GPU-new"]


def test_where_a_rank_restarts_for_other_reasons_it_stays() -> None:
    shell = on(*UUIDS)
    condemn(shell, 2, p.VerdictKind.RESTART_RANK)
    shell.settle()
    assert (shell.serving, gpu_of(shell, 2)) == ([0, 1, 2, 3], C)


def test_a_gpu_on_which_no_rank_starts_is_barred_until_it_is_released() -> None:
    shell = on(A, B, C, D)
    shell.exited(2)
    shell.settle(failing={2})
    [barred] = events("gpu_barred", shell.actions)
    assert (barred["gpu"], barred["rank"]) == (C, 2)
    assert shell.start_of(2).incarnation == 4 + RESTORING.max_start_attempts
    why = "rank 2 did not start on it in 3 attempts, the last: CUDA error"
    assert shell.controller.reason == f"rank 2: CUDA error; waits for a usable GPU; {C}: {why} ({RELEASE_C})"
    shell.see(A, B, C, D)
    assert shell.settle().serving == [0, 1, 3], "that it is healthy is known"
    assert of(p.StoreBarred, shell.actions) == [p.StoreBarred({C: why})]
    actions = shell.send(p.GpuReleased(C))
    assert of(p.StoreBarred, actions) == [p.StoreBarred({})]
    [start] = of(p.StartRank, actions)
    assert (start.rank, start.gpu) == (2, C)
    assert not of(p.StoreBarred, shell.send(p.GpuReleased(C))), "nothing to forgive"
    assert shell.settle().serving == [0, 1, 2, 3]


def test_a_restart_of_the_daemon_forgives_nothing() -> None:
    shell = Shell(RESTORING, GpuPool((A, B, C, D), 1, PROBATION_S, {C: "no rank starts on it"}))
    shell.send(p.FrontendReady())
    assert {start.rank: start.gpu for start in of(p.StartRank, shell.actions)} == {0: A, 1: B, 2: D}
    shell.settle()
    assert (shell.serving, shell.controller.status) == ([0, 1, 2], Status.DEGRADED)
    waits = "rank 3: no usable GPU; waits for a usable GPU"
    assert shell.controller.reason == f"{waits}; {C}: no rank starts on it ({RELEASE_C})"
    shell.send(p.GpuReleased(C))
    assert shell.settle().controller.status is Status.OK
    assert (gpu_of(shell, 3), shell.controller.reason) == (C, "")


def outage(shell: Shell, *ranks: int, attempts: int) -> None:
    """These are lost, and whatever they need to start is not there for so many attempts."""
    shell.exited(*ranks)
    shell.recover(*(rank for rank in range(4) if rank not in ranks), serving=len(ranks) < 3)
    for _ in range(attempts):
        while not all(shell.state(rank) is RankState.STARTING for rank in ranks):
            shell.tick()
        for rank in ranks:
            shell.failed(rank, error=OUTAGE, by_device=False)


def test_what_is_not_the_fault_of_a_gpu_is_tried_for_ever_and_later_and_later() -> None:
    shell = on(A, B, C, D)
    outage(shell, 2, attempts=12)
    assert not events("gpu_barred", shell.actions) and not events("rank_left_out", shell.actions)
    assert not of(p.StoreBarred, shell.actions)
    told = f"rank 2: did not start in 12 attempts, the last: {OUTAGE}; it is tried on"
    assert shell.controller.reason == told
    assert [event["reason"] for event in events("rank_excluded", shell.actions)][1:] == [OUTAGE] * 12
    failed = shell.now
    shell.tick()
    assert (shell.now - failed, gpu_of(shell, 2)) == (RESTORING.max_start_backoff_s, C)
    assert shell.controller.reason == f"rank 2: starting again, after: {OUTAGE}"
    assert shell.settle().controller.status is Status.OK
    assert shell.controller.reason == ""


def test_an_outage_that_takes_too_many_ranks_is_over_when_it_is_over() -> None:
    shell = on(A, B, C, D)
    outage(shell, 1, 2, 3, attempts=5)
    assert shell.controller.status is Status.UNAVAILABLE
    assert shell.settle().controller.status is Status.OK


@pytest.mark.parametrize("loaded", [True, False], ids=["device", "storage"])
def test_a_start_that_hangs_speaks_against_whatever_it_hangs_in(loaded: bool) -> None:
    shell = on(A, B, C, D)
    shell.exited(2)
    shell.recover(0, 1, 3)
    for _ in range(RESTORING.max_start_attempts):
        shell.tick()
        if loaded:
            shell.send(p.RankLoaded(*shell.identity(2)))
        shell.tick()
    assert [barred["gpu"] for barred in events("gpu_barred", shell.actions)] == ([C] if loaded else [])


def test_a_start_that_gets_on_takes_as_long_as_it_takes() -> None:
    """A large model, from a slow storage."""
    shell = on(A, B, C, D)
    shell.exited(2)
    shell.recover(0, 1, 3)
    shell.tick()
    started = shell.now
    while shell.now - started < 10 * RESTORING.start_timeout_s:
        shell.now += RESTORING.start_timeout_s - 1.0
        shell.send(p.RankReading(*shell.identity(2)))
        assert shell.state(2) is RankState.STARTING
    shell.ready(2)
    assert shell.settle().state(2) is RankState.ACTIVE


def test_an_order_by_hand_does_not_wait_for_the_end_of_a_pause() -> None:
    shell = on(A, B, C, D)
    outage(shell, 2, attempts=10)
    shell.send(p.RankCommand("order-1", 2, p.RankAction.RELEASE, 10.0))
    assert shell.state(2) is RankState.STARTING
    shell.failed(2, error=OUTAGE, by_device=False)
    failed = shell.now
    shell.tick()
    assert shell.now - failed <= RESTORING.restart_backoff_s, "its failures are forgiven"


def test_one_that_fails_for_no_known_reason_is_tried_elsewhere_too_and_nobody_is_barred() -> None:
    shell = on(*UUIDS)
    shell.exited(2)
    shell.recover(0, 1, 3)
    gpus = []
    for _ in range(6):
        while shell.state(2) is not RankState.STARTING:
            shell.tick()
        gpus.append(gpu_of(shell, 2))
        shell.exited(2)
    assert gpus == [C, C, C, SPARE, C, SPARE]
    assert not of(p.StoreBarred, shell.actions)


def crash(shell, rank, by_device=True):
    """It ends while it serves, and comes back. Returns the pause before its start, and its GPU."""
    shell.failed(rank) if by_device else shell.exited(rank)
    lost = shell.now
    while shell.state(rank) is not RankState.STARTING:
        shell.do_one() or shell.tick()
    pause_s = shell.now - lost
    assert shell.settle().controller.status is Status.OK
    return pause_s, gpu_of(shell, rank)


def test_a_rank_that_its_device_ends_twice_in_an_hour_takes_a_spare_gpu():
    shell = on(*UUIDS)
    gpus = []
    for served_s in (0.0, 3601.0, 3000.0):
        shell.now += served_s
        gpus.append(crash(shell, 2)[1])
    assert gpus == [C, C, SPARE]


def test_without_a_spare_it_pauses_ever_longer_and_no_gpu_is_barred():
    shell = on(A, B, C, D)
    pauses, gpus = zip(*(crash(shell, 2) for _ in range(11)), strict=True)
    assert pauses == pytest.approx([1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300])
    assert set(gpus) == {C} and not of(p.StoreBarred, shell.actions)
    assert crash(shell, 2, by_device=False)[0] == pytest.approx(1), "a kill is no crash"
    shell.failed(2)
    shell.recover(0, 1, 3).order(p.RankAction.RELEASE, 2)
    assert crash(shell.settle(), 2)[0] == pytest.approx(1), "an operator has forgiven them"


@pytest.mark.parametrize(("ranks", "by_device"), [(4, False), (2, True)], ids=["killed", "needed"])
def test_kills_add_no_pause_nor_do_crashes_of_a_rank_that_clients_wait_for(ranks, by_device):
    shell = Shell(replace(RESTORING, target=ranks), pool(*UUIDS)).serve()
    for _ in range(5):
        shell.now += 2 * RESTORING.restart_window_s
        pause_s, gpu = crash(shell, 1, by_device)
        assert pause_s == pytest.approx(RESTORING.restart_backoff_s)
        assert by_device or gpu == B


def test_an_order_to_scale_up_in_an_outage_ends_with_its_reason_and_bars_nothing() -> None:
    shell = on(*UUIDS)
    shell.scale(5)
    for _ in range(RESTORING.max_start_attempts):
        while shell.state(4) is not RankState.STARTING:
            shell.tick()
        shell.failed(4, error=OUTAGE, by_device=False)
    told = f"rank 4 did not start in 3 attempts, the last: {OUTAGE}; 4 ranks are wanted as before"
    assert (shell.report().state, shell.report().message) == (p.OperationState.ROLLED_BACK, told)
    shell.scale(5)
    assert shell.settle().serving == [0, 1, 2, 3, 4]


def test_nothing_is_served_without_them_so_barred_gpus_are_tried_again() -> None:
    bars = {B: "no rank starts on it", C: "nor on this one", D: "nor here"}
    shell = Shell(RESTORING, GpuPool((A, B, C, D), 1, PROBATION_S, bars))
    shell.send(p.FrontendReady())
    assert {start.rank: start.gpu for start in of(p.StartRank, shell.actions)} == {0: A, 1: B}
    shell.settle()
    assert (shell.serving, shell.controller.status) == ([0, 1], Status.DEGRADED)
    assert of(p.StoreBarred, shell.actions) == [p.StoreBarred({C: "nor on this one", D: "nor here"})], "B works"
    assert events("gpu_cleared", shell.actions) == [{"gpu": B, "rank": 1}]


def test_to_release_a_rank_releases_the_gpu_it_failed_on() -> None:
    shell = on(A, B, C, D)
    shell.exited(2)
    shell.settle(failing={2})
    shell.send(p.RankCommand("order-1", 2, p.RankAction.RELEASE, 10.0))
    assert of(p.StoreBarred, shell.actions)[-1] == p.StoreBarred({})
    assert shell.settle().serving == [0, 1, 2, 3]


def test_its_rank_is_tried_elsewhere_first() -> None:
    shell = on(*UUIDS)
    shell.exited(2)
    shell.recover(0, 1, 3)
    for _ in range(RESTORING.max_start_attempts):
        shell.tick()
        shell.failed(2)
    assert [barred["gpu"] for barred in events("gpu_barred", shell.actions)] == [C]
    assert (shell.start_of(2).gpu, shell.state(2)) == (SPARE, RankState.STARTING), "at once"
    shell.settle()
    assert (shell.serving, gpu_of(shell, 2)) == ([0, 1, 2, 3], SPARE)


def test_it_gets_as_many_attempts_on_each() -> None:
    shell = on(*UUIDS)
    shell.exited(2)
    shell.settle(failing={2})
    assert [barred["gpu"] for barred in events("gpu_barred", shell.actions)] == [C, SPARE]
    assert shell.start_of(2).incarnation == 4 + 2 * RESTORING.max_start_attempts


def fail_to_join(shell, rank, attempts):
    """Rank 0 says so each time. Returns the GPUs of these attempts, and when each began."""
    tried = {}
    while len(tried) < attempts or shell.state(rank) is not RankState.EXCLUDED or shell.controller.coordinator.recovery:
        if shell.state(rank) is RankState.STARTING:
            tried[shell.now] = gpu_of(shell, rank)
        if not shell.do_one(unjoinable={rank}):
            shell.tick()
    return list(tried.values()), list(tried)


@pytest.mark.parametrize("spares", [(), (SPARE, "GPU-z")])
def test_failures_to_join_that_follow_a_rank_bar_nothing_and_it_is_tried_later_and_later(spares):
    shell = on(A, B, C, D, *spares)
    shell.exited(2)
    gpus, times = fail_to_join(shell, 2, attempts=12)
    assert gpus[:9] == ([C] * 3 + [SPARE] * 3 + ["GPU-z", C, SPARE] if spares else [C] * 9)
    pauses = [round(later - sooner) for sooner, later in pairwise(times)]
    assert pauses == sorted(pauses) and pauses[-1] == RESTORING.max_join_backoff_s
    assert shell.controller.reason.endswith("could not join: no route; it is tried on")
    assert not of(p.StoreBarred, shell.actions)
    assert shell.settle().controller.status is Status.OK


def test_the_long_pause_after_failures_to_join_is_cut_short_when_the_rank_is_needed():
    shell = on(A, B, C, D)
    shell.exited(2)
    fail_to_join(shell, 2, attempts=12)
    shell.exited(1, 3)
    shell.fenced(0)
    shell.send(p.Tick(), after=RESTORING.max_start_backoff_s)
    assert shell.state(2) is RankState.STARTING


def test_a_group_too_large_for_the_memory_of_a_member_leaves_nothing_against_any_gpu():
    shell = on(*EIGHT)
    shell.scale(6, timeout_s=600.0)
    shell.settle(unjoinable={4, 5})
    assert shell.report().state is p.OperationState.ROLLED_BACK
    assert not of(p.StoreBarred, shell.actions)
    shell.scale(5)
    assert (shell.settle().report().state, gpu_of(shell, 4)) == (p.OperationState.DONE, EIGHT[4])


@pytest.mark.parametrize("target", [5, 6])
def test_a_gpu_with_which_no_group_can_be_built_is_left_for_a_spare_one(target):
    shell = on(*EIGHT)
    shell.scale(target, timeout_s=600.0)
    while shell.report().state is not p.OperationState.DONE:
        on_it = {rank for rank in range(4, target) if gpu_of(shell, rank) == EIGHT[4]}
        if not shell.do_one(unjoinable=on_it):
            shell.tick()
    assert shell.serving == list(range(target))


def test_a_newcomer_that_no_gpu_lets_start_is_not_wanted_any_more() -> None:
    shell = on(*UUIDS)
    shell.scale(5)
    shell.settle(failing={4})
    report = shell.report()
    assert (report.state, shell.controller.target) == (p.OperationState.ROLLED_BACK, 4)
    assert "did not start on it in 3 attempts, the last: CUDA error" in report.message
    shell.scale(5)
    assert shell.report().state is p.OperationState.BUSY
    assert f"1 more ranks need a GPU, and 0 can have one; {SPARE}: rank 4 did not start" in shell.report().message
    assert f"`elastic-daemon release {SPARE}`" in shell.report().message


def test_a_rank_that_dies_while_it_retires_leaves_its_gpu_to_others() -> None:
    shell = on(A, B, C, D)
    shell.scale(3, retire=(1,))
    shell.exited(1)
    shell.settle()
    assert (shell.serving, gpu_of(shell, 1)) == ([0, 2, 3], None)
    condemn(shell, 3)
    shell.settle()
    assert (shell.serving, gpu_of(shell, 3)) == ([0, 2, 3], B)


def test_gpus_that_are_not_known_at_the_start_are_learned_from_ranks_and_the_watchdog() -> None:
    shell = Shell(RESTORING)
    shell.send(p.FrontendReady())
    shell.see(*UUIDS)
    for rank, uuid in enumerate((B, A, C, D)):
        assert gpu_of(shell, 0) is None
        shell.send(p.RankReady(rank, shell.incarnation(rank), LAYERS, shell.column(rank), uuid))
    shell.settle()
    assert (shell.serving, [gpu_of(shell, rank) for rank in range(4)]) == ([0, 1, 2, 3], [B, A, C, D])
    condemn(shell, 2)
    assert shell.settle().controller.status is Status.OK
    assert gpu_of(shell, 2) == SPARE


def test_where_gpus_are_not_known_a_rank_that_was_excluded_for_its_gpu_stays_out() -> None:
    shell = Shell(RESTORING).serve()
    verdict = p.TelemetryVerdict("GPU-2", (shell.identity(2),), p.VerdictKind.EXCLUDE, True, XID, 0.0)
    shell.send(verdict)
    shell.settle()
    assert (shell.serving, shell.controller.reason) == ([0, 1, 3], f"rank 2: {XID}")
