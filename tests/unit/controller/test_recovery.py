"""Recovery from lost ranks, failed collectives and failed regroups, and what happens if too few ranks remain."""

from dataclasses import replace
from unittest.mock import ANY

import numpy as np
import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.membership import MEMBER_STATES, RankState, Status
from elastic_daemon.controller.placement import NotEnoughSlots, missing
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.state import Phase
from tests.support.messages import numbers_in
from tests.unit.controller.driver import POLICY, SYNCED, Shell, events, of, published, unavailable_shell


def test_loss_fences_regroups_and_resumes_the_survivors() -> None:
    shell = Shell().serve()
    actions = shell.exited(1)
    assert published(actions) == p.MembershipSnapshot(
        2, Status.RECOVERING, "rank 1: signal 9", ((0, 1), (2, 3), (3, 4)), excluded=((1, 2),), weights=ANY
    )
    assert of(p.Fence, actions) == [p.Fence(rank, 2) for rank in (0, 2, 3)]

    assert not of(p.Regroup, shell.fenced(0, 2))
    regroups = of(p.Regroup, shell.fenced(3))
    assert [(r.rank, r.epoch, r.members) for r in regroups] == [(rank, 2, (0, 2, 3)) for rank in (0, 2, 3)]
    assert missing(regroups[0].placement) == ()

    actions = shell.regrouped(0, 2, 3)
    assert of(p.Resume, actions) == [p.Resume(rank, 2) for rank in (0, 2, 3)]
    assert published(actions).status is Status.DEGRADED
    assert published(actions).active == ((0, 1), (2, 3), (3, 4))
    assert published(actions).excluded == ((1, 2),)
    assert actions.index(of(p.Publish, actions)[0]) < actions.index(of(p.Resume, actions)[0])

    [done] = of(p.RecoveryDone, shell.synced())
    assert done.report.kind is p.RecoveryKind.SHRINK
    assert done.report.requests == p.RequestCounts(*SYNCED)
    assert shell.states() == [RankState.ACTIVE, RankState.EXCLUDED, RankState.ACTIVE, RankState.ACTIVE]
    assert published(shell.exited(0)).excluded == ((0, 1),), "only those of this recovery"


def test_restart_waits_until_the_survivors_serve():
    shell = Shell(replace(POLICY, restore=True)).serve()
    shell.exited(1)
    assert not of(p.StartRank, shell.tick())
    shell.fenced(0, 2, 3)
    assert not of(p.StartRank, shell.tick())
    shell.regrouped(0, 2, 3)
    assert not of(p.StartRank, shell.tick())
    shell.synced()
    assert [start.rank for start in of(p.StartRank, shell.tick())] == [1]


def test_restart_does_not_wait_if_the_survivors_cannot_serve():
    shell = Shell(replace(POLICY, restore=True)).serve()
    shell.exited(1, 2, 3)
    assert shell.controller.core.phase is Phase.FENCING
    assert [start.rank for start in of(p.StartRank, shell.tick())] == [1, 2, 3]


def test_repair_uses_the_reported_expert_maps() -> None:
    shell = Shell(Policy(target=2, experts=4, slots=4)).serve()
    shell.exited(0)
    shell.expert_maps[1] = np.array([[0, 1, 2, 2], [3, 2, 1, 0]])  # changed by load balancing
    [regroup] = of(p.Regroup, shell.fenced(1))
    assert [(load.layer, load.expert) for load in regroup.loads] == [(0, 3)]


def test_losses_during_fencing_share_one_recovery() -> None:
    shell = Shell().serve()
    shell.exited(1)
    shell.fenced(0)
    assert of(p.Fence, shell.exited(3)) == [p.Fence(0, 3), p.Fence(2, 3)]
    assert shell.fenced(0, 2, epoch=2) == [], "responses for the previous epoch"
    shell.recover(0, 2)
    start, shrink = of(p.RecoveryDone, shell.actions)
    assert start.report.epoch == 1
    assert (shrink.report.epoch, shrink.report.ranks) == (3, (1, 3))


