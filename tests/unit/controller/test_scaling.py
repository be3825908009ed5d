"""Scale operations: adding and removing ranks, timeouts and rollbacks."""

from collections.abc import Callable
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.membership import SERVING_STATES, RankRecord, RankState, Status
from elastic_daemon.controller.placement import missing
from elastic_daemon.controller.scaling.operations import lowest_free_ids, pick_ranks_to_retire
from elastic_daemon.controller.state import Phase
from tests.support.messages import numbers_in
from tests.unit.controller.driver import POLICY, Shell, events, of, published

State = p.OperationState
SCALING = replace(POLICY, max_ranks=6, restore=True)
MANUAL = replace(SCALING, restore=False)
SINGLE = replace(SCALING, target=5, experts=18, slots=6)
"""Some experts have a single copy, and any three ranks can hold all of them."""


def stored_targets(shell: Shell) -> list[int]:
    return [action.target for action in of(p.StoreTarget, shell.actions)]


def check_result(shell: Shell, state: p.OperationState, target: int) -> str:
    """Check the latest operation's final state and the resulting target, and return its message."""
    report = shell.report()
    assert (report.state, len(shell.controller.capacity.wanted)) == (state, target), report
    assert stored_targets(shell)[-1:] == ([target] if state is State.DONE else [])
    assert events("operation_ended", shell.actions)[-1]["message"] == report.message
    return report.message


def test_new_ranks_take_the_lowest_free_ids_and_join_together() -> None:
    shell = Shell(SCALING).serve()
    starts = of(p.StartRank, shell.scale(6))
    assert [(start.rank, start.members) for start in starts] == [(4, (0, 1, 2, 3, 4, 5)), (5, (0, 1, 2, 3, 4, 5))]
    assert (shell.report().state, shell.report().phase) == (State.RUNNING, "starting ranks")
    assert (shell.controller.status, len(shell.controller.capacity.wanted)) == (Status.DEGRADED, 6)
    shell.ready(5)
    assert Deadline.JOIN not in shell.controller.core.deadlines, "both join in a single pause"
    shell.ready(4)
    assert [fence.rank for fence in of(p.Fence, shell.tick())] == [0, 1, 2, 3, 4, 5]
    assert shell.report().phase == "fencing"
    shell.fenced(0, 1, 2, 3, 4, 5)
    shell.regrouped(0, 1, 2, 3, 4, 5)
    assert (shell.report().state, stored_targets(shell)) == (State.RUNNING, []), (
        "the target is stored only once the group serves"
    )
    shell.synced()
    assert numbers_in(check_result(shell, State.DONE, 6)) == [6]
    report = shell.report()
    assert (report.ranks, report.target, report.previous) == ((4, 5), 6, 4)
    assert shell.controller.status is Status.OK
    grown = shell.controller.health_snapshot(shell.now).last_grow
    assert grown is not None and grown.ranks == (4, 5)


def test_retired_id_is_reused() -> None:
    shell = Shell(SCALING).serve()
    shell.scale(3, retire=(1,))
    shell.settle()
    assert shell.serving == [0, 2, 3]
    assert [start.rank for start in of(p.StartRank, shell.scale(5))] == [1, 4]
    shell.settle()
    check_result(shell, State.DONE, 5)
    assert stored_targets(shell) == [3, 5]


def test_scaling_to_the_current_size_finishes_immediately() -> None:
    shell = Shell(SCALING).serve()
    actions = shell.scale(4)
    assert not of(p.StartRank, actions) and not of(p.Fence, actions)
    check_result(shell, State.DONE, 4)


def test_scaling_to_the_current_size_restarts_lost_ranks() -> None:
    shell = Shell(MANUAL).serve()
    shell.exited(2)
    shell.recover(0, 1, 3)
    assert [start.rank for start in of(p.StartRank, shell.scale(4))] == [2]
    shell.settle()
    check_result(shell, State.DONE, 4)
    assert shell.controller.status is Status.OK


def test_scale_up_is_rolled_back_if_a_new_rank_keeps_failing() -> None:
    shell = Shell(SCALING).serve()
    shell.scale(6)
    shell.settle(failing={5})
    message = check_result(shell, State.ROLLED_BACK, 4)
    assert numbers_in(message) == [5, 3, 4] and "CUDA error" in message, "rank 5, 3 attempts, a target of 4"
    assert shell.serving == [0, 1, 2, 3], "the other one has not joined, or has left again"
    assert (shell.state(4), shell.state(5)) == (RankState.RETIRED, RankState.RETIRED)
    assert shell.controller.status is Status.OK


