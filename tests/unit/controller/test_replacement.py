"""The GPUs on which ranks start and restart. The pool itself is tested in test_gpu_pool.py."""

from dataclasses import replace
from itertools import pairwise

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from elastic_daemon.controller.capacity.rank_starts import NO_USABLE_GPU
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.membership import RankState, Status
from elastic_daemon.controller.state import Phase
from tests.support.messages import numbers_in
from tests.unit.controller.driver import LAYERS, POLICY, Shell, events, of

A, B, C, D, SPARE = UUIDS = ("GPU-a", "GPU-b", "GPU-c", "GPU-d", "GPU-spare")
EIGHT = tuple(f"GPU-{index}" for index in range(8))
PROBATION_S = 2.0
RESTORING = replace(POLICY, restore=True)
XID = "xid 79: GPU has fallen off the bus"
RELEASE_C = f"`elastic-daemon release {C}`"
WAITS_FOR_GPU = "waits for a usable GPU"  # the dashboard matches this text
OUTAGE = "the checkpoint cannot be read: /srv/model: No such file or directory"


def pool(*uuids: str) -> GpuPool:
    return GpuPool(uuids, 1, PROBATION_S)


def serving_on(*uuids: str) -> Shell:
    """Return a shell with four ranks serving on the first four GPUs."""
    return Shell(RESTORING, pool(*uuids)).serve()


def with_unfit(uuid: str) -> tuple[p.GpuSeen, ...]:
    """Return a list of four GPUs, of which this one is unfit."""
    return tuple(p.GpuSeen(other, other != uuid, "" if other != uuid else XID) for other in (A, B, C, D))


def send_verdict(shell: Shell, rank: int, kind: p.VerdictKind = p.VerdictKind.EXCLUDE) -> list[p.Action]:
    gpu = gpu_of(shell, rank)
    assert gpu is not None
    return shell.send(p.TelemetryVerdict(gpu, (shell.identity(rank),), kind, True, XID, shell.now))


def gpu_of(shell: Shell, rank: int) -> str | None:
    return {health.rank: health.gpu for health in shell.controller.health_snapshot(shell.now).ranks}[rank]


def start_with_unfit_gpu() -> Shell:
    """Return a starting shell in which rank 3's GPU is unfit."""
    gpus = pool(A, B, C, D)
    gpus.update(with_unfit(D), 0.0)
    shell = Shell(RESTORING, gpus)
    shell.send(p.FrontendReady())
    return shell


def test_startup_does_not_wait_for_a_rank_on_an_unfit_gpu() -> None:
    shell = start_with_unfit_gpu()
    assert [(start.rank, start.gpu) for start in of(p.StartRank, shell.actions)] == [(0, A), (1, B), (2, C)]
    assert events("rank_waits_for_gpu", shell.actions) == [{"rank": 3}]
    shell.ready(0, 1)
    assert [regroup.rank for regroup in of(p.Regroup, shell.ready(2))] == [0, 1, 2]
    shell.regrouped(0, 1, 2)
    shell.synced()
    assert (shell.controller.status, len(shell.controller.capacity.wanted)) == (Status.DEGRADED, 4)
    assert shell.controller.reason == f"rank 3: {NO_USABLE_GPU}; {WAITS_FOR_GPU}"
    assert (shell.state(3), gpu_of(shell, 3)) == (RankState.EXCLUDED, None)


def test_rank_joins_once_its_gpu_is_fit() -> None:
    shell = start_with_unfit_gpu()
    shell.settle()
    assert shell.serving == [0, 1, 2]
    shell.report_gpus(A, B, C, D)
    reported_at = shell.now
    [start] = of(p.StartRank, shell.tick())
    assert (start.rank, start.gpu, shell.now) == (3, D, reported_at + PROBATION_S)
    assert shell.settle().serving == [0, 1, 2, 3]