@pytest.mark.parametrize("step", ["regrouping", "resuming"])
def test_loss_in_a_later_phase_returns_to_fencing(step: str) -> None:
    shell = Shell().serve()
    shell.exited(1)
    shell.fenced(0, 2, 3)
    if step == "resuming":
        shell.regrouped(0, 2, 3)
    assert shell.controller.core.phase == step
    actions = shell.exited(3)
    assert [fence.rank for fence in of(p.Fence, actions)] == [0, 2]
    assert published(actions).status is Status.RECOVERING
    assert published(actions).excluded == ((1, 2), (3, 4))
    assert shell.regrouped(0, 2, epoch=2) == []
    assert shell.send(p.FrontendSynced(2, *SYNCED, 0)) == []
    shell.recover(0, 2)
    assert len(of(p.RecoveryDone, shell.actions)) == 2


def fence_timeout_kills(actions):
    """Return (rank, incarnation, seconds in the reason) for each kill."""
    return [
        (kill.rank, kill.incarnation, *numbers_in(kill.reason)) for kill in of(p.KillRank, actions) if kill.dump_stacks
    ]


def test_member_that_does_not_park_is_killed() -> None:
    shell = Shell().serve()
    shell.exited(1)
    shell.fenced(0, 3)
    actions = shell.tick()
    assert shell.now == 3.0
    assert fence_timeout_kills(actions) == [(2, 3, 3)]
    assert [fence.rank for fence in of(p.Fence, actions)] == [0, 3]
    shell.recover(0, 3)
    assert shell.exited(2) == [], "it is already excluded"


def test_busy_rank_gets_one_fence_extension():
    shell = Shell().serve()
    shell.exited(1)
    shell.fenced(0)
    shell.send(p.RankBusy(2, 3, shell.controller.epoch, 20.0), p.RankBusy(0, 1, shell.controller.epoch, 20.0))
    assert [kill.rank for kill in of(p.KillRank, shell.tick())] == [3]
    shell.fenced(0)
    shell.send(p.RankBusy(2, 3, shell.controller.epoch, 20.0))
    assert [kill.rank for kill in of(p.KillRank, shell.tick())] == [2]
    assert shell.now == 23.0


def test_fence_timeout_grows_with_the_layer_count():
    shell = Shell(replace(POLICY, fence_per_layer_s=0.5)).serve()
    shell.exited(1)
    shell.fenced(0, 3)
    limit_s = 3.0 + 0.5 * shell.first_placement().layers
    assert fence_timeout_kills(shell.tick()) == [(2, 3, limit_s)]
    assert shell.now == limit_s


def test_supervisor_stall_postpones_peer_timeouts() -> None:
    """The supervisor may not even have sent the fences. An unresponsive rank still gets 3 s in total."""
    shell = Shell().serve()
    shell.exited(1)
    actions = shell.send(p.Stalled(60.0), p.Tick(), after=60.5)
    assert not of(p.KillRank, actions)
    [stalled] = events("supervisor_stalled", actions)
    assert stalled["seconds"] == 60.0
    assert f"{Deadline.FENCE}: 0, 2, 3" in stalled["doing"]
    shell.fenced(0, 3)
    assert fence_timeout_kills(shell.tick()) == [(2, 3, 3)]
    assert shell.now == 63.0


def test_supervisor_stall_does_not_postpone_user_timeouts() -> None:
    shell = unavailable_shell()
    deadline = shell.controller.next_deadline()
    assert shell.controller.core.phase is Phase.UNAVAILABLE and deadline is not None
    shell.send(p.Stalled(20.0), after=20.0)
    assert shell.controller.next_deadline() == deadline, "the hold timeout"


def test_second_loss_does_not_extend_the_fence_timeout() -> None:
    shell = Shell().serve()
    shell.exited(1)
    shell.fenced(3)
    shell.now = 2.0
    shell.exited(0)
    shell.fenced(3)
    assert [kill.rank for kill in of(p.KillRank, shell.tick())] == [2]
    assert shell.now == 3.0


def test_stale_and_duplicate_events_are_ignored() -> None:
    shell = Shell().serve()
    shell.exited(1)
    assert shell.exited(1) == []
    assert shell.fenced(1) == []
    assert shell.fault(1) == []
    shell.fenced(0, 0, 2)
    assert shell.controller.core.phase is Phase.FENCING
    shell.fenced(3)
    assert shell.fenced(3) == []
    shell.regrouped(0, 2, 3)
    assert shell.regrouped(3) == []
    shell.synced()
    assert shell.synced() == []
    assert shell.send(p.FrontendReady()) == []