def test_scale_up_is_rolled_back_if_a_new_rank_cannot_join() -> None:
    shell = Shell(SCALING).serve()
    shell.scale(5, timeout_s=600.0)
    shell.settle(unjoinable={4})
    message = check_result(shell, State.ROLLED_BACK, 4)
    assert numbers_in(message) == [4, 3, 4] and "no route" in message, "rank 4, 3 attempts, a target of 4"
    assert shell.serving == [0, 1, 2, 3]


def test_rollback_immediately_starts_ranks_that_are_wanted_again() -> None:
    shell = Shell(SCALING).serve()
    shell.exited(2, 3)
    shell.recover(0, 1)
    assert [start.rank for start in of(p.StartRank, shell.scale(3))] == [2]
    for _ in range(SCALING.max_start_attempts - 1):
        shell.failed(2)
        while shell.state(2) is not RankState.STARTING:
            shell.tick()
    actions = shell.failed(2)
    check_result(shell, State.ROLLED_BACK, 4)
    assert [start.rank for start in of(p.StartRank, actions)] == [3], "there may be no later event to trigger it"


def test_timeout_while_ranks_are_starting() -> None:
    shell = Shell(SCALING).serve()
    shell.scale(6, timeout_s=10.0)
    shell.ready(4)
    actions = shell.tick()
    assert shell.now == 10.0
    assert [(kill.rank, kill.dump_stacks) for kill in of(p.KillRank, actions)] == [(4, False), (5, False)]
    message = check_result(shell, State.TIMED_OUT, 4)
    assert numbers_in(message) == [10, 4] and "starting ranks" in message
    assert (shell.state(4), shell.state(5)) == (RankState.RETIRED, RankState.RETIRED)
    assert not of(p.Fence, actions), "the group was not interrupted"
    assert shell.controller.next_deadline() is None


def test_patient_operation_waits_for_loading_ranks():
    shell = Shell(SCALING).serve()
    shell.scale(6, timeout_s=120.0, patient=True)
    shell.ready(4)
    for _ in range(20):
        shell.send(p.RankReading(*shell.identity(5)), p.Tick(), after=60.0)
        assert shell.report().state is State.RUNNING
    shell.settle()
    check_result(shell, State.DONE, 6)


def test_patient_operation_does_not_wait_for_a_stalled_rank():
    shell = Shell(SCALING).serve()
    shell.scale(5, timeout_s=120.0, patient=True)
    while shell.report().state is State.RUNNING:
        shell.tick()
        assert shell.now < 4 * SCALING.start_timeout_s
    check_result(shell, State.ROLLED_BACK, 4)


def test_timeout_in_the_final_regroup_does_not_roll_back() -> None:
    shell = Shell(SCALING).serve()
    shell.scale(5, timeout_s=2.0)
    shell.send(after=1.9)
    shell.ready(4)
    shell.tick()
    shell.send(p.Tick(), after=0.5)
    assert shell.report().state is State.RUNNING
    shell.recover(0, 1, 2, 3, 4)
    check_result(shell, State.DONE, 5)


UP: tuple[tuple[str, Callable[[Shell], object]], ...] = (
    ("starting", lambda shell: shell.scale(6)),
    ("one is ready", lambda shell: shell.ready(4)),
    ("both are ready", lambda shell: shell.ready(5)),
    ("fencing", lambda shell: shell.tick()),
    ("regrouping", lambda shell: shell.fenced(*range(6))),
    ("resuming", lambda shell: shell.regrouped(*range(6))),
)


@pytest.mark.parametrize("victim", [0, 4])
@pytest.mark.parametrize("steps", range(1, len(UP) + 1), ids=[name for name, _ in UP])
def test_scale_up_survives_a_loss(steps: int, victim: int) -> None:
    shell = Shell(SCALING).serve()
    for _, step in UP[:steps]:
        step(shell)
    shell.exited(victim)
    assert shell.report().state is State.RUNNING
    shell.settle()
    check_result(shell, State.DONE, 6)
    assert shell.serving == [0, 1, 2, 3, 4, 5]
    assert stored_targets(shell) == [6]


