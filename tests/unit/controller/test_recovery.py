"""The controller, one rule at a time: lost ranks, faults, failed regroups, too few ranks."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.membership import MEMBER_STATES, RankState, Status
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.state import Phase
from elastic_daemon.placement import missing
from tests.unit.controller.driver import POLICY, SYNCED, Shell, events, of, published, too_few


def test_a_death_fences_regroups_and_resumes_the_others() -> None:
    shell = Shell().serve()
    actions = shell.exited(1)
    assert published(actions) == p.MembershipSnapshot(
        2, Status.RECOVERING, "rank 1: signal 9", ((0, 1), (2, 3), (3, 4)), excluded=((1, 2),)
    )
    assert of(p.Fence, actions) == [p.Fence(rank, 2) for rank in (0, 2, 3)]

    assert not of(p.Regroup, shell.fenced(0, 2))
    regroups = of(p.Regroup, shell.fenced(3))
    assert [(r.rank, r.epoch, r.members) for r in regroups] == [(rank, 2, (0, 2, 3)) for rank in (0, 2, 3)]
    assert missing(regroups[0].placement) == ()

    actions = shell.end_regroup_phase(0, 2, 3)
    assert of(p.Resume, actions) == [p.Resume(rank, 2) for rank in (0, 2, 3)]
    assert published(actions).status is Status.DEGRADED
    assert published(actions).active == ((0, 1), (2, 3), (3, 4))
    assert published(actions).excluded == ((1, 2),)
    assert actions.index(of(p.Publish, actions)[0]) < actions.index(of(p.Resume, actions)[0])

    [done] = of(p.RecoveryDone, shell.synced())
    assert done.report.kind is p.RecoveryKind.SHRINK
    assert done.report.requests == p.RequestCounts(*SYNCED)
    assert shell.states() == [RankState.ACTIVE, RankState.EXCLUDED, RankState.ACTIVE, RankState.ACTIVE]
    assert published(shell.exited(0)).excluded == ((0, 1),), "of this recovery only"


def test_a_lost_rank_starts_again_only_when_the_others_serve():
    shell = Shell(replace(POLICY, restore=True)).serve()
    shell.exited(1)
    assert not of(p.StartRank, shell.tick())
    shell.fenced(0, 2, 3)
    assert not of(p.StartRank, shell.tick())
    shell.end_regroup_phase(0, 2, 3)
    assert [start.rank for start in of(p.StartRank, shell.tick())] == [1]


def test_lost_ranks_do_not_wait_for_others_that_cannot_serve():
    shell = Shell(replace(POLICY, restore=True)).serve()
    shell.exited(1, 2, 3)
    assert shell.controller.core.phase is Phase.FENCING
    assert [start.rank for start in of(p.StartRank, shell.tick())] == [1, 2, 3]


def test_the_plan_follows_what_ranks_report_not_what_was_planned() -> None:
    shell = Shell(Policy(target=2, experts=4, slots=4)).serve()
    shell.exited(0)
    shell.columns[1] = np.array([[0, 1, 2, 2], [3, 2, 1, 0]])  # the load balancer has been here
    [regroup] = of(p.Regroup, shell.fenced(1))
    assert [(load.layer, load.expert) for load in regroup.loads] == [(0, 3)]


def test_deaths_during_fencing_make_one_recovery_of_it() -> None:
    shell = Shell().serve()
    shell.exited(1)
    shell.fenced(0)
    assert of(p.Fence, shell.exited(3)) == [p.Fence(0, 3), p.Fence(2, 3)]
    assert shell.fenced(0, 2, epoch=2) == [], "answers to the older epoch"
    shell.recover(0, 2)
    start, shrink = of(p.RecoveryDone, shell.actions)
    assert start.report.epoch == 1
    assert (shrink.report.epoch, shrink.report.ranks) == (3, (1, 3))


@pytest.mark.parametrize("step", ["regrouping", "resuming"])
def test_a_death_later_on_goes_back_to_fencing(step: str) -> None:
    shell = Shell().serve()
    shell.exited(1)
    shell.fenced(0, 2, 3)
    if step == "resuming":
        shell.end_regroup_phase(0, 2, 3)
    assert shell.controller.phase == step
    actions = shell.exited(3)
    assert [fence.rank for fence in of(p.Fence, actions)] == [0, 2]
    assert published(actions).status is Status.RECOVERING
    assert published(actions).excluded == ((1, 2), (3, 4))
    assert shell.end_regroup_phase(0, 2, epoch=2) == []
    assert shell.send(p.FrontendSynced(2, *SYNCED, 0)) == []
    shell.recover(0, 2)
    assert len(of(p.RecoveryDone, shell.actions)) == 2


def test_a_member_that_does_not_park_is_killed_and_not_waited_for() -> None:
    shell = Shell().serve()
    shell.exited(1)
    shell.fenced(0, 3)
    actions = shell.tick()
    assert shell.now == 3.0
    assert of(p.KillRank, actions) == [p.KillRank(2, 3, "not parked 3 s after it was fenced")]
    assert [fence.rank for fence in of(p.Fence, actions)] == [0, 3]
    shell.recover(0, 3)
    assert shell.exited(2) == [], "known to be gone"


def test_a_busy_rank_has_longer_to_park_once_and_it_alone():
    shell = Shell().serve()
    shell.exited(1)
    shell.fenced(0)
    shell.send(p.RankBusy(2, 3, shell.controller.epoch, 20.0), p.RankBusy(0, 1, shell.controller.epoch, 20.0))
    assert [kill.rank for kill in of(p.KillRank, shell.tick())] == [3]
    shell.fenced(0)
    shell.send(p.RankBusy(2, 3, shell.controller.epoch, 20.0))
    assert [kill.rank for kill in of(p.KillRank, shell.tick())] == [2]
    assert shell.now == 23.0


def test_a_model_of_more_layers_has_longer_to_park():
    shell = Shell(replace(POLICY, fence_per_layer_s=0.5)).serve()
    shell.exited(1)
    shell.fenced(0, 3)
    limit_s = 3.0 + 0.5 * shell.first_placement().layers
    assert of(p.KillRank, shell.tick()) == [p.KillRank(2, 3, f"not parked {limit_s:g} s after it was fenced")]
    assert shell.now == limit_s


def test_nobody_is_late_while_the_supervisor_stands_still() -> None:
    """It may not even have sent the fences. Who stays silent afterwards still gets 3 s in all."""
    shell = Shell().serve()
    shell.exited(1)
    actions = shell.send(p.Stalled(60.0), p.Tick(), after=60.5)
    assert not of(p.KillRank, actions)
    [stalled] = events("supervisor_stalled", actions)
    assert stalled["seconds"] == 60.0
    assert "ranks to park: 0, 2, 3" in stalled["doing"]
    shell.fenced(0, 3)
    assert of(p.KillRank, shell.tick()) == [p.KillRank(2, 3, "not parked 3 s after it was fenced")]
    assert shell.now == 63.0


def test_what_people_were_promised_does_not_wait_for_the_supervisor() -> None:
    shell = too_few()
    deadline = shell.controller.next_deadline()
    assert shell.controller.phase is Phase.UNAVAILABLE and deadline is not None
    shell.send(p.Stalled(20.0), after=20.0)
    assert shell.controller.next_deadline() == deadline, "the end of holding requests"


def test_a_further_death_gives_nobody_more_time_to_park() -> None:
    shell = Shell().serve()
    shell.exited(1)
    shell.fenced(3)
    shell.now = 2.0
    shell.exited(0)
    shell.fenced(3)
    assert [kill.rank for kill in of(p.KillRank, shell.tick())] == [2]
    assert shell.now == 3.0


def test_zombies_and_repetitions_change_nothing() -> None:
    shell = Shell().serve()
    shell.exited(1)
    assert shell.exited(1) == []
    assert shell.fenced(1) == []
    assert shell.fault(1) == []
    shell.fenced(0, 0, 2)
    assert shell.controller.phase is Phase.FENCING
    shell.fenced(3)
    assert shell.fenced(3) == []
    shell.end_regroup_phase(0, 2, 3)
    assert shell.end_regroup_phase(3) == []
    shell.synced()
    assert shell.synced() == []
    assert shell.send(p.FrontendReady()) == []


def test_a_fault_waits_for_a_death_that_explains_it() -> None:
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


def test_a_fault_without_a_death_regroups_the_same_members() -> None:
    shell = Shell().serve()
    shell.fault(0)
    shell.fault(2)
    assert [fence.rank for fence in of(p.Fence, shell.tick())] == [0, 1, 2, 3]
    assert shell.now == 0.5
    shell.recover(0, 1, 2, 3)
    assert shell.controller.status is Status.OK
    report = of(p.RecoveryDone, shell.actions)[-1].report
    assert (report.kind, report.ranks, report.cause) == (p.RecoveryKind.REGROUP, (), "rank 0: peer is gone")


def test_a_group_that_stands_still_is_fenced_and_nobody_is_blamed() -> None:
    shell = Shell().serve()
    actions = shell.send(p.Standstill(1, "all wait"))
    assert of(p.Fence, actions) == [p.Fence(rank, 2) for rank in range(4)]
    assert set(shell.states()) == {RankState.ACTIVE}
    assert not of(p.Fence, shell.send(p.Standstill(2, "all wait"))), "it is being fenced"
    shell.recover(0, 1, 2, 3)
    report = of(p.RecoveryDone, shell.actions)[-1].report
    assert (report.kind, report.ranks, report.cause) == (p.RecoveryKind.REGROUP, (), "all wait")
    assert not of(p.Fence, shell.send(p.Standstill(1, "all wait"))), "that group is no more"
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
def test_after_a_standstill_the_time_to_park_begins_when_one_rank_has_parked(first_s):
    shell = Shell().serve()
    shell.send(p.Standstill(1, "all wait", patience_s=29.0))
    assert not killed_until(shell, first_s)
    shell.fenced(0, 1)
    assert not killed_until(shell, first_s + POLICY.fence_timeout_s - 0.1)
    shell.fenced(2)
    assert killed_until(shell, first_s + POLICY.fence_timeout_s) == [3]


def test_ranks_of_which_none_parks_are_given_up_when_the_patience_is_over():
    shell = Shell().serve()
    shell.send(p.Standstill(1, "all wait", patience_s=29.0))
    shell.send(p.Stalled(10.0))
    assert not killed_until(shell, 39.0 + POLICY.fence_timeout_s - 0.1)
    assert killed_until(shell, 39.0 + POLICY.fence_timeout_s + 0.5) == [0, 1, 2, 3]


def test_a_link_that_is_down_costs_no_rank_before_the_patience_is_over():
    shell = Shell().serve()
    shell.send(p.Standstill(1, "all wait", patience_s=29.0))
    while not of(p.KillRank, shell.actions):
        if not of(p.Regroup, shell.fenced(0, 1, 2, 3)):
            assert of(p.Regroup, shell.tick())
        shell.regroup_failed(2)
    assert 29.0 <= shell.now <= 31.0
    assert [kill.rank for kill in of(p.KillRank, shell.actions)] == [2]


def test_a_group_that_stands_still_again_and_again_loses_a_rank() -> None:
    shell = Shell(replace(POLICY, max_fault_streak=3)).serve()
    for epoch in (1, 2, 3):
        assert not of(p.KillRank, shell.send(p.Standstill(epoch, "all wait")))
        recover(shell, 7)
    assert [kill.rank for kill in of(p.KillRank, shell.send(p.Standstill(4, "all wait")))] == [3]


def test_a_failed_regroup_is_tried_again_in_a_new_epoch() -> None:
    shell = Shell().serve()
    shell.exited(1)
    shell.fenced(0, 2, 3)
    actions = shell.regroup_failed(0)
    assert of(p.Fence, actions) == [p.Fence(rank, 3) for rank in (0, 2, 3)]
    assert published(actions).epoch == 3
    shell.recover(0, 2, 3)


def test_after_five_failed_regroups_the_rank_that_fails_most_is_given_up() -> None:
    shell = Shell(replace(POLICY, restart_backoff_s=0.5)).serve()
    shell.exited(1)
    tried_at, kills = [], []
    for rank in (2, 0, 2, 3, 0):
        assert not kills
        assert of(p.Regroup, shell.fenced(0, 2, 3)) or of(p.Regroup, shell.tick())
        tried_at.append(shell.now)
        kills = of(p.KillRank, shell.regroup_failed(rank))
    assert tried_at == [0.0, 0.0, 0.5, 1.5, 3.5], "what keeps all apart for a moment costs none"
    assert kills == [p.KillRank(2, 3, "5 regroups failed, the last: no route")]
    assert of(p.Regroup, shell.fenced(0, 3))
    assert not of(p.KillRank, shell.regroup_failed(0)), "a loss is progress: the count starts anew"


def late_alike(shell):
    """All members answer each fence, and none a regroup. Returns those that are given up first."""
    deadlines, before = shell.controller.core.deadlines, len(of(p.KillRank, shell.actions))
    while len(kills := of(p.KillRank, shell.actions)) == before:
        shell.fenced(*deadlines.by_rank(Deadline.FENCE)) if Deadline.FENCE in deadlines else shell.tick()
    return [kill.rank for kill in kills[before:]]


@pytest.mark.parametrize(("restore", "last"), [(True, [0, 1]), (False, [1])])
def test_if_nobody_can_be_told_from_the_others_all_start_again_in_the_end(restore, last):
    shell = Shell(replace(POLICY, restore=restore)).serve()
    assert of(p.Fence, shell.send(p.Standstill(shell.controller.epoch, "all wait", 0.0)))
    assert [late_alike(shell) for _ in range(3)] == [[3], [2], last]


def test_of_ranks_that_are_late_alike_one_that_is_doubted_goes():
    shell = Shell().serve()
    shell.send(p.TelemetryVerdict("GPU-0", (shell.identity(0),), p.VerdictKind.SUSPECT, True, "xid 13", 0.0))
    shell.exited(1)
    assert late_alike(shell) == [0]


def test_a_survivor_that_nobody_can_join_does_not_keep_the_service_down_for_ever():
    shell = Shell(Policy(target=2, experts=8, slots=4, restore=True)).serve()
    shell.exited(1)
    shell.fenced(0)
    given_up = []
    for _ in range(4):
        while shell.controller.core.ranks[1].state is not RankState.STARTING:
            shell.tick()
        shell.ready(1)
        given_up.append(sorted(late_alike(shell)))
        if Deadline.FENCE in shell.controller.core.deadlines:
            shell.fenced(0)
    assert given_up == [[1], [1], [1], [0, 1]]


def test_a_needed_rank_that_hangs_in_each_step_does_not_hold_requests_for_ever():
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


def test_a_death_ends_the_pause_before_another_regroup() -> None:
    shell = failed_twice()
    shell.fenced(0, 2, 3)
    shell.exited(2)
    assert [regroup.rank for regroup in of(p.Regroup, shell.fenced(0, 3))] == [0, 3]


def test_no_regroup_follows_the_pause_until_all_are_parked() -> None:
    shell = failed_twice()
    shell.fenced(0, 2)
    assert not of(p.Regroup, shell.tick())
    assert [regroup.rank for regroup in of(p.Regroup, shell.fenced(3))] == [0, 2, 3]


LOADING = Policy(target=5, experts=8, slots=3, load_timeout_s=20.0)
"""One loss takes an expert away, which rank 1 loads."""


def test_ranks_have_time_to_load_experts() -> None:
    shell = Shell(LOADING).serve()
    shell.exited(0)
    regroups = of(p.Regroup, shell.fenced(1, 2, 3, 4))
    assert [len(regroup.loads) for regroup in regroups] == [1, 0, 0, 0]
    assert [fence.rank for fence in of(p.Fence, shell.tick())] == [1, 2, 3, 4]
    assert shell.now == 23.0, "all wait for rank 1"


def test_a_rank_that_loads_experts_need_not_answer_a_fence_before_it_has_them() -> None:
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


def test_loads_that_stand_still_do_not_get_the_time_for_all_experts():
    shell = with_many_loads()
    assert of(p.Fence, shell.tick())
    shell.fenced(2, 3, 4)
    assert until_killed(shell)[0] == [1]
    assert shell.now == 26


@pytest.mark.parametrize("fenced", [False, True])
def test_loads_take_any_time_while_one_rank_gets_on(fenced):
    shell = with_many_loads()
    if fenced:
        shell.exited(4)
    for _ in range(100):
        shell.send(p.RankReading(*shell.identity(2)), after=0.25)
        shell.send(p.RankReading(*shell.identity(2)), after=15)
        waits = shell.controller.core.deadlines.by_rank(Deadline.FENCE if fenced else Deadline.REGROUP)
        assert set(waits.values()) == {shell.now + 23}


def test_a_rank_that_has_loaded_wins_no_time_for_others():
    shell = with_many_loads()
    shell.end_regroup_phase(2)
    shell.send(p.RankReading(*shell.identity(2)), after=15)
    assert of(p.Fence, shell.tick())
    assert shell.now == 23


def test_silence_in_a_regroup_accuses_nobody_but_the_fence_finds_who_hangs() -> None:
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
    """Two of the four ranks hold every expert. One has died, and the deadline of the fence has just passed."""
    shell = Shell()
    shell.now = start_s
    shell.serve().exited(1)
    shell.fenced(*parked)
    return shell, of(p.KillRank, shell.tick())


def until_killed(shell):
    began = shell.now
    while not (kills := of(p.KillRank, shell.tick())):
        assert shell.now < began + 60
    return [kill.rank for kill in kills], shell.now - began


@pytest.mark.parametrize(("start_s", "more_s"), [(4, 4), (90, 30)])
def test_ranks_that_are_needed_get_the_time_that_a_start_takes(start_s, more_s) -> None:
    shell, kills = late_to_park(start_s, 0)
    assert not kills
    assert until_killed(shell) == ([2, 3], more_s)
    assert of(p.KillRank, shell.actions)[-1].reason == f"not parked {3 + more_s} s after it was fenced"


def test_a_rank_that_is_not_needed_gets_no_more_time() -> None:
    _, kills = late_to_park(90, 0, 2)
    assert [kill.rank for kill in kills] == [3]


def test_a_late_rank_is_given_up_as_soon_as_enough_others_have_parked() -> None:
    shell, _ = late_to_park(90, 0)
    shell.fenced(2)
    assert until_killed(shell) == ([3], 0.5)


def test_ranks_that_park_late_serve_on_and_have_that_time_again() -> None:
    shell, _ = late_to_park(90)
    for _ in range(40):
        shell.tick()
    shell.recover(0, 2, 3)
    assert not of(p.KillRank, shell.actions)
    shell.exited(2)
    assert until_killed(shell) == ([0, 3], 33)


def waited_for(shell, *ranks):
    """How long a regroup of these is waited for, of which none answers."""
    assert of(p.Regroup, shell.fenced(*ranks)) or of(p.Regroup, shell.tick())
    began = shell.now
    assert of(p.Fence, shell.tick())
    return shell.now - began


def test_a_regroup_that_was_late_gets_more_time() -> None:
    shell = Shell().serve()
    shell.exited(1)
    assert [waited_for(shell, 0, 2, 3) for _ in range(4)] == [3, 6, 12, 12]


@pytest.mark.parametrize(("took_s", "next_time_s"), [(0.5, 3), (2.5, 5), (5.5, 11)])
def test_a_group_that_is_slow_to_connect_has_that_time_after_the_next_loss(took_s, next_time_s) -> None:
    shell = Shell(replace(POLICY, load_timeout_s=0.0)).serve()
    shell.exited(1)
    waited_for(shell, 0, 2, 3)
    shell.fenced(0, 2, 3)
    shell.now += took_s
    shell.end_regroup_phase(0, 2, 3)
    assert of(p.RecoveryDone, shell.tick())
    shell.exited(2)
    assert waited_for(shell, 0, 3) == next_time_s


def test_a_front_end_that_does_not_get_in_step_delays_nothing() -> None:
    shell = Shell().serve()
    shell.exited(1)
    shell.fenced(0, 2, 3)
    shell.end_regroup_phase(0, 2, 3)
    [done] = of(p.RecoveryDone, shell.tick())
    assert done.report.requests is None
    assert done.report.seconds["resume"] == pytest.approx(5.0)
    assert shell.controller.phase is Phase.SERVING


def test_the_phases_add_up() -> None:
    shell = Shell().serve()
    shell.exited(1)
    shell.now = 0.1
    shell.fenced(0, 2, 3)
    shell.now = 0.4
    shell.regroup_failed(0)
    shell.now = 0.5
    shell.fenced(0, 2, 3)
    shell.now = 1.0
    shell.end_regroup_phase(0, 2, 3, repair=0.3)
    shell.now = 1.1
    shell.synced()
    assert of(p.RecoveryDone, shell.actions)[-1].report.seconds == pytest.approx(
        {"detect": 0.0, "fence": 0.2, "regroup": 0.5, "repair": 0.3, "resume": 0.1, "total": 1.1}
    )


def test_too_few_slots_are_unavailable_and_ranks_stay_parked() -> None:
    shell = too_few()
    assert shell.controller.status is Status.UNAVAILABLE
    assert not of(p.Regroup, [action for action in shell.actions if isinstance(action, p.Regroup) and action.epoch > 1])
    view = published(shell.actions)
    assert view.active == ((0, 1),)
    assert view.hold
    assert "16 experts" in view.reason
    assert "8" in view.reason
    assert shell.controller.health_snapshot(0.0).survivable_losses == -1


def test_requests_are_held_for_a_while_only() -> None:
    shell = too_few()
    view = published(shell.tick())
    assert shell.now == 60.0
    assert (view.status, view.hold) == (Status.UNAVAILABLE, False)
    assert shell.controller.next_deadline() is None


def test_without_any_rank_it_is_still_unavailable() -> None:
    shell = too_few()
    view = published(shell.exited(0))
    assert (view.status, view.epoch, view.active) == (Status.UNAVAILABLE, 5, ())
    assert "no rank is left" in view.reason
    assert not of(p.Exit, shell.actions)


def test_all_ranks_may_die_at_once() -> None:
    shell = Shell().serve()
    shell.exited(0, 1, 2, 3)
    assert shell.controller.status is Status.UNAVAILABLE


def faults_in_vain(shell: Shell, rank: int, count: int, delivered: int = 7) -> list[p.Action]:
    """`count` faults that `rank` reports first, each after a recovery; what the last of them leads to."""
    actions: list[p.Action] = []
    for number in range(count):
        shell.fault(rank)
        actions = shell.tick()
        if number + 1 < count:
            shell.fenced(*members(shell))
            shell.end_regroup_phase(*members(shell))
            shell.synced(delivered)
    return actions


def members(shell: Shell) -> list[int]:
    return [row.rank for row in shell.controller.health_snapshot(shell.now).ranks if row.state in MEMBER_STATES]


def recover(shell: Shell, delivered: int) -> None:
    shell.fenced(*members(shell))
    shell.end_regroup_phase(*members(shell))
    shell.synced(delivered)


def test_a_fault_that_repeats_before_any_token_costs_the_rank_that_reports_it_first() -> None:
    shell = Shell(replace(POLICY, max_fault_streak=3)).serve()
    # The first fault says nothing about vain: only after it does the front end report what is in flight.
    actions = faults_in_vain(shell, 1, 4)
    [kill] = of(p.KillRank, actions)
    assert (kill.rank, kill.reason) == (
        1,
        "3 faults in a row before any request got a token, the last: rank 1: peer is gone",
    )
    assert published(actions).hold
    recover(shell, 7)
    assert shell.controller.status is Status.DEGRADED


def test_a_token_or_a_death_in_between_makes_it_another_fault() -> None:
    shell = Shell(replace(POLICY, max_fault_streak=3)).serve()
    for delivered in range(12):
        faults_in_vain(shell, 1, 1)
        recover(shell, delivered)
    assert not of(p.KillRank, shell.actions)

    faults_in_vain(shell, 1, 2, delivered=11)
    recover(shell, 11)
    shell.exited(3)
    recover(shell, 11)
    assert not of(p.KillRank, faults_in_vain(shell, 1, 2, delivered=11))


def test_faults_without_requests_in_flight_harm_nobody() -> None:
    shell = Shell(replace(POLICY, max_fault_streak=3)).serve()
    for _ in range(10):
        shell.fault(1)
        shell.tick()
        shell.fenced(0, 1, 2, 3)
        shell.end_regroup_phase(0, 1, 2, 3)
        shell.send(p.FrontendSynced(shell.controller.epoch, 0, 0, 0, 0, 7))
    assert not of(p.KillRank, shell.actions)
    assert all(action.membership.hold for action in of(p.Publish, shell.actions))


def test_requests_are_ended_when_giving_up_a_rank_did_not_help() -> None:
    shell = Shell(replace(POLICY, max_fault_streak=3)).serve()
    faults_in_vain(shell, 1, 4)
    recover(shell, 7)
    actions = faults_in_vain(shell, 2, 3)
    assert not of(p.KillRank, actions)
    told = published(actions)
    assert not told.hold, "the front end ends what is in flight"
    assert "3 faults in a row" in told.reason
    shell.fenced(0, 2, 3)
    assert published(shell.end_regroup_phase(0, 2, 3)).hold, "later requests are held again"


def test_the_last_ranks_that_can_hold_every_expert_are_not_given_up_for_it() -> None:
    shell = Shell(replace(POLICY, max_fault_streak=3)).serve()
    shell.exited(0)
    shell.exited(1)
    recover(shell, 7)
    actions = faults_in_vain(shell, 2, 3)
    assert not of(p.KillRank, actions)
    assert not published(actions).hold


def test_faults_give_a_front_end_no_more_time_to_start() -> None:
    shell = Shell()
    shell.ready(0, 1, 2, 3)
    shell.end_regroup_phase(0, 1, 2, 3)
    started = shell.now
    while not of(p.KillFrontend, shell.actions):
        shell.fault(1)
        shell.tick()
        if shell.controller.phase is Phase.FENCING:
            shell.fenced(0, 1, 2, 3)
            shell.end_regroup_phase(0, 1, 2, 3)
            shell.now += 10.0
        assert shell.now <= started + shell.policy.frontend_start_timeout_s + 11