def test_fault_waits_for_an_exit_that_explains_it() -> None:
    shell = Shell().serve()
    assert not of(p.Fence, shell.fault(0))
    assert shell.states()[0] is RankState.SUSPECT
    assert shell.controller.status is Status.OK
    shell.now += 0.2
    shell.exited(1)
    shell.recover(0, 2, 3)
    report = of(p.RecoveryDone, shell.actions)[-1].report
    assert (report.ranks, report.cause) == ((1,), "rank 1: signal 9")
    assert report.seconds["detect"] == pytest.approx(0.2)
    assert shell.states()[0] is RankState.ACTIVE
    assert shell.controller.next_deadline() is None


def test_fault_without_an_exit_regroups_the_same_members() -> None:
    shell = Shell().serve()
    shell.fault(0)
    shell.fault(2)
    assert [fence.rank for fence in of(p.Fence, shell.tick())] == [0, 1, 2, 3]
    assert shell.now == 0.5
    shell.recover(0, 1, 2, 3)
    assert shell.controller.status is Status.OK
    report = of(p.RecoveryDone, shell.actions)[-1].report
    assert (report.kind, report.ranks, report.cause) == (p.RecoveryKind.REGROUP, (), "rank 0: peer is gone")


def test_standstill_fences_without_blaming_a_rank() -> None:
    shell = Shell().serve()
    actions = shell.send(p.Standstill(1, "all wait"))
    assert of(p.Fence, actions) == [p.Fence(rank, 2) for rank in range(4)]
    assert set(shell.states()) == {RankState.ACTIVE}
    assert not of(p.Fence, shell.send(p.Standstill(2, "all wait"))), "it is being fenced"
    shell.recover(0, 1, 2, 3)
    report = of(p.RecoveryDone, shell.actions)[-1].report
    assert (report.kind, report.ranks, report.cause) == (p.RecoveryKind.REGROUP, (), "all wait")
    assert not of(p.Fence, shell.send(p.Standstill(1, "all wait"))), "an old epoch"
    shell.send(p.AutomationSwitched(False))
    assert not of(p.Fence, shell.send(p.Standstill(2, "all wait")))
    assert len(events("standstill", shell.actions)) == 1


def killed_until(shell, until_s):
    killed = []
    while shell.controller.next_deadline() <= until_s:
        killed += [kill.rank for kill in of(p.KillRank, shell.tick())]
    shell.now = until_s
    return killed


@pytest.mark.parametrize("first_s", [0.0, 2.9, 25.0])
def test_fence_timeout_after_a_standstill_starts_with_the_first_parked_rank(first_s):
    shell = Shell().serve()
    shell.send(p.Standstill(1, "all wait", patience_s=29.0))
    assert not killed_until(shell, first_s)
    shell.fenced(0, 1)
    assert not killed_until(shell, first_s + POLICY.fence_timeout_s - 0.1)
    shell.fenced(2)
    assert killed_until(shell, first_s + POLICY.fence_timeout_s) == [3]


def test_ranks_are_killed_if_none_parks_within_the_grace_period():
    shell = Shell().serve()
    shell.send(p.Standstill(1, "all wait", patience_s=29.0))
    shell.send(p.Stalled(10.0))
    assert not killed_until(shell, 39.0 + POLICY.fence_timeout_s - 0.1)
    assert killed_until(shell, 39.0 + POLICY.fence_timeout_s + 0.5) == [0, 1, 2, 3]


def test_network_outage_costs_no_rank_within_the_grace_period():
    shell = Shell().serve()
    shell.send(p.Standstill(1, "all wait", patience_s=29.0))
    while not of(p.KillRank, shell.actions):
        if not of(p.Regroup, shell.fenced(0, 1, 2, 3)):
            assert of(p.Regroup, shell.tick())
        shell.regroup_failed(2)
    assert 29.0 <= shell.now <= 31.0
    assert [kill.rank for kill in of(p.KillRank, shell.actions)] == [2]


def test_standstills_without_evidence_try_one_rank_after_another_and_kill_none():
    shell = Shell(replace(POLICY, cost_limit_s=1.0, max_fault_streak=100)).serve()
    for _ in range(8):
        shell.send(p.Standstill(shell.controller.epoch, "all wait"))
        recover(shell, 7)
    tried, cleared = (
        [event["rank"] for event in events(name, shell.actions)] for name in ("rank_parked", "parking_did_not_help")
    )
    assert len(set(tried)) == 2 and cleared == tried[:1]
    assert not of(p.KillRank, shell.actions)