def test_rollback_prefers_serving_ranks_to_absent_ones() -> None:
    """A rank is lost permanently during a scale-up, so a new rank stays in its place."""
    shell = Shell(MANUAL).serve()
    shell.scale(6)
    shell.exited(0)
    shell.settle()
    check_result(shell, State.TIMED_OUT, 4)
    assert shell.serving == [1, 2, 3, 4]
    assert shell.controller.status is Status.OK


def test_ranks_leave_gracefully() -> None:
    shell = Shell(SINGLE).serve()
    leaving = shell.identity(4)
    actions = shell.scale(4)
    assert (published(actions).draining, shell.state(4)) == ((leaving,), RankState.DRAINING)
    assert (shell.report().phase, shell.report().ranks) == ("moving requests", (4,))
    assert not of(p.Respread, shell.send(p.FrontendMoved(1, (99,)))), "this concerns other ranks"
    moves = of(p.Respread, shell.moved())
    assert [move.rank for move in moves] == [0, 1, 2, 3, 4]
    assert missing(moves[0].placement.restricted([0, 1, 2, 3])) == (), "the remaining ranks get every expert"
    assert shell.report().phase == "moving experts"
    assert not of(p.Fence, shell.respread(0, 1, 2, 3))
    actions = shell.respread(4)
    assert of(p.KillRank, actions) == [p.KillRank(*leaving, "scaled down by an operator", dump_stacks=False)]
    assert [fence.rank for fence in of(p.Fence, actions)] == [0, 1, 2, 3]
    assert stored_targets(shell) == []
    shell.fenced(0, 1, 2, 3)
    assert [regroup.loads for regroup in of(p.Regroup, shell.actions)[-4:]] == [()] * 4, "the regroup loads nothing"
    shell.regrouped(0, 1, 2, 3)
    shell.synced()
    assert numbers_in(check_result(shell, State.DONE, 4)) == [4]
    assert (shell.state(4), shell.controller.status) == (RankState.RETIRED, Status.OK)
    report = shell.controller.health_snapshot(shell.now).last_shrink
    assert report is not None and report.ranks == (4,)
    assert not of(p.StartRank, shell.exited(4)), "a retired rank is not restarted"


def test_named_ranks_or_the_highest_ids_leave() -> None:
    for retire, draining in ((None, [2, 3]), ((1, 2), [1, 2])):
        shell = Shell(SCALING).serve()
        shell.scale(2, retire)
        assert [rank for rank, _ in published(shell.actions).draining] == draining
        shell.settle()
        check_result(shell, State.DONE, 2)


def test_absent_ranks_are_retired_first() -> None:
    shell = Shell(MANUAL).serve()
    shell.exited(1)
    shell.recover(0, 2, 3)
    actions = shell.scale(3)
    assert not of(p.Fence, actions) and not of(p.KillRank, actions)
    check_result(shell, State.DONE, 3)
    assert (shell.state(1), shell.controller.status) == (RankState.RETIRED, Status.OK)


def test_failing_rank_is_retired_before_a_starting_one() -> None:
    shell = Shell(SCALING).serve()
    shell.exited(2, 3)
    shell.recover(0, 1)
    for _ in range(SCALING.max_start_attempts):
        while shell.state(3) is not RankState.STARTING:
            shell.tick()
        shell.exited(3)
    assert shell.state(2) is RankState.STARTING
    shell.scale(3)
    assert shell.report().state is State.RUNNING
    assert shell.settle().serving == [0, 1, 2]
    assert shell.report().state is State.DONE


def test_scale_down_kills_a_starting_rank() -> None:
    shell = Shell(SCALING).serve()
    shell.exited(1)
    shell.recover(0, 2, 3).tick()
    assert shell.state(1) is RankState.STARTING
    [kill] = of(p.KillRank, shell.scale(3))
    assert ((kill.rank, kill.incarnation), kill.dump_stacks) == (shell.identity(1), False)
    check_result(shell, State.DONE, 3)


def test_timeout_while_requests_are_moving() -> None:
    shell = Shell(SCALING).serve()
    shell.scale(3, timeout_s=10.0)
    actions = shell.tick()
    assert shell.now == 10.0
    message = check_result(shell, State.TIMED_OUT, 4)
    assert numbers_in(message) == [10, 4] and "moving requests" in message
    assert (published(actions).draining, published(actions).status) == ((), Status.OK)
    assert not of(p.Fence, shell.actions) and not of(p.KillRank, shell.actions)