def test_startup_waits_for_needed_gpus_until_the_timeout() -> None:
    shell = Shell(RESTORING, pool(A))
    shell.ready(0)
    assert shell.controller.core.phase is Phase.STARTING
    [end] = of(p.Exit, shell.tick())
    assert shell.now == RESTORING.start_timeout_s
    assert (end.code, numbers_in(end.reason)) == (3, [1, 2, 3])
    assert end.reason.endswith(f"{NO_USABLE_GPU}: {pool(A).shortage_reason}")


def test_startup_succeeds_if_gpus_appear_in_time() -> None:
    shell = Shell(RESTORING, pool(A))
    shell.ready(0)
    shell.report_gpus(A, B)
    assert [(start.rank, start.gpu) for start in of(p.StartRank, shell.tick())] == [(1, B)]
    assert [regroup.rank for regroup in of(p.Regroup, shell.ready(1))] == [0, 1]


def test_verdict_moves_a_starting_rank_to_another_gpu() -> None:
    shell = Shell(RESTORING, pool(*UUIDS))
    send_verdict(shell, 2)
    shell.ready(0, 1, 3)
    assert shell.controller.core.phase is Phase.STARTING, "startup waits for it"
    assert [(start.rank, start.gpu) for start in of(p.StartRank, shell.tick())] == [(2, SPARE)]


def test_startup_continues_without_slow_ranks_after_the_timeout() -> None:
    shell = Shell(RESTORING)
    shell.send(p.FrontendReady())
    shell.ready(0)
    assert not of(p.Regroup, shell.ready(1)), "two are enough, but the timeout has not expired"
    assert [regroup.rank for regroup in of(p.Regroup, shell.tick())] == [0, 1]
    assert shell.now == RESTORING.start_timeout_s
    shell.regrouped(0, 1)
    shell.synced()
    assert shell.controller.status is Status.DEGRADED
    assert shell.settle().serving == [0, 1, 2, 3], "the others join later"


def test_rank_on_an_excluded_gpu_moves_to_a_spare() -> None:
    shell = serving_on(*UUIDS)
    send_verdict(shell, 2)
    shell.recover(0, 1, 3)
    [start] = of(p.StartRank, shell.tick())
    assert (start.rank, start.gpu) == (2, SPARE)
    assert shell.settle().controller.status is Status.OK
    assert gpu_of(shell, 2) == SPARE
    shell.report_gpus(*UUIDS)
    shell.exited(2)
    shell.settle()
    assert gpu_of(shell, 2) == SPARE, "it does not move back"


def test_rank_on_a_drained_gpu_moves_to_a_spare() -> None:
    shell = serving_on(*UUIDS)
    send_verdict(shell, 2, p.VerdictKind.DRAIN)
    assert shell.settle().controller.status is Status.OK
    assert gpu_of(shell, 2) == SPARE


def test_reason_includes_a_gpu_problem_reported_after_the_exit() -> None:
    shell = serving_on(A, B, C, D)
    shell.exited(2)
    shell.report_gpus(A, B, D, **{C: XID})
    shell.settle()
    assert shell.controller.reason.startswith(f"rank 2: signal 9; {WAITS_FOR_GPU}") and XID in shell.controller.reason


def test_replacement_gpu_is_used_after_its_probation() -> None:
    shell = serving_on(A, B, C, D)
    send_verdict(shell, 2)
    shell.settle()
    assert (shell.serving, shell.controller.reason) == ([0, 1, 3], f"rank 2: {XID}; {WAITS_FOR_GPU}")
    shell.report_gpus(A, B, D, "GPU-new")
    assert Deadline.GPU_PROBATION in shell.controller.describe()
    appeared = shell.now
    [start] = of(p.StartRank, shell.tick())
    assert (start.rank, start.gpu, shell.now) == (2, "GPU-new", appeared + PROBATION_S)
    assert shell.settle().controller.status is Status.OK