def test_rank_that_fails_its_pair_tests_goes_whoever_complains():
    shell = Shell().serve()
    shell.broken_pairs = (0, 1), (0, 2), (0, 3)
    shell.send(p.Standstill(1, "all wait"))
    for _ in range(2):
        shell.fenced(0, 1, 2, 3)
        shell.regroup_failed(3)
    assert [kill.rank for kill in of(p.KillRank, shell.fenced(0, 1, 2, 3))] == [0]


def test_failed_regroup_is_retried_in_a_new_epoch() -> None:
    shell = Shell().serve()
    shell.exited(1)
    shell.fenced(0, 2, 3)
    actions = shell.regroup_failed(0)
    assert of(p.Fence, actions) == [p.Fence(rank, 3) for rank in (0, 2, 3)]
    assert published(actions).epoch == 3
    shell.recover(0, 2, 3)


def test_five_failed_regroups_exclude_the_most_blamed_rank() -> None:
    shell = Shell(replace(POLICY, restart_backoff_s=0.5)).serve()
    shell.exited(1)
    tried_at, kills = [], []
    for rank in (2, 0, 2, 3, 0):
        assert not kills
        assert of(p.Regroup, shell.fenced(0, 2, 3)) or of(p.Regroup, shell.tick())
        tried_at.append(shell.now)
        kills = of(p.KillRank, shell.regroup_failed(rank))
    assert tried_at == [0.0, 0.0, 0.5, 1.5, 3.5], "the backoff outlasts a brief outage"
    [kill] = kills
    assert (kill.rank, kill.incarnation, numbers_in(kill.reason)) == (2, 3, [5]) and kill.reason.endswith("no route")
    assert of(p.Regroup, shell.fenced(0, 3))
    assert not of(p.KillRank, shell.regroup_failed(0)), "a loss resets the count"


def time_out_regroups(shell):
    """Respond to every fence and to no regroup. Return the first ranks that are killed."""
    deadlines, before = shell.controller.core.deadlines, len(of(p.KillRank, shell.actions))
    while len(kills := of(p.KillRank, shell.actions)) == before:
        shell.fenced(*deadlines.by_rank(Deadline.FENCE)) if Deadline.FENCE in deadlines else shell.tick()
    return [kill.rank for kill in kills[before:]]


@pytest.mark.parametrize(("restore", "last"), [(True, [0, 1]), (False, [1])])
def test_all_ranks_restart_if_no_culprit_can_be_identified(restore, last):
    shell = Shell(replace(POLICY, restore=restore)).serve()
    assert of(p.Fence, shell.send(p.Standstill(shell.controller.epoch, "all wait", 0.0)))
    assert [time_out_regroups(shell) for _ in range(3)] == [[3], [2], last]


def test_suspect_is_excluded_first_among_equally_late_ranks():
    shell = Shell().serve()
    shell.send(p.TelemetryVerdict("GPU-0", (shell.identity(0),), p.VerdictKind.SUSPECT, True, "xid 13", 0.0))
    shell.exited(1)
    assert time_out_regroups(shell) == [0]


def test_unjoinable_survivor_is_eventually_restarted():
    shell = Shell(Policy(target=2, experts=8, slots=4, restore=True)).serve()
    shell.exited(1)
    shell.fenced(0)
    killed = []
    for _ in range(4):
        while shell.controller.core.ranks[1].state is not RankState.STARTING:
            shell.tick()
        shell.ready(1)
        killed.append(sorted(time_out_regroups(shell)))
        if Deadline.FENCE in shell.controller.core.deadlines:
            shell.fenced(0)
    assert killed == [[1], [1], [1], [0, 1]]


def test_needed_rank_that_keeps_hanging_does_not_hold_requests_forever():
    shell, holds = Shell(Policy(target=2, experts=8, slots=4)).serve(), []
    for _ in range(10):
        shell.send(p.TelemetryVerdict("rank 1", (shell.identity(1),), p.VerdictKind.RESTART_RANK, True, "hung", 0.0))
        holds.append(shell.controller.coordinator.hold_requests)
        shell.recover(0, 1)
    assert holds == [True] * 9 + [False]


def failed_twice() -> Shell:
    shell = Shell().serve()
    shell.exited(1)
    for _ in range(2):
        shell.fenced(0, 2, 3)
        shell.regroup_failed(0)
    return shell