def test_timeout_during_a_recovery_is_reported_afterwards() -> None:
    shell = Shell(replace(SCALING, target=5, fence_timeout_s=60.0)).serve()
    shell.scale(4, timeout_s=10.0)
    shell.exited(0)
    shell.send(p.Tick(), after=11.0)
    shell.recover(1, 2, 3, 4).tick()
    assert numbers_in(shell.report().message) == [10, 5]
    assert shell.report().state is State.TIMED_OUT
    assert len(shell.controller.capacity.wanted) == 5


DOWN: tuple[tuple[str, Callable[[Shell], object]], ...] = (
    ("moving requests", lambda shell: shell.scale(4)),
    ("moving experts", lambda shell: shell.moved()),
    ("some have moved theirs", lambda shell: shell.respread(0, 4)),
    ("fencing", lambda shell: shell.respread(1, 2, 3)),
    ("regrouping", lambda shell: shell.fenced(0, 1, 2, 3)),
    ("resuming", lambda shell: shell.regrouped(0, 1, 2, 3)),
)


@pytest.mark.parametrize("victim", [0, 4])
@pytest.mark.parametrize("steps", range(1, len(DOWN) + 1), ids=[name for name, _ in DOWN])
def test_scale_down_survives_a_loss(steps: int, victim: int) -> None:
    shell = Shell(SINGLE).serve()
    for _, step in DOWN[:steps]:
        step(shell)
    shell.exited(victim)
    shell.settle()
    check_result(shell, State.DONE, 4)
    assert shell.serving == [0, 1, 2, 3]
    assert shell.controller.status is Status.OK


def test_scale_down_is_rolled_back_if_the_ranks_become_needed() -> None:
    shell = Shell(MANUAL).serve()
    shell.scale(2)
    shell.exited(0)
    shell.recover(1, 2, 3)
    assert check_result(shell, State.ROLLED_BACK, 4).startswith(MANUAL.too_few_ranks_reason(1))
    assert shell.serving == [1, 2, 3]
    assert published(shell.actions).draining == ()


@pytest.mark.parametrize(
    ("target", "retire", "keyword", "numbers"),
    [
        (1, None, "experts", [1, 16, 2]),
        (7, None, "--max-ranks", [6, 7]),
        (3, (7,), "retire_ranks", [7, 0, 1, 2, 3]),
        (2, (1, 1), "retire_ranks", []),
        (2, (1,), "retire_ranks", [4, 2, 2]),
        (3, (1, 2), "retire_ranks", [4, 1, 3]),
        (5, (1,), "retire_ranks", [4, 5]),
    ],
)
def test_invalid_scale_is_rejected_and_changes_nothing(target, retire, keyword, numbers) -> None:
    shell = Shell(SCALING).serve()
    actions = shell.scale(target, retire)
    message = check_result(shell, State.INVALID, 4)
    assert keyword in message and numbers_in(message) == numbers
    assert {type(action) for action in actions} == {p.RecordEvent, p.OperationChanged}
    assert shell.controller.next_deadline() is None


def test_scale_up_is_rejected_without_free_gpus() -> None:
    shell = Shell(SCALING, GpuPool(("GPU-a", "GPU-b", "GPU-c", "GPU-d", "GPU-e"), 1, 2.0)).serve()
    assert not of(p.StartRank, shell.scale(6))
    assert numbers_in(check_result(shell, State.BUSY, 4)) == [2, 1], "2 ranks need a GPU, and 1 can be placed"
    assert [start.gpu for start in of(p.StartRank, shell.scale(5))] == ["GPU-e"]


FOUR_GPUS = ("GPU-a", "GPU-b", "GPU-c", "GPU-d")


def wait_for_nodes(patient: bool = False) -> Shell:
    """Return a group of four that scales to six, on a cluster that has yet to provide the GPUs."""
    shell = Shell(replace(SCALING, books_nodes=True, start_timeout_s=600.0), GpuPool(FOUR_GPUS, 1, 0.0)).serve()
    assert not of(p.StartRank, shell.scale(6, patient=patient))
    assert shell.report().state is State.RUNNING
    return shell