def test_gpu_that_fails_its_probation_is_not_used() -> None:
    shell = serving_on(A, B, C, D)
    send_verdict(shell, 2)
    shell.settle()
    shell.report_gpus(A, B, D, "GPU-new")
    shell.send(p.Tick(), after=1.0)
    shell.report_gpus(A, B, D, GPU_new="hot")
    assert shell.settle().serving == [0, 1, 3]
    assert not [start for start in of(p.StartRank, shell.actions) if start.gpu == "GPU-new"]


def test_restart_verdict_keeps_the_gpu() -> None:
    shell = serving_on(*UUIDS)
    send_verdict(shell, 2, p.VerdictKind.RESTART_RANK)
    shell.settle()
    assert (shell.serving, gpu_of(shell, 2)) == ([0, 1, 2, 3], C)


def test_gpu_is_barred_after_failed_starts_until_released() -> None:
    shell = serving_on(A, B, C, D)
    shell.exited(2)
    shell.settle(failing={2})
    [barred] = events("gpu_barred", shell.actions)
    assert (barred["gpu"], barred["rank"]) == (C, 2)
    assert shell.start_of(2).incarnation == 4 + RESTORING.max_start_attempts
    reason = shell.controller.capacity.gpus.barred[C]
    assert numbers_in(reason) == [2, 3] and reason.endswith("CUDA error")
    assert shell.controller.reason.startswith(f"rank 2: CUDA error; {WAITS_FOR_GPU}; {C}: {reason}")
    assert RELEASE_C in shell.controller.reason
    shell.report_gpus(A, B, C, D)
    assert shell.settle().serving == [0, 1, 3], "a healthy report does not release it"
    assert of(p.StoreBarred, shell.actions) == [p.StoreBarred({C: reason})]
    actions = shell.send(p.GpuReleased(C))
    assert of(p.StoreBarred, actions) == [p.StoreBarred({})]
    [start] = of(p.StartRank, actions)
    assert (start.rank, start.gpu) == (2, C)
    assert not of(p.StoreBarred, shell.send(p.GpuReleased(C))), "it is no longer barred"
    assert shell.settle().serving == [0, 1, 2, 3]


def test_gpus_stay_barred_after_a_daemon_restart() -> None:
    shell = Shell(RESTORING, GpuPool((A, B, C, D), 1, PROBATION_S, {C: "no rank starts on it"}))
    shell.send(p.FrontendReady())
    assert {start.rank: start.gpu for start in of(p.StartRank, shell.actions)} == {0: A, 1: B, 2: D}
    shell.settle()
    assert (shell.serving, shell.controller.status) == ([0, 1, 2], Status.DEGRADED)
    assert shell.controller.reason.startswith(f"rank 3: {NO_USABLE_GPU}; {WAITS_FOR_GPU}; {C}: no rank starts on it")
    assert RELEASE_C in shell.controller.reason
    shell.send(p.GpuReleased(C))
    assert shell.settle().controller.status is Status.OK
    assert (gpu_of(shell, 3), shell.controller.reason) == (C, "")


def outage(shell: Shell, *ranks: int, attempts: int) -> None:
    """Lose these ranks, and fail their next `attempts` starts with a storage error."""
    shell.exited(*ranks)
    shell.recover(*(rank for rank in range(4) if rank not in ranks), serving=len(ranks) < 3)
    for _ in range(attempts):
        while not all(shell.state(rank) is RankState.STARTING for rank in ranks):
            shell.tick()
        for rank in ranks:
            shell.failed(rank, error=OUTAGE, by_device=False)


def test_storage_errors_are_retried_indefinitely_with_backoff() -> None:
    shell = serving_on(A, B, C, D)
    outage(shell, 2, attempts=12)
    assert not events("gpu_barred", shell.actions) and not events("rank_left_out", shell.actions)
    assert not of(p.StoreBarred, shell.actions)
    assert numbers_in(shell.controller.reason) == [2, 12] and f"{OUTAGE}; " in shell.controller.reason
    assert [event["reason"] for event in events("rank_excluded", shell.actions)][1:] == [OUTAGE] * 12
    failed = shell.now
    shell.tick()
    assert (shell.now - failed, gpu_of(shell, 2)) == (RESTORING.max_start_backoff_s, C)
    assert shell.controller.reason.startswith("rank 2: starting") and shell.controller.reason.endswith(OUTAGE)
    assert shell.settle().controller.status is Status.OK
    assert shell.controller.reason == ""