def test_loss_cancels_the_regroup_backoff() -> None:
    shell = failed_twice()
    shell.fenced(0, 2, 3)
    shell.exited(2)
    assert [regroup.rank for regroup in of(p.Regroup, shell.fenced(0, 3))] == [0, 3]


def test_regroup_after_the_backoff_waits_for_all_to_park() -> None:
    shell = failed_twice()
    shell.fenced(0, 2)
    assert not of(p.Regroup, shell.tick())
    assert [regroup.rank for regroup in of(p.Regroup, shell.fenced(3))] == [0, 2, 3]


LOADING = Policy(target=5, experts=8, slots=3, load_timeout_s=20.0)
"""Losing rank 0 loses one expert, which rank 1 loads."""


def test_regroup_timeout_includes_expert_loads() -> None:
    shell = Shell(LOADING).serve()
    shell.exited(0)
    regroups = of(p.Regroup, shell.fenced(1, 2, 3, 4))
    assert [len(regroup.loads) for regroup in regroups] == [1, 0, 0, 0]
    assert [fence.rank for fence in of(p.Fence, shell.tick())] == [1, 2, 3, 4]
    assert shell.now == 23.0, "all wait for rank 1"


def test_loading_rank_gets_a_longer_fence_timeout() -> None:
    shell = Shell(LOADING).serve()
    shell.exited(0)
    shell.fenced(1, 2, 3, 4)
    shell.exited(4)
    shell.fenced(2, 3)
    assert [kill.rank for kill in of(p.KillRank, shell.tick())] == [1]
    assert shell.now == 23.0


def with_many_loads():
    shell = Shell(Policy(target=5, experts=256, slots=64)).serve()
    shell.exited(0)
    assert min(len(regroup.loads) for regroup in of(p.Regroup, shell.fenced(1, 2, 3, 4))) > 10
    return shell


def test_stalled_loads_have_a_bounded_timeout():
    shell = with_many_loads()
    assert of(p.Fence, shell.tick())
    shell.fenced(2, 3, 4)
    assert until_killed(shell)[0] == [1]
    assert shell.now == 26


@pytest.mark.parametrize("fenced", [False, True])
def test_progress_of_any_loading_rank_extends_the_timeouts(fenced):
    shell = with_many_loads()
    if fenced:
        shell.exited(4)
    for _ in range(100):
        shell.send(p.RankReading(*shell.identity(2)), after=0.25)
        shell.send(p.RankReading(*shell.identity(2)), after=15)
        deadlines = shell.controller.core.deadlines.by_rank(Deadline.FENCE if fenced else Deadline.REGROUP)
        assert set(deadlines.values()) == {shell.now + 23}


def test_progress_of_a_finished_rank_extends_nothing():
    shell = with_many_loads()
    shell.regrouped(2)
    shell.send(p.RankReading(*shell.identity(2)), after=15)
    assert of(p.Fence, shell.tick())
    assert shell.now == 23


def test_regroup_timeout_blames_no_rank_but_the_next_fence_does() -> None:
    shell = Shell().serve()
    shell.exited(1)
    shell.fenced(0, 2, 3)
    actions = shell.tick()  # rank 2 hangs, and all wait for it
    assert not of(p.KillRank, actions)
    assert [fence.rank for fence in of(p.Fence, actions)] == [0, 2, 3]
    shell.fenced(0, 3)
    assert [kill.rank for kill in of(p.KillRank, shell.tick())] == [2]
    shell.recover(0, 3)


def late_to_park(start_s, *parked):
    """Lose one of four ranks, of which two are needed, and let the fence timeout expire."""
    shell = Shell()
    shell.now = start_s
    shell.serve().exited(1)
    shell.fenced(*parked)
    return shell, of(p.KillRank, shell.tick())


def until_killed(shell):
    start = shell.now
    while not (kills := of(p.KillRank, shell.tick())):
        assert shell.now < start + 60
    return [kill.rank for kill in kills], shell.now - start


@pytest.mark.parametrize(("start_s", "more_s"), [(4, 4), (90, 30)])
def test_needed_ranks_get_a_fence_extension_of_one_start_time(start_s, more_s) -> None:
    shell, kills = late_to_park(start_s, 0)
    assert not kills
    assert until_killed(shell) == ([2, 3], more_s)
    assert numbers_in(of(p.KillRank, shell.actions)[-1].reason) == [3 + more_s]


