"""The supervisor dies, ranks and front end live on, and the next controller takes over."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.frontend import FrontendState
from elastic_daemon.controller.gpu_pool import GpuPool
from elastic_daemon.controller.membership import RankState, Status
from elastic_daemon.controller.state import Phase
from tests.unit.controller.driver import POLICY, Shell, events, killed, of, published

A, B, C, D, SPARE = GPUS = ("GPU-a", "GPU-b", "GPU-c", "GPU-d", "GPU-spare")
RESTORING = replace(POLICY, restore=True)


def pool() -> GpuPool:
    return GpuPool(GPUS, 1, 2.0)


def take_over(
    shell: Shell, *dead: int, frontend: FrontendState = FrontendState.READY, gpus: GpuPool | None = None
) -> list[p.Action]:
    """A second later another controller goes on with what the last one left. Ranks that are `dead` died meanwhile."""
    assert shell.legacy is not None
    legacy = msgspec.json.decode(msgspec.json.encode(shell.legacy), type=p.ControllerSnapshot)
    assert legacy == shell.legacy
    living = {(one.rank, one.incarnation) for one in legacy.ranks if one.rank not in dead}
    shell.now += 1.0
    shell.controller = Controller(shell.policy, shell.now, gpus)
    actions = shell.handle_commands(shell.controller.restore(shell.now, legacy, living, frontend, ()))
    shell.actions += actions
    return actions


def test_ranks_that_live_regroup_in_a_new_epoch() -> None:
    shell = Shell().serve()
    actions = take_over(shell)
    everybody = ((0, 1), (1, 2), (2, 3), (3, 4))
    assert published(actions) == p.MembershipSnapshot(
        2, Status.RECOVERING, "the supervisor was started again", everybody, ()
    )
    assert of(p.Fence, actions) == [p.Fence(rank, 2) for rank in range(4)]
    assert not of(p.StartRank, actions) and not of(p.KillRank, actions) and not of(p.StartFrontend, actions)
    assert not shell.ready(0, 1, 2, 3), "they say it again"

    shell.recover(0, 1, 2, 3)
    assert shell.controller.status is Status.OK
    report = of(p.RecoveryDone, shell.actions)[-1].report
    assert (report.kind, report.ranks) == (p.RecoveryKind.REGROUP, ())
    assert report.cause == "the supervisor was started again"


def test_the_next_takeover_has_an_epoch_of_its_own() -> None:
    shell = Shell().serve()
    take_over(shell)
    shell.fenced(0, 1)
    assert of(p.Fence, take_over(shell)) == [p.Fence(rank, 3) for rank in range(4)]
    shell.recover(0, 1, 2, 3)


@pytest.mark.parametrize("restore", [True, False])
def test_a_rank_that_died_meanwhile_is_a_loss(restore: bool) -> None:
    shell = Shell(replace(POLICY, restore=restore)).serve()
    actions = take_over(shell, 2)
    assert of(p.Fence, actions) == [p.Fence(rank, 2) for rank in (0, 1, 3)]
    assert published(actions).excluded == ((2, 3),)
    shell.recover(0, 1, 3)
    report = of(p.RecoveryDone, shell.actions)[-1].report
    assert (report.kind, report.ranks) == (p.RecoveryKind.SHRINK, (2,))
    assert shell.controller.reason == "rank 2: its process ended while there was no supervisor"
    shell.settle()
    assert shell.serving == ([0, 1, 2, 3] if restore else [0, 1, 3])
    assert shell.incarnation(2) == (5 if restore else 3)


def test_ranks_that_load_experts_have_the_time_for_it() -> None:
    """They cannot be interrupted, and the next supervisor fences them all the same."""
    shell = Shell(replace(POLICY, target=5, experts=8, slots=3, load_timeout_s=20.0)).serve()
    shell.exited(0)
    regroups = of(p.Regroup, shell.fenced(1, 2, 3, 4))
    assert [len(regroup.loads) for regroup in regroups] == [1, 0, 0, 0]
    take_over(shell)
    shell.fenced(2, 3, 4)
    assert [kill.rank for kill in of(p.KillRank, shell.tick())] == [1]
    assert shell.now == 24.0


def test_a_rank_that_has_loaded_experts_for_long_and_gets_on_is_waited_for() -> None:
    shell = Shell(replace(POLICY, target=5, experts=8, slots=3, load_timeout_s=20.0)).serve()
    shell.exited(0)
    shell.fenced(1, 2, 3, 4)
    for _ in range(3):
        shell.send(p.RankReading(*shell.identity(1)), after=10.0)
    take_over(shell)
    shell.fenced(2, 3, 4)
    assert not killed(shell.send(p.Tick(), after=9.0))


def test_the_legacy_is_not_made_anew_for_each_rank_that_has_loaded():
    shell = Shell(replace(POLICY, target=5, experts=32, slots=8)).serve()
    shell.exited(0)
    loading = [order.rank for order in of(p.Regroup, shell.fenced(1, 2, 3, 4)) if order.loads]
    assert sorted(shell.legacy.loading) == loading == [1, 2, 3, 4]
    before = shell.legacy
    shell.end_regroup_phase(1, 2, 3)
    assert shell.legacy is before
    shell.end_regroup_phase(4)
    assert not shell.legacy.loading


def test_ranks_that_are_needed_still_get_the_time_that_a_start_takes():
    shell = Shell()
    shell.now = 25.0
    take_over(shell.serve())
    fenced_at = shell.now
    shell.fenced(0)
    while not of(p.KillRank, shell.tick()):
        assert shell.now < fenced_at + 60
    assert shell.now - fenced_at == POLICY.fence_timeout_s + 25


@pytest.mark.parametrize("was_ready", [(), (0, 1, 2)])
def test_a_start_counts_from_its_beginning(was_ready):
    shell = Shell()
    shell.now = 24.0
    shell.ready(*was_ready)
    take_over(shell, frontend=FrontendState.STARTING)
    shell.ready(3)
    shell.serve()
    assert 24.0 <= shell.legacy.start_s <= 25.0


def test_a_group_that_is_slow_to_connect_still_gets_its_time():
    shell = Shell().serve()
    shell.exited(3)
    shell.fenced(0, 1, 2)
    shell.now += (took_s := 0.9 * POLICY.next_regroup_timeout(0.0))
    shell.end_regroup_phase(0, 1, 2)
    take_over(shell)
    shell.fenced(0, 1, 2)
    began = shell.now
    while not of(p.Fence, shell.tick()):
        assert shell.now < began + 600
    assert shell.now - began == pytest.approx(POLICY.next_regroup_timeout(took_s))
    assert POLICY.next_regroup_timeout(took_s) > POLICY.next_regroup_timeout(0.0)


def test_the_next_group_knows_the_last_load():
    shell = Shell().serve()
    tokens = tuple(tuple(range(POLICY.experts)) for _ in shell.column(0))
    shell.send(p.LoadCounted(*shell.identity(0), 1, tokens, None))
    take_over(shell)
    assert [order.tokens for order in of(p.Regroup, shell.fenced(0, 1, 2, 3))] == [tokens] * 4


def test_too_few_left_are_unavailable() -> None:
    shell = Shell().serve()
    take_over(shell, 1, 2, 3)
    shell.fenced(0)
    assert shell.controller.status is Status.UNAVAILABLE


def test_nobody_left_is_unavailable() -> None:
    shell = Shell().serve()
    take_over(shell, 0, 1, 2, 3)
    assert shell.controller.status is Status.UNAVAILABLE


def test_a_rank_that_still_starts_goes_on_and_joins() -> None:
    shell = Shell(RESTORING).serve()
    shell.exited(2)
    shell.recover(0, 1, 3)
    shell.tick()
    assert shell.state(2) is RankState.STARTING
    shell.now += 90.0
    actions = take_over(shell)
    assert [fence.rank for fence in of(p.Fence, actions)] == [0, 1, 3]
    assert shell.state(2) is RankState.STARTING
    shell.recover(0, 1, 3)
    shell.now += 90.0
    shell.ready(2)
    shell.join(0, 1, 2, 3)
    assert shell.controller.status is Status.OK


def test_a_newcomer_that_no_group_can_be_built_with_costs_no_other_rank() -> None:
    shell = Shell().serve()
    shell.exited(1)
    shell.recover(0, 2, 3)
    shell.order(p.RankAction.RELEASE, 1)
    shell.ready(1)
    shell.tick()
    assert shell.state(1) is RankState.JOINING
    take_over(shell)
    for _ in range(2):  # it hangs as it connects, so that all are late alike
        shell.fenced(0, 1, 2, 3)
        shell.tick()
    assert killed(shell.actions) == [1]
    shell.recover(0, 2, 3)


def test_a_start_goes_on() -> None:
    """Who was ready before says so again; who died is started again."""
    shell = Shell()
    shell.ready(0, 1)
    actions = take_over(shell, 3, frontend=FrontendState.STARTING)
    assert not of(p.Fence, actions)
    assert shell.controller.status is Status.STARTING
    shell.ready(0, 1)
    assert not of(p.Regroup, shell.ready(2))
    shell.tick()
    assert of(p.Regroup, shell.ready(3))
    shell.end_regroup_phase(0, 1, 2, 3)
    assert of(p.RecoveryDone, shell.actions)[-1].report.kind is p.RecoveryKind.START


def test_the_first_group_was_never_in_service() -> None:
    shell = Shell()
    shell.ready(0, 1, 2, 3)
    take_over(shell)
    assert (shell.controller.phase, shell.controller.status) == (Phase.FENCING, Status.STARTING)
    shell.recover(0, 1, 2, 3)
    assert of(p.RecoveryDone, shell.actions)[-1].report.kind is p.RecoveryKind.START


def test_a_front_end_that_died_meanwhile_is_started() -> None:
    shell = Shell().serve()
    assert of(p.StartFrontend, take_over(shell, frontend=FrontendState.DOWN))
    shell.recover(0, 1, 2, 3)
    shell.send(p.FrontendReady())
    assert shell.controller.status is Status.OK


def test_automation_that_is_off_stays_off() -> None:
    shell = Shell(RESTORING).serve()
    shell.send(p.AutomationSwitched(False))
    take_over(shell, 2)
    assert not shell.controller.automation_enabled
    shell.recover(0, 1, 3).settle()
    assert shell.serving == [0, 1, 3]
    shell.send(p.AutomationSwitched(True))
    assert shell.settle().serving == [0, 1, 2, 3]


# Orders:


def test_a_rank_that_was_drained_stays_out() -> None:
    shell = Shell(RESTORING).serve()
    shell.order(p.RankAction.DRAIN, 2)
    shell.settle()
    take_over(shell)
    assert shell.settle().serving == [0, 1, 3]
    assert shell.controller.reason == "rank 2: drained by an operator"
    shell.order(p.RankAction.RELEASE, 2)
    assert shell.settle().serving == [0, 1, 2, 3]


def test_a_rank_that_was_about_to_be_drained_serves_on() -> None:
    shell = Shell(RESTORING).serve()
    shell.order(p.RankAction.DRAIN, 2)
    assert shell.state(2) is RankState.DRAINING
    take_over(shell)
    shell.recover(0, 1, 2, 3)
    assert (shell.controller.status, shell.controller.reason) == (Status.OK, "")
    shell.exited(2)
    assert shell.settle().serving == [0, 1, 2, 3], "it comes back as any other"


def test_ranks_that_were_to_be_added_go() -> None:
    shell = Shell().serve()
    shell.scale(6)
    shell.ready(4)
    actions = take_over(shell)
    assert [kill.rank for kill in of(p.KillRank, actions)] == [4, 5]
    assert shell.settle().serving == [0, 1, 2, 3]
    assert shell.controller.target == 4


def test_a_rank_that_was_to_be_added_takes_the_place_of_one_that_died() -> None:
    shell = Shell().serve()
    shell.scale(6)
    shell.ready(4)
    actions = take_over(shell, 1)
    assert [kill.rank for kill in of(p.KillRank, actions)] == [5]
    assert shell.settle().serving == [0, 2, 3, 4]
    assert shell.controller.status is Status.OK


def test_a_scale_down_that_is_not_done_is_undone() -> None:
    shell = Shell().serve()
    shell.scale(3)
    assert shell.state(3) is RankState.DRAINING
    take_over(shell)
    assert shell.settle().serving == [0, 1, 2, 3]


def test_a_rank_that_was_drained_stays_out_if_a_scale_down_is_forgotten() -> None:
    shell = Shell(RESTORING).serve()
    shell.order(p.RankAction.DRAIN, 1)
    shell.settle().scale(2)
    take_over(shell)
    assert shell.settle().serving == [0, 2, 3]
    assert shell.controller.reason == "rank 1: drained by an operator"


def test_operators_still_hear_where_the_runtime_directory_is() -> None:
    shell = Shell().serve()
    assert shell.legacy is not None
    living, trouble = [shell.identity(rank) for rank in range(4)], "another daemon uses it"
    shell.controller = Controller(shell.policy, shell.now)
    shell.handle_commands(shell.controller.restore(shell.now, shell.legacy, living, FrontendState.READY, (), trouble))
    assert shell.recover(0, 1, 2, 3).controller.reason == trouble


def test_a_rank_that_had_just_left_comes_back_where_nothing_is_restored() -> None:
    shell = Shell().serve()
    shell.scale(3)
    shell.moved()
    assert shell.controller.phase is Phase.FENCING
    take_over(shell)
    assert shell.settle().serving == [0, 1, 2, 3]


def test_a_rank_that_was_dead_before_the_order_does_not() -> None:
    shell = Shell().serve()
    shell.exited(3)
    shell.recover(0, 1, 2)
    shell.scale(2)
    shell.moved()
    take_over(shell)
    assert shell.settle().serving == [0, 1, 2]
    assert shell.controller.target == 4


def test_an_order_that_was_being_undone_leaves_nobody_behind() -> None:
    shell = Shell().serve()
    shell.scale(6, timeout_s=10.0)
    shell.ready(4)
    shell.exited(0)  # a recovery lets in whoever is ready once it is over
    shell.recover(1, 2, 3)
    while shell.report().phase != "rolling back":
        shell.tick()
    take_over(shell)
    assert shell.settle().controller.target == 4
    assert len(shell.serving) == 4


def test_a_stop_goes_on_in_what_is_left_of_its_time() -> None:
    shell = Shell().serve()
    shell.send(p.StopRequested(10.0))
    told = published(take_over(shell))
    assert (told.status, told.left_s) == (Status.STOPPING, 10.0 - shell.now)
    shell.fenced(0, 1, 2, 3)
    shell.end_regroup_phase(0, 1, 2, 3)
    shell.synced()
    assert shell.controller.phase is Phase.STOPPING
    assert shell.controller.next_deadline() == 10.0


def test_a_stop_whose_time_is_over_is_not_forgotten() -> None:
    shell = Shell().serve()
    shell.send(p.StopRequested(10.0))
    shell.tick()
    assert of(p.Exit, take_over(shell)) == [p.Exit(0, "the time to drain is over")]


def test_what_had_ended_ends() -> None:
    shell = Shell().serve()
    shell.send(p.StopRequested(10.0), p.DrainComplete())
    assert of(p.Exit, take_over(shell)) == [p.Exit(0, "drained")]


# GPUs:


def test_a_gpu_that_was_given_up_is_not_used_before_it_is_seen() -> None:
    shell = Shell(RESTORING, pool()).serve()
    identity = shell.identity(1)
    shell.send(p.TelemetryVerdict(B, (identity,), p.VerdictKind.EXCLUDE, act=True, reason="xid:79", at=shell.now))
    shell.recover(0, 2, 3)
    assert shell.start_of(1).gpu == B
    actions = take_over(shell, gpus=pool())
    assert not of(p.StartRank, actions)
    assert events("rank_waits_for_gpu", actions)
    shell.recover(0, 2, 3)
    assert not of(p.StartRank, shell.see(A, C, D, SPARE, GPU_b="fell off the bus")), "on probation"
    shell.now += 2.0
    shell.send(p.Tick())
    assert shell.start_of(1).gpu == SPARE


def test_a_rank_returns_to_the_gpu_that_it_had() -> None:
    shell = Shell(RESTORING, pool()).serve()
    take_over(shell, gpus=pool())
    shell.recover(0, 1, 2, 3)
    shell.see(*GPUS)
    shell.exited(1)
    shell.recover(0, 2, 3)
    shell.tick()
    assert (shell.incarnation(1), shell.start_of(1).gpu) == (5, B), "without probation"


def test_the_gpu_of_a_rank_that_an_operator_has_excluded_goes_to_no_other() -> None:
    shell = Shell(RESTORING, GpuPool(GPUS[:4], 1, 2.0)).serve()
    shell.order(p.RankAction.EXCLUDE, 2)
    shell.settle()
    for _ in range(2):
        take_over(shell, gpus=pool())
    shell.see(A, C, D, GPU_b="fell off the bus")
    shell.exited(1)
    assert shell.settle().serving == [0, 3]
    shell.order(p.RankAction.RELEASE, 2)
    assert shell.settle().serving == [0, 2, 3]
    assert shell.start_of(2).gpu == C


@pytest.mark.parametrize("dies_meanwhile", [True, False])
def test_a_rank_that_has_moved_does_not_go_back(dies_meanwhile: bool) -> None:
    shell = Shell(RESTORING, pool()).serve()
    for _ in range(2):
        shell.failed(1)
        shell.settle()
    assert shell.start_of(1).gpu == SPARE
    if not dies_meanwhile:
        shell.exited(1)
    take_over(shell, 1, gpus=pool())
    shell.recover(0, 2, 3)
    shell.see(*GPUS)
    shell.send(p.Tick(), after=2.0)
    assert shell.state(1) is RankState.STARTING
    assert shell.start_of(1).gpu == SPARE


def test_gpus_that_became_known_stay_known() -> None:
    """A rank may be on a GPU that would be another's by index."""
    gpus = GpuPool(None, 1, 2.0)
    gpus.assign(0, 0.0)
    gpus.set_rank_gpu(0, A)
    gpus.update([p.GpuSeen(A, True), p.GpuSeen(B, True)], 0.0)
    assert gpus.assign(1, 5.0) == (B,)
    following = GpuPool(None, 1, 2.0)
    following.restore({1: gpus.reported_gpus(1)}, gpus.default_gpus)
    assert following.count_assignable({5}) == following.count_assignable({5, 6}) == 1, (
        "it will be seen soon: an order can wait for it"
    )
    assert following.is_known and following.assigned(1) == (B,)
    assert following.assign(2, 5.0) == ()


def test_a_rank_whose_gpu_nobody_has_said_keeps_the_rest_from_being_known() -> None:
    gpus = GpuPool(None, 1, 2.0)
    gpus.restore({0: (A,), 1: ()}, None)
    gpus.update([p.GpuSeen(A, True), p.GpuSeen(B, True)], 0.0)
    assert not gpus.is_known
    gpus.set_rank_gpu(1, B)
    assert gpus.is_known


# What is left:


def test_the_legacy_comes_first_and_only_when_it_has_changed() -> None:
    controller = Controller(POLICY, 0.0)
    first, *others = controller.start(0.0)
    assert isinstance(first, p.SaveSnapshot)
    assert [one.rank for one in first.legacy.ranks] == [0, 1, 2, 3]
    assert not of(p.SaveSnapshot, others)
    assert not of(p.SaveSnapshot, controller.handle(p.Tick(), 1.0))
    first, *others = controller.handle(p.RankExited(2, 3, "signal 9"), 2.0)
    assert isinstance(first, p.SaveSnapshot)
    assert first.legacy.absent == {2: "signal 9"}
    assert others