def test_service_recovers_after_a_storage_outage() -> None:
    shell = serving_on(A, B, C, D)
    outage(shell, 1, 2, 3, attempts=5)
    assert shell.controller.status is Status.UNAVAILABLE
    assert shell.settle().controller.status is Status.OK


@pytest.mark.parametrize("loaded", [True, False], ids=["device", "storage"])
def test_start_timeout_blames_the_gpu_only_after_the_weights_are_loaded(loaded: bool) -> None:
    shell = serving_on(A, B, C, D)
    shell.exited(2)
    shell.recover(0, 1, 3)
    for _ in range(RESTORING.max_start_attempts):
        shell.tick()
        if loaded:
            shell.send(p.RankLoaded(*shell.identity(2)))
        shell.tick()
    assert [barred["gpu"] for barred in events("gpu_barred", shell.actions)] == ([C] if loaded else [])


def test_progressing_start_never_times_out() -> None:
    """This is a large model on slow storage."""
    shell = serving_on(A, B, C, D)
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


def test_release_skips_the_backoff() -> None:
    shell = serving_on(A, B, C, D)
    outage(shell, 2, attempts=10)
    shell.command(p.RankOperation.RELEASE, 2, 10.0)
    assert shell.state(2) is RankState.STARTING
    shell.failed(2, error=OUTAGE, by_device=False)
    failed = shell.now
    shell.tick()
    assert shell.now - failed <= RESTORING.restart_backoff_s, "the backoff is reset"


def test_unexplained_failures_rotate_gpus_without_barring_any() -> None:
    shell = serving_on(*UUIDS)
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
    """Lose a serving rank, and let it rejoin. Return the delay before its restart, and its new GPU."""
    shell.failed(rank) if by_device else shell.exited(rank)
    lost = shell.now
    while shell.state(rank) is not RankState.STARTING:
        shell.respond_once() or shell.tick()
    delay_s = shell.now - lost
    assert shell.settle().controller.status is Status.OK
    return delay_s, gpu_of(shell, rank)


def test_two_device_crashes_within_an_hour_move_the_rank_to_a_spare():
    shell = serving_on(*UUIDS)
    gpus = []
    for served_s in (0.0, 3601.0, 3000.0):
        shell.now += served_s
        gpus.append(crash(shell, 2)[1])
    assert gpus == [C, C, SPARE]


def test_crash_backoff_grows_without_barring_the_gpu():
    shell = serving_on(A, B, C, D)
    delays, gpus = zip(*(crash(shell, 2) for _ in range(11)), strict=True)
    assert delays == pytest.approx([1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300])
    assert set(gpus) == {C} and not of(p.StoreBarred, shell.actions)
    assert crash(shell, 2, by_device=False)[0] < 0.1, "a kill does not count as a crash"
    shell.failed(2)
    shell.recover(0, 1, 3).command(p.RankOperation.RELEASE, 2)
    assert crash(shell.settle(), 2)[0] == pytest.approx(1), "a release resets the crash count"


@pytest.mark.parametrize(("ranks", "by_device"), [(4, False), (2, True)], ids=["killed", "needed"])
def test_no_crash_backoff_for_kills_or_needed_ranks(ranks, by_device):
    shell = Shell(replace(RESTORING, target=ranks), pool(*UUIDS)).serve()
    for _ in range(5):
        shell.now += 2 * RESTORING.restart_window_s
        delay_s, gpu = crash(shell, 1, by_device)
        assert delay_s < 0.1
        assert by_device or gpu == B