def test_spare_rank_gets_no_fence_extension() -> None:
    _, kills = late_to_park(90, 0, 2)
    assert [kill.rank for kill in kills] == [3]


def test_late_rank_is_killed_once_enough_others_have_parked() -> None:
    shell, _ = late_to_park(90, 0)
    shell.fenced(2)
    assert until_killed(shell) == ([3], 0.5)


def test_late_ranks_keep_serving_and_get_the_extension_again() -> None:
    shell, _ = late_to_park(90)
    for _ in range(40):
        shell.tick()
    shell.recover(0, 2, 3)
    assert not of(p.KillRank, shell.actions)
    shell.exited(2)
    assert until_killed(shell) == ([0, 3], 33)


def measure_regroup_timeout(shell, *ranks):
    """Return the timeout of a regroup to which no rank responds."""
    assert of(p.Regroup, shell.fenced(*ranks)) or of(p.Regroup, shell.tick())
    start = shell.now
    assert of(p.Fence, shell.tick())
    return shell.now - start


def test_regroup_timeout_grows_after_a_timeout() -> None:
    shell = Shell().serve()
    shell.exited(1)
    assert [measure_regroup_timeout(shell, 0, 2, 3) for _ in range(4)] == [3, 6, 12, 12]


@pytest.mark.parametrize(("took_s", "next_time_s"), [(0.5, 3), (2.5, 5), (5.5, 11)])
def test_regroup_timeout_follows_the_last_connection_time(took_s, next_time_s) -> None:
    shell = Shell(replace(POLICY, load_timeout_s=0.0)).serve()
    shell.exited(1)
    measure_regroup_timeout(shell, 0, 2, 3)
    shell.fenced(0, 2, 3)
    shell.now += took_s
    shell.regrouped(0, 2, 3)
    assert of(p.RecoveryDone, shell.tick())
    shell.exited(2)
    assert measure_regroup_timeout(shell, 0, 3) == next_time_s


def test_recovery_finishes_without_a_front_end_sync() -> None:
    shell = Shell().serve()
    shell.exited(1)
    shell.fenced(0, 2, 3)
    shell.regrouped(0, 2, 3)
    [done] = of(p.RecoveryDone, shell.tick())
    assert done.report.requests is None
    assert done.report.seconds["resume"] == pytest.approx(5.0)
    assert shell.controller.core.phase is Phase.SERVING


def test_phase_durations_add_up() -> None:
    shell = Shell().serve()
    shell.exited(1)
    shell.now = 0.1
    shell.fenced(0, 2, 3)
    shell.now = 0.4
    shell.regroup_failed(0)
    shell.now = 0.5
    shell.fenced(0, 2, 3)
    shell.now = 1.0
    shell.regrouped(0, 2, 3, repair=0.3)
    shell.now = 1.1
    shell.synced()
    assert of(p.RecoveryDone, shell.actions)[-1].report.seconds == pytest.approx(
        {"detect": 0.0, "fence": 0.2, "regroup": 0.5, "repair": 0.3, "resume": 0.1, "total": 1.1}
    )


def test_too_few_slots_leave_the_ranks_parked() -> None:
    shell = unavailable_shell()
    assert shell.controller.status is Status.UNAVAILABLE
    assert not of(p.Regroup, [action for action in shell.actions if isinstance(action, p.Regroup) and action.epoch > 1])
    view = published(shell.actions)
    assert view.active == ((0, 1),)
    assert view.hold
    assert numbers_in(view.reason)[:4] == [16, 16, 1, 8], "16 experts need 16 slots, and 1 rank has 8"
    assert shell.controller.health_snapshot(0.0).survivable_losses == -1


def test_requests_are_held_until_the_hold_timeout() -> None:
    shell = unavailable_shell()
    view = published(shell.tick())
    assert shell.now == 60.0
    assert (view.status, view.hold) == (Status.UNAVAILABLE, False)
    assert shell.controller.next_deadline() is None


def test_daemon_keeps_running_without_ranks() -> None:
    shell = unavailable_shell()
    view = published(shell.exited(0))
    assert (view.status, view.epoch, view.active) == (Status.UNAVAILABLE, 5, ())
    assert view.reason.startswith(str(NotEnoughSlots(16, 0, 0)))
    assert not of(p.Exit, shell.actions)