def test_scale_up_waits_for_nodes_that_are_booked_for_it() -> None:
    shell = wait_for_nodes()
    shell.report_gpus(*FOUR_GPUS, "GPU-e@b", "GPU-f@b")
    check_result(shell.settle(), State.DONE, 6)


@pytest.mark.parametrize(("patient", "waited_s"), [(False, 60.0), (True, 960.0)])
def test_wait_for_nodes_times_out(patient: bool, waited_s: float) -> None:
    shell = wait_for_nodes(patient=patient)
    while shell.report().state is State.RUNNING:
        shell.tick()
    check_result(shell, State.TIMED_OUT, 4)
    assert shell.report().ended - shell.report().started == pytest.approx(waited_s)


def test_only_a_smaller_target_ends_the_wait_for_nodes() -> None:
    shell = wait_for_nodes()
    assert of(p.OperationChanged, shell.scale(6))[-1].report.state is State.BUSY
    shell.scale(4)
    check_result(shell.settle(), State.DONE, 4)


def overdue_with_too_few_to_join(policy, timeout_s):
    """Let a patient scale-up time out while its new rank is ready, and three of the four others are dead."""
    shell = Shell(replace(policy, slots=6)).serve()
    shell.scale(5, timeout_s=timeout_s, patient=True)
    shell.exited(0, 1, 2)
    shell.fenced(3)
    shell.ready(4)
    shell.send(p.Tick(), after=timeout_s)
    return shell


def test_patient_operation_times_out_if_the_group_stays_unavailable() -> None:
    shell = overdue_with_too_few_to_join(MANUAL, 120.0)
    assert Phase.UNAVAILABLE in check_result(shell, State.TIMED_OUT, 4)


def test_patient_operation_waits_while_the_group_restarts() -> None:
    shell = overdue_with_too_few_to_join(SCALING, 10.0)
    shell.settle()
    check_result(shell, State.DONE, 5)


def test_drained_rank_stays_out_after_a_rolled_back_scale_down() -> None:
    shell = Shell(SCALING).serve()
    shell.command(p.RankOperation.DRAIN, 1)
    shell.settle().scale(2, timeout_s=10.0)
    shell.tick()
    check_result(shell, State.TIMED_OUT, 4)
    assert shell.settle().serving == [0, 2, 3]
    assert (shell.state(1), shell.controller.reason) == (RankState.EXCLUDED, "rank 1: drained by an operator")

    shell.scale(2)
    assert shell.settle().serving == [0, 2]
    assert shell.state(1) is RankState.RETIRED


def scale_up_after_a_drain() -> Shell:
    shell = Shell(SCALING).serve()
    shell.command(p.RankOperation.DRAIN, 1)
    shell.settle().scale(5, timeout_s=10.0)
    return shell


@pytest.mark.parametrize("ready", [(), (1,)])
def test_drained_rank_is_left_out_again_after_a_rolled_back_scale_up(ready: tuple[int, ...]) -> None:
    shell = scale_up_after_a_drain()
    shell.ready(*ready)
    actions = shell.tick()
    check_result(shell, State.TIMED_OUT, 4)
    assert shell.settle().serving == [0, 2, 3]
    assert (shell.state(1), shell.controller.reason) == (RankState.EXCLUDED, "rank 1: drained by an operator")
    assert not of(p.Fence, actions), "the group was not interrupted"


@pytest.mark.parametrize("meanwhile", ["released", "needed"])
def test_drained_rank_returns_despite_the_rollback_if_released_or_needed(meanwhile: str) -> None:
    shell = scale_up_after_a_drain()
    if meanwhile == "released":
        shell.command(p.RankOperation.RELEASE, 1)
    else:
        shell.exited(2, 3)
        shell.fenced(0)
    while not any(event["state"] is State.TIMED_OUT for event in events("operation_ended", shell.actions)):
        shell.tick()
    assert shell.settle().serving == [0, 1, 2, 3]


def test_waiting_operation_does_not_start_a_rank_excluded_meanwhile() -> None:
    shell = Shell(SCALING).serve()
    shell.exited(3)
    shell.scale(5)
    shell.command(p.RankOperation.EXCLUDE, 2)
    assert shell.settle().serving == [0, 1, 3]
    report = of(p.OperationChanged, shell.actions)[-1].report
    assert (report.operation, report.state, len(shell.controller.capacity.wanted)) == ("op-1", State.BUSY, 4)
    assert numbers_in(report.message) == [2] and RankState.EXCLUDED in report.message