def test_scale_up_during_an_outage_is_rolled_back_without_barring() -> None:
    shell = serving_on(*UUIDS)
    shell.scale(5)
    for _ in range(RESTORING.max_start_attempts):
        while shell.state(4) is not RankState.STARTING:
            shell.tick()
        shell.failed(4, error=OUTAGE, by_device=False)
    report = shell.report()
    assert (report.state, numbers_in(report.message)) == (p.OperationState.ROLLED_BACK, [4, 3, 4])
    assert OUTAGE in report.message
    shell.scale(5)
    assert shell.settle().serving == [0, 1, 2, 3, 4]


def test_barred_gpus_are_retried_if_nothing_can_be_served() -> None:
    barred = {B: "no rank starts on it", C: "nor on this one", D: "nor here"}
    shell = Shell(RESTORING, GpuPool((A, B, C, D), 1, PROBATION_S, barred))
    shell.send(p.FrontendReady())
    assert {start.rank: start.gpu for start in of(p.StartRank, shell.actions)} == {0: A, 1: B}
    shell.settle()
    assert (shell.serving, shell.controller.status) == ([0, 1], Status.DEGRADED)
    assert of(p.StoreBarred, shell.actions) == [p.StoreBarred({C: "nor on this one", D: "nor here"})], "B works"
    assert events("gpu_cleared", shell.actions) == [{"gpu": B, "rank": 1}]


def test_releasing_a_rank_releases_its_gpu() -> None:
    shell = serving_on(A, B, C, D)
    shell.exited(2)
    shell.settle(failing={2})
    shell.command(p.RankOperation.RELEASE, 2, 10.0)
    assert of(p.StoreBarred, shell.actions)[-1] == p.StoreBarred({})
    assert shell.settle().serving == [0, 1, 2, 3]


def test_rank_on_a_barred_gpu_restarts_elsewhere() -> None:
    shell = serving_on(*UUIDS)
    shell.exited(2)
    shell.recover(0, 1, 3)
    for _ in range(RESTORING.max_start_attempts):
        shell.tick()
        shell.failed(2)
    assert [barred["gpu"] for barred in events("gpu_barred", shell.actions)] == [C]
    assert (shell.start_of(2).gpu, shell.state(2)) == (SPARE, RankState.STARTING), "at once"
    shell.settle()
    assert (shell.serving, gpu_of(shell, 2)) == ([0, 1, 2, 3], SPARE)


def test_rank_gets_the_same_attempts_on_each_gpu() -> None:
    shell = serving_on(*UUIDS)
    shell.exited(2)
    shell.settle(failing={2})
    assert [barred["gpu"] for barred in events("gpu_barred", shell.actions)] == [C, SPARE]
    assert shell.start_of(2).incarnation == 4 + 2 * RESTORING.max_start_attempts


def fail_to_join(shell, rank, attempts):
    """Fail the rank's next `attempts` joins. Return the GPU and start time of each."""
    tried = {}
    while len(tried) < attempts or shell.state(rank) is not RankState.EXCLUDED or shell.controller.coordinator.recovery:
        if shell.state(rank) is RankState.STARTING:
            tried[shell.now] = gpu_of(shell, rank)
        if not shell.respond_once(unjoinable={rank}):
            shell.tick()
    return list(tried.values()), list(tried)


@pytest.mark.parametrize("spares", [(), (SPARE, "GPU-z")])
def test_join_failures_back_off_without_barring(spares):
    shell = serving_on(A, B, C, D, *spares)
    shell.exited(2)
    gpus, times = fail_to_join(shell, 2, attempts=12)
    assert gpus[:9] == ([C] * 3 + [SPARE] * 3 + ["GPU-z", C, SPARE] if spares else [C] * 9)
    delays = [round(later - earlier) for earlier, later in pairwise(times)]
    assert delays == sorted(delays) and delays[-1] == RESTORING.max_join_backoff_s
    assert "no route; " in shell.controller.reason and Deadline.RANK_RESTART in shell.controller.core.deadlines
    assert not of(p.StoreBarred, shell.actions)
    assert shell.settle().controller.status is Status.OK