def test_all_ranks_may_die_at_once() -> None:
    shell = Shell().serve()
    shell.exited(0, 1, 2, 3)
    assert shell.controller.status is Status.UNAVAILABLE


def repeat_fault(shell: Shell, rank: int, count: int, delivered: int = 7) -> list[p.Action]:
    """Have `rank` report `count` faults, with a recovery between them. Return the actions after the last one."""
    actions: list[p.Action] = []
    for index in range(count):
        shell.fault(rank)
        actions = shell.tick()
        if index + 1 < count:
            shell.fenced(*members(shell))
            shell.regrouped(*members(shell))
            shell.synced(delivered)
    return actions


def members(shell: Shell) -> list[int]:
    return [
        health.rank for health in shell.controller.health_snapshot(shell.now).ranks if health.state in MEMBER_STATES
    ]


def recover(shell: Shell, delivered: int) -> None:
    shell.fenced(*members(shell))
    shell.regrouped(*members(shell))
    shell.synced(delivered)


def test_flaky_rank_is_parked_despite_tokens_and_restarted_if_it_relapses():
    shell = Shell(replace(POLICY, restore=True)).serve()

    def break_links():
        shell.send(p.RankFault(*shell.identity(3), shell.controller.epoch, "peer is gone", culprit=1), after=1.0)
        shell.tick()
        recover(shell, round(shell.now))

    while shell.state(1) is not RankState.PARKED:
        break_links()
    parked_at = shell.now
    assert parked_at < 25 and shell.controller.status is Status.DEGRADED
    shell.settle()
    assert shell.now - parked_at >= POLICY.cost_backoff_s and shell.controller.status is Status.OK
    assert not of(p.KillRank, shell.actions)
    break_links()
    assert [kill.rank for kill in of(p.KillRank, shell.actions)] == [1]


def test_token_or_loss_resets_the_fault_streak() -> None:
    shell = Shell(replace(POLICY, max_fault_streak=3)).serve()
    for delivered in range(6, 12):
        repeat_fault(shell, delivered % 4, 1)
        recover(shell, delivered)

    repeat_fault(shell, 1, 2, delivered=11)
    recover(shell, 11)
    shell.exited(3)
    recover(shell, 11)
    repeat_fault(shell, 1, 2, delivered=11)
    assert not events("requests_given_up", shell.actions)


def test_faults_without_requests_form_no_streak() -> None:
    shell = Shell(replace(POLICY, max_fault_streak=3)).serve()
    for index in range(10):
        shell.fault(index % 4)
        shell.tick()
        shell.fenced(0, 1, 2, 3)
        shell.regrouped(0, 1, 2, 3)
        shell.send(p.FrontendSynced(shell.controller.epoch, 0, 0, 0, 0, 7))
    assert not of(p.KillRank, shell.actions)
    assert all(action.membership.hold for action in of(p.Publish, shell.actions))


def test_requests_fail_after_a_streak_of_faults_without_a_token() -> None:
    shell = Shell(replace(POLICY, max_fault_streak=3)).serve()
    actions = repeat_fault(shell, 2, 4)  # the front end has reported no request before the first
    assert not of(p.KillRank, actions)
    membership = published(actions)
    assert not membership.hold, "the front end fails the requests in flight"
    assert events("requests_given_up", actions)[0]["reason"] in membership.reason and 3 in numbers_in(membership.reason)
    shell.fenced(0, 1, 2, 3)
    assert published(shell.regrouped(0, 1, 2, 3)).hold, "later requests are held again"


def test_fault_streak_does_not_exclude_needed_ranks() -> None:
    shell = Shell(replace(POLICY, max_fault_streak=3)).serve()
    shell.exited(0)
    shell.exited(1)
    recover(shell, 7)
    actions = repeat_fault(shell, 2, 3)
    assert not of(p.KillRank, actions)
    assert not published(actions).hold


def test_faults_do_not_extend_the_front_end_start_timeout() -> None:
    shell = Shell()
    shell.ready(0, 1, 2, 3)
    shell.regrouped(0, 1, 2, 3)
    started = shell.now
    while not of(p.KillFrontend, shell.actions):
        shell.fault(1)
        shell.tick()
        if shell.controller.core.phase is Phase.FENCING:
            shell.fenced(0, 1, 2, 3)
            shell.regrouped(0, 1, 2, 3)
            shell.now += 10.0
        assert shell.now <= started + shell.policy.frontend_start_timeout_s + 11