def test_only_one_operation_runs_at_a_time() -> None:
    shell = Shell(SCALING).serve()
    shell.scale(5)
    before = len(of(p.StartRank, shell.actions))
    shell.scale(6)
    report = shell.report()
    assert (report.state, report.busy_with) == (State.BUSY, "op-1")
    assert "op-1" in report.message and "starting ranks" in report.message
    assert len(of(p.StartRank, shell.actions)) == before
    shell.settle()
    assert (len(shell.controller.capacity.wanted), stored_targets(shell)) == (5, [5])


def test_operation_begins_after_the_running_recovery() -> None:
    shell = Shell(MANUAL).serve()
    shell.exited(3)
    assert not of(p.StartRank, shell.scale(5))
    assert shell.report().phase == "waiting for the recovery under way"
    shell.fenced(0, 1, 2)
    shell.regrouped(0, 1, 2)
    assert [start.rank for start in of(p.StartRank, shell.synced())] == [3, 4]
    shell.settle()
    check_result(shell, State.DONE, 5)


def test_operation_times_out_before_it_begins() -> None:
    shell = Shell(replace(MANUAL, fence_timeout_s=60.0)).serve()
    shell.exited(3)
    shell.scale(5, timeout_s=1.0)
    shell.tick()
    message = check_result(shell, State.TIMED_OUT, 4)
    assert numbers_in(message) == [1] and shell.report().phase in message
    assert not of(p.StartRank, shell.recover(0, 1, 2).actions[-20:])


def test_scaling_works_while_unavailable() -> None:
    shell = Shell(MANUAL).serve()
    shell.exited(1, 2, 3)
    shell.fenced(0)
    assert shell.controller.core.phase is Phase.UNAVAILABLE
    assert [start.rank for start in of(p.StartRank, shell.scale(3))] == [1, 2]
    shell.settle()
    check_result(shell, State.DONE, 3)


@pytest.mark.parametrize("target", [3, 6])
def test_shutdown_cancels_and_rejects_operations(target: int) -> None:
    shell = Shell(SCALING).serve()
    shell.scale(target)
    shell.send(p.StopRequested(5.0))
    assert Status.STOPPING in check_result(shell, State.ROLLED_BACK, 4)
    shell.scale(5)
    assert Status.STOPPING in check_result(shell, State.INVALID, 4)
    [exit_] = of(p.Exit, shell.send(p.DrainComplete()))
    assert exit_.code == 0


def test_cancellation_during_a_quiesce_is_published() -> None:
    shell = Shell(SCALING).serve()
    shell.scale(3)
    shell.auto_quiesce = False
    shell.moved()
    assert shell.controller.core.phase is Phase.QUIESCING
    assert published(shell.actions).status is Status.OK
    shell.send(p.StopRequested(5.0))
    assert published(shell.actions).status is shell.controller.status is Status.DEGRADED


@given(st.frozensets(st.integers(0, 30)), st.integers(0, 10))
def test_lowest_free_ids(taken: frozenset[int], count: int) -> None:
    new = lowest_free_ids(taken, count)
    assert (len(new), sorted(new)) == (count, list(new))
    assert not taken & set(new)
    assert all(rank in taken or rank in new for rank in range(max(new, default=0)))


@given(st.dictionaries(st.integers(0, 9), st.sampled_from(RankState)), st.frozensets(st.integers(0, 9)), st.integers())
def test_pick_ranks_to_retire(states: dict[int, RankState], wanted: frozenset[int], count: int) -> None:
    records = [RankRecord(rank, rank, state, 0.0) for rank, state in states.items()]
    leaving = pick_ranks_to_retire(records, wanted, count)
    assert len(leaving) == min(max(count, 0), len(wanted))
    assert set(leaving) <= wanted and list(leaving) == sorted(leaving)
    serving = {rank for rank in wanted if states.get(rank) in SERVING_STATES}
    assert not serving & set(leaving) or not (wanted - serving) - set(leaving), "ranks that are not serving go first"
    for state in RankState:
        same_state = {rank for rank in wanted if states.get(rank) is state and state in SERVING_STATES}
        assert max(same_state - set(leaving), default=-1) < min(same_state & set(leaving), default=99), (
            "the highest id breaks ties"
        )