def test_join_backoff_is_shortened_when_the_rank_is_needed():
    shell = serving_on(A, B, C, D)
    shell.exited(2)
    fail_to_join(shell, 2, attempts=12)
    shell.exited(1, 3)
    shell.fenced(0)
    shell.send(p.Tick(), after=RESTORING.max_start_backoff_s)
    assert shell.state(2) is RankState.STARTING


def test_failed_scale_up_leaves_no_mark_on_gpus():
    shell = serving_on(*EIGHT)
    shell.scale(6, timeout_s=600.0)
    shell.settle(unjoinable={4, 5})
    assert shell.report().state is p.OperationState.ROLLED_BACK
    assert not of(p.StoreBarred, shell.actions)
    shell.scale(5)
    assert (shell.settle().report().state, gpu_of(shell, 4)) == (p.OperationState.DONE, EIGHT[4])


@pytest.mark.parametrize("target", [5, 6])
def test_unjoinable_gpu_is_replaced_by_a_spare(target):
    shell = serving_on(*EIGHT)
    shell.scale(target, timeout_s=600.0)
    while shell.report().state is not p.OperationState.DONE:
        on_bad_gpu = {rank for rank in range(4, target) if gpu_of(shell, rank) == EIGHT[4]}
        if not shell.respond_once(unjoinable=on_bad_gpu):
            shell.tick()
    assert shell.serving == list(range(target))


def test_scale_up_is_rolled_back_if_no_gpu_works() -> None:
    shell = serving_on(*UUIDS)
    shell.scale(5)
    shell.settle(failing={4})
    report = shell.report()
    assert (report.state, len(shell.controller.capacity.wanted)) == (p.OperationState.ROLLED_BACK, 4)
    assert numbers_in(report.message) == [4, 4, 3, 4] and "CUDA error" in report.message
    shell.scale(5)
    assert shell.report().state is p.OperationState.BUSY
    assert numbers_in(shell.report().message) == [1, 0, 4, 3] and f"{SPARE}: rank 4" in shell.report().message
    assert f"`elastic-daemon release {SPARE}`" in shell.report().message


def test_rank_that_dies_while_retiring_frees_its_gpu() -> None:
    shell = serving_on(A, B, C, D)
    shell.scale(3, retire=(1,))
    shell.exited(1)
    shell.settle()
    assert (shell.serving, gpu_of(shell, 1)) == ([0, 2, 3], None)
    send_verdict(shell, 3)
    shell.settle()
    assert (shell.serving, gpu_of(shell, 3)) == ([0, 2, 3], B)


def test_unknown_gpus_are_learned_from_ranks_and_the_watchdog() -> None:
    shell = Shell(RESTORING)
    shell.send(p.FrontendReady())
    shell.report_gpus(*UUIDS)
    for rank, uuid in enumerate((B, A, C, D)):
        assert gpu_of(shell, 0) is None
        shell.send(p.RankReady(rank, shell.incarnation(rank), LAYERS, shell.expert_map(rank), uuid))
    shell.settle()
    assert (shell.serving, [gpu_of(shell, rank) for rank in range(4)]) == ([0, 1, 2, 3], [B, A, C, D])
    send_verdict(shell, 2)
    assert shell.settle().controller.status is Status.OK
    assert gpu_of(shell, 2) == SPARE


def test_rank_excluded_for_its_gpu_stays_out_if_gpus_are_unknown() -> None:
    shell = Shell(RESTORING).serve()
    verdict = p.TelemetryVerdict("GPU-2", (shell.identity(2),), p.VerdictKind.EXCLUDE, True, XID, 0.0)
    shell.send(verdict)
    shell.settle()
    assert (shell.serving, shell.controller.reason) == ([0, 1, 3], f"rank 2: {XID}")
