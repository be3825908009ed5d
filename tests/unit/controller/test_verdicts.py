"""The controller's responses to the watchdog's verdicts."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.verdicts import VerdictAction, VerdictContext, decide_action
from elastic_daemon.controller.membership import RankState, Status
from elastic_daemon.controller.placement import missing
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.state import Phase
from tests.unit.controller.driver import POLICY, Shell, events, of, published, unavailable_shell

GPU, XID = "GPU-2", "xid 79: GPU has fallen off the bus"
Kind = p.VerdictKind
SINGLE = replace(POLICY, slots=6)  # some experts have a single copy, and any three ranks can hold all of them
TOO_FEW = POLICY.too_few_ranks_reason(1)
ACTING = (Kind.EXCLUDE, Kind.DRAIN, Kind.RESTART_RANK)


def send_verdict(
    shell: Shell,
    kind: Kind,
    *ranks: int,
    act: bool | None = None,
    subject: str = GPU,
    reason: str = XID,
    ago: float = 0.0,
) -> list[p.Action]:
    identities = tuple((rank_health, shell.incarnation(rank_health)) for rank_health in ranks)
    acts = kind.acts if act is None else act
    return shell.send(p.TelemetryVerdict(subject, identities, kind, acts, reason, shell.now - ago))


def rank_health(shell: Shell, number: int) -> p.RankHealth:
    return shell.controller.health_snapshot(shell.now).ranks[number]


@pytest.mark.parametrize("kind", [Kind.EXCLUDE, Kind.RESTART_RANK])
def test_verdict_excludes_the_rank_with_its_reason(kind: Kind) -> None:
    shell = Shell().serve()
    shell.now += 5
    actions = send_verdict(shell, kind, 2, ago=0.25)
    assert [(kill.rank, kill.reason) for kill in of(p.KillRank, actions)] == [(2, XID)]
    assert {fence.rank for fence in of(p.Fence, actions)} == {0, 1, 3}
    shell.recover(0, 1, 3)
    report = shell.controller.health_snapshot(shell.now).last_shrink
    assert report is not None
    assert (report.ranks, report.cause) == ((2,), f"rank 2: {XID}")
    assert report.seconds["detect"] == pytest.approx(0.25)
    assert shell.controller.status is Status.DEGRADED
    assert shell.controller.reason == f"rank 2: {XID}"


def test_drain_verdict_removes_the_rank_gracefully() -> None:
    """Its requests move first, then the experts that only it holds, and then the group regroups without it."""
    shell = Shell(SINGLE).serve()
    shell.now += 5
    identity = (2, shell.incarnation(2))
    actions = send_verdict(shell, Kind.DRAIN, 2, ago=0.25)
    assert not of(p.KillRank, actions) and not of(p.Fence, actions)
    assert (published(actions).draining, published(actions).status) == ((identity,), Status.DEGRADED)
    assert not published(actions).patience_s
    assert (rank_health(shell, 2).state, rank_health(shell, 2).reason) == (RankState.DRAINING, XID)
    assert shell.controller.reason == f"rank 2: draining: {XID}"

    (move, *_) = of(p.Respread, shell.moved())
    assert missing(move.placement.restricted([0, 1, 3])) == (), "the remaining ranks get every expert"
    assert not of(p.Fence, shell.respread(0, 1, 2))
    actions = shell.respread(3)
    assert of(p.KillRank, actions) == [p.KillRank(*identity, XID, dump_stacks=False)]
    assert [fence.rank for fence in of(p.Fence, actions)] == [0, 1, 3]
    shell.fenced(0, 1, 3)
    assert [regroup.loads for regroup in of(p.Regroup, shell.actions)[-3:]] == [(), (), ()], "the regroup loads nothing"
    shell.regrouped(0, 1, 3)
    shell.synced()
    report = shell.controller.health_snapshot(shell.now).last_shrink
    assert report is not None
    assert (report.ranks, report.cause) == ((2,), XID)
    assert report.seconds["detect"] == pytest.approx(0.25)
    assert (shell.state(2), shell.controller.reason) == (RankState.EXCLUDED, f"rank 2: {XID}")


@pytest.mark.parametrize("moved", [True, False])
def test_draining_rank_leaves_after_the_timeout(moved: bool) -> None:
    shell = Shell(SINGLE).serve()
    send_verdict(shell, Kind.DRAIN, 2)
    if moved:
        shell.moved()
        shell.respread(0, 1, 2)  # rank 3 never finishes
    actions = shell.tick()
    assert shell.now == SINGLE.drain_timeout_s
    assert [kill.rank for kill in of(p.KillRank, actions)] == [2]
    shell.recover(0, 1, 3)
    assert shell.controller.status is Status.DEGRADED


def test_drain_verdict_kills_a_standby_rank() -> None:
    shell = Shell(replace(POLICY, restore=True)).serve()
    shell.exited(2)
    shell.recover(0, 1, 3)
    shell.tick()
    shell.ready(2)
    actions = send_verdict(shell, Kind.DRAIN, 2)
    assert [kill.rank for kill in of(p.KillRank, actions)] == [2]
    assert not of(p.Fence, actions)


def test_drain_falls_back_to_exclusion() -> None:
    """A graceful drain is impossible during a recovery or another departure."""
    shell = Shell().serve()
    shell.exited(0)
    assert [kill.rank for kill in of(p.KillRank, send_verdict(shell, Kind.DRAIN, 2))] == [2]
    shell = Shell().serve()
    send_verdict(shell, Kind.DRAIN, 1)
    assert [kill.rank for kill in of(p.KillRank, send_verdict(shell, Kind.DRAIN, 2))] == [2]


def test_draining_rank_stays_if_it_becomes_needed() -> None:
    shell = Shell().serve()
    send_verdict(shell, Kind.DRAIN, 2)
    shell.exited(0, 1)
    shell.recover(2, 3)
    assert events("rank_stays", shell.actions) == [{"rank": 2, "incarnation": 3}]
    assert published(shell.actions).draining == ()
    reason = rank_health(shell, 2).reason
    assert shell.state(2) is RankState.SUSPECT and reason.startswith(XID) and reason.endswith(TOO_FEW)
    assert f"rank 2: {reason}" in shell.controller.reason
    (refused,) = events("verdict_refused", shell.actions)
    assert (refused["ranks"], refused["why"]) == ([2], TOO_FEW)
    send_verdict(shell, Kind.OK, 2)
    assert shell.state(2) is RankState.ACTIVE


def test_repeated_drain_verdict_does_not_kill_a_draining_rank() -> None:
    shell = Shell().serve()
    send_verdict(shell, Kind.DRAIN, 2)
    assert not of(p.KillRank, send_verdict(shell, Kind.DRAIN, 2, reason="xid 48"))
    assert shell.state(2) is RankState.DRAINING
    assert [kill.rank for kill in of(p.KillRank, send_verdict(shell, Kind.EXCLUDE, 2))] == [2], (
        "a more severe verdict does"
    )


def test_ranks_that_share_a_gpu_are_excluded_together() -> None:
    shell = Shell().serve()
    actions = send_verdict(shell, Kind.EXCLUDE, 1, 2)
    assert [kill.rank for kill in of(p.KillRank, actions)] == [1, 2]
    assert shell.controller.epoch == 2


@pytest.mark.parametrize("kind", ACTING)
def test_nothing_is_done_without_act(kind: Kind) -> None:
    shell = Shell().serve()
    assert not of(p.KillRank, send_verdict(shell, kind, 2, act=False))
    assert shell.controller.core.phase is Phase.SERVING
    assert rank_health(shell, 2).state is RankState.SUSPECT


@pytest.mark.parametrize("kind", ACTING)
def test_withheld_verdict_appears_in_the_reason(kind: Kind) -> None:
    """The status stays `ok`, so the reason is what alerts an operator."""
    shell = Shell().serve()
    held = "hung [breaker: 4 ranks in service, 4 must stay]"
    send_verdict(shell, kind, 2, act=False, reason=held)
    assert (shell.controller.status, shell.controller.reason) == (Status.OK, f"rank 2: {held}")
    assert rank_health(shell, 2).reason == held
    send_verdict(shell, Kind.SUSPECT, 2, reason="hung")
    assert shell.controller.reason == ""


def test_a_suspect_is_shown_until_it_is_cleared() -> None:
    shell = Shell().serve()
    send_verdict(shell, Kind.SUSPECT, 2)
    assert (rank_health(shell, 2).state, rank_health(shell, 2).reason) == (RankState.SUSPECT, XID)
    assert (shell.controller.status, shell.controller.reason) == (Status.OK, "")
    send_verdict(shell, Kind.OK, 2)
    assert (rank_health(shell, 2).state, rank_health(shell, 2).reason) == (RankState.ACTIVE, None)


def test_verdicts_on_gpu_and_rank_are_tracked_separately() -> None:
    shell = Shell().serve()
    send_verdict(shell, Kind.SUSPECT, 2)
    send_verdict(shell, Kind.SUSPECT, 2, subject="rank 2", reason="straggler")
    assert rank_health(shell, 2).reason == f"{XID}; straggler"
    send_verdict(shell, Kind.OK, 2)
    assert (rank_health(shell, 2).state, rank_health(shell, 2).reason) == (RankState.SUSPECT, "straggler")


def test_suspect_state_survives_a_recovery() -> None:
    shell = Shell().serve()
    send_verdict(shell, Kind.SUSPECT, 2)
    shell.exited(0)
    shell.recover(1, 2, 3)
    assert (rank_health(shell, 2).state, rank_health(shell, 2).reason) == (RankState.SUSPECT, XID)
    assert rank_health(shell, 1).state is RankState.ACTIVE


def test_a_rank_that_reported_a_fault_is_not_cleared_by_the_watchdog() -> None:
    shell = Shell().serve()
    shell.fault(2)
    send_verdict(shell, Kind.OK, 2)
    assert rank_health(shell, 2).state is RankState.SUSPECT


@pytest.mark.parametrize("kind", [Kind.EXCLUDE, Kind.DRAIN])
def test_verdict_never_removes_a_needed_rank(kind: Kind) -> None:
    shell = Shell().serve()
    shell.exited(0, 1)
    shell.recover(2, 3)
    actions = send_verdict(shell, kind, 2)
    assert not of(p.KillRank, actions)
    (refused,) = [event for event in of(p.RecordEvent, actions) if event.name == "verdict_refused"]
    assert refused.fields["ranks"] == [2]
    assert refused.fields["why"] == TOO_FEW
    assert shell.controller.core.phase is Phase.SERVING
    assert "rank 2: xid 79" in shell.controller.reason
    assert TOO_FEW in shell.controller.reason
    assert rank_health(shell, 2).state is RankState.SUSPECT
    send_verdict(shell, Kind.OK, 2)
    assert "xid 79" not in shell.controller.reason
    send_verdict(shell, kind, 2)
    shell.exited(2)  # a real exit cannot be refused
    shell.fenced(3)
    assert shell.controller.status is Status.UNAVAILABLE


def test_a_hung_rank_that_cannot_be_spared_is_fenced() -> None:
    """A wrong verdict then costs nothing, and a hung rank is exposed by not responding."""
    shell = Shell().serve()
    shell.exited(0, 1)
    shell.recover(2, 3)
    actions = send_verdict(shell, Kind.RESTART_RANK, 2, reason="hung")
    assert not of(p.KillRank, actions)
    assert {fence.rank for fence in of(p.Fence, actions)} == {2, 3}
    wrong = Shell().serve()
    wrong.exited(0, 1)
    wrong.recover(2, 3)
    send_verdict(wrong, Kind.RESTART_RANK, 2, reason="hung")
    wrong.recover(2, 3)
    report = wrong.controller.health_snapshot(wrong.now).last_recovery
    assert report is not None
    assert (report.kind, report.cause) == (p.RecoveryKind.REGROUP, "rank 2: hung")
    shell.fenced(3)
    assert [kill.rank for kill in of(p.KillRank, shell.tick())] == [2]
    shell.fenced(3)
    assert shell.controller.status is Status.UNAVAILABLE


def test_hang_verdict_during_a_recovery_extends_it() -> None:
    shell = Shell().serve()
    shell.exited(0)
    actions = send_verdict(shell, Kind.RESTART_RANK, 2, reason="hung")
    assert [kill.rank for kill in of(p.KillRank, actions)] == [2]
    shell.recover(1, 3)
    report = shell.controller.health_snapshot(shell.now).last_shrink
    assert report is not None
    assert report.ranks == (0, 2)
    assert "rank 2: hung" in report.cause


def test_verdicts_on_old_incarnations_and_idle_gpus_do_nothing() -> None:
    shell = Shell().serve()
    stale = p.TelemetryVerdict(GPU, ((2, 99),), Kind.EXCLUDE, True, XID, 0.0)
    idle = p.TelemetryVerdict("GPU-spare", (), Kind.EXCLUDE, True, XID, 0.0)
    assert not shell.send(stale, idle)
    assert shell.controller.core.phase is Phase.SERVING


def test_verdict_is_refused_while_unavailable() -> None:
    shell = unavailable_shell()
    actions = send_verdict(shell, Kind.RESTART_RANK, 0)
    assert not of(p.KillRank, actions)
    assert not of(p.Fence, actions)


@pytest.mark.parametrize("kind", ACTING)
def test_only_drain_verdicts_are_refused_during_shutdown(kind: Kind) -> None:
    shell = Shell().serve()
    shell.send(p.StopRequested(5.0))
    killed = [kill.rank for kill in of(p.KillRank, send_verdict(shell, kind, 2))]
    assert (killed, shell.controller.core.phase) == (
        ([], Phase.STOPPING) if kind is Kind.DRAIN else ([2], Phase.FENCING)
    )


def test_excluded_rank_is_published_to_the_front_end() -> None:
    shell = Shell().serve()
    view = published(send_verdict(shell, Kind.EXCLUDE, 2))
    assert view.excluded == ((2, shell.incarnation(2)),)


@given(
    st.sampled_from(Kind), st.booleans(), st.integers(1, 64), st.integers(1, 64),
    st.integers(0, 8), st.integers(0, 8), st.integers(0, 8), st.tuples(*[st.booleans()] * 5),
)  # fmt: skip
def test_decision_always_leaves_a_slot_for_every_expert(
    kind: Kind, act: bool, experts: int, slots: int, standby: int, members: int, others: int, flags: tuple[bool, ...]
) -> None:
    serving, stopping, may_drain, leaving, automatic = flags
    verdict = p.TelemetryVerdict(GPU, (), kind, act, XID, 0.0)
    context = VerdictContext(
        members + standby, members, members + others, serving, stopping, may_drain, leaving, automatic
    )
    action = decide_action(verdict, context, Policy(8, experts, slots)).action
    if action in (VerdictAction.EXCLUDE, VerdictAction.DRAIN):
        assert not members or others * slots >= experts
    if action is VerdictAction.DRAIN:
        assert kind is Kind.DRAIN and may_drain and members
    if action is VerdictAction.FENCE:
        assert kind is Kind.RESTART_RANK and serving
    if action is not VerdictAction.REPORT:
        assert act and kind.acts and members + standby
    if action is VerdictAction.REFUSE:
        assert (stopping and kind is Kind.DRAIN) or not automatic or others * slots < experts
    if (stopping and kind is Kind.DRAIN) or not automatic:
        assert action in (VerdictAction.REPORT, VerdictAction.REFUSE)
