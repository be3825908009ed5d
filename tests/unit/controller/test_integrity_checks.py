"""Integrity checks of the whole group, and the vote on the arithmetic audit."""

from dataclasses import replace

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.integrity.audit_vote import Voter, vote
from elastic_daemon.controller.integrity.checks import MAX_TIME_SHARE
from elastic_daemon.controller.membership import RankState, Status
from tests.unit.controller.corrupt_ranks import (
    CHECKING,
    GPUS,
    RIGHT,
    SINGLE,
    TIGHT,
    WRONG,
    B,
    answer,
    asked,
    audited,
    barred,
    checked,
    corrupt,
    repair_of,
    respond,
    serving,
)
from tests.unit.controller.driver import Shell, events, killed, of


def test_health_has_the_last_check_of_the_current_incarnation() -> None:
    shell = audited(serving())
    shell.exited(1)
    ranks = shell.controller.health_snapshot(shell.now + 2.0).ranks
    assert [(rank.check_period_s, rank.checked_at) for rank in ranks[:2]] == [(4.0, shell.now), (None, None)]


def fail_self_test(shell: Shell, rank: int) -> None:
    shell.send(p.RankReady(*shell.identity(rank), 1, (), integrity_error="no alarm"))


def test_rank_that_failed_its_self_test_is_reported_and_not_awaited() -> None:
    fail_self_test(shell := serving(), 1)
    errors = [rank.integrity_error for rank in shell.controller.health_snapshot(shell.now).ranks]
    assert errors == [None, "no alarm", None, None]
    actions = shell.send(p.CheckRequested(1))
    assert asked(actions) == [0, 2, 3]
    serial = of(p.CheckIntegrity, actions)[0].serial
    assert [action for rank in (0, 2, 3) for action in checked(shell, rank, serial)] == [p.CheckFinished(1)]


def test_request_is_answered_at_once_if_no_rank_has_checks() -> None:
    shell = serving()
    for rank in range(4):
        fail_self_test(shell, rank)
    assert shell.send(p.CheckRequested(1)) == [p.CheckFinished(1)]


def test_later_requests_share_the_next_check_after_a_pause() -> None:
    shell = serving()
    assert asked(shell.send(p.CheckRequested(1))) == [0, 1, 2, 3]
    assert not shell.send(p.CheckRequested(2), p.CheckRequested(3))
    assert not [action for rank in range(4) for action in checked(shell, rank)], "rolling checks began too early"
    assert answer(shell, seconds=0.5) == [p.CheckFinished(1)]
    ended = shell.now
    assert asked(shell.tick()) == [0, 1, 2, 3]
    assert 0.5 / (0.5 + shell.now - ended) == pytest.approx(MAX_TIME_SHARE)
    assert answer(shell) == [p.CheckFinished(3)] and shell.controller.next_deadline() is None


def test_check_starts_again_in_the_next_epoch() -> None:
    shell = serving()
    shell.send(p.CheckRequested(1))
    shell.exited(3)
    corrupt(shell, 0)
    shell.recover(0, 1, 2)
    assert asked(shell.actions)[4:] == [0, 1, 2] and not of(p.CheckFinished, shell.actions)
    assert answer(shell) == [p.CheckFinished(1)]


def test_silent_rank_is_asked_again() -> None:
    shell = serving()
    shell.send(p.CheckRequested(1))
    for rank in (0, 1, 3):
        checked(shell, rank, 1)
    assert asked(shell.tick()) == [2]
    assert checked(shell, 2, 1) == [p.CheckFinished(1)]


def test_check_runs_during_a_shutdown() -> None:
    shell = serving()
    shell.send(p.CheckRequested(1))
    answer(shell, seconds=0.1)
    shell.send(p.CheckRequested(2), p.StopRequested(30.0))
    shell.tick()
    assert answer(shell) == [p.CheckFinished(2)]


def test_next_frontend_gets_no_answer_of_its_predecessor() -> None:
    shell = serving()
    shell.send(p.CheckRequested(7), p.FrontendExited("signal 9"))
    assert not answer(shell)


@pytest.mark.parametrize("lasting", [True, False])
def test_outvoted_rank_is_restarted(lasting: bool) -> None:
    shell = audited(serving())
    shell.send(p.CheckRequested(1), after=1.0)
    checked(shell, 1, audit=WRONG)
    actions = answer(shell, {1: WRONG} if lasting else {})
    (event,) = events("corruption_detected", actions)
    assert (event["gpu"], event["cause"], event["action"], event["cache_generation"]) == (B, "audit", "restart", 1)
    assert event["last_good_at"] == -3.0, "the start of its last clean check"
    assert killed(actions) == [1] and not of(p.CheckFinished, actions)


def test_wrong_first_result_blames_no_other_rank() -> None:
    shell = serving()
    checked(shell, 1, audit=WRONG)
    assert asked(checked(shell, 0)) == [0, 1, 2, 3]
    assert killed(answer(shell, {1: WRONG})) == [1]
    assert not asked(audited(shell.settle()).actions)[4:]


def test_repeated_wrong_arithmetic_excludes_a_needed_gpu() -> None:
    shell = serving(replace(CHECKING, slots=4), GPUS[:4])
    for action in ("restart", "exclude"):
        checked(audited(shell), 1, audit=WRONG)
        assert repair_of(answer(shell, {1: WRONG})) == action
        shell.settle()
    assert barred(shell) == {B} and shell.controller.status is Status.UNAVAILABLE


@pytest.mark.parametrize(("policy", "wrong"), [(SINGLE, [0]), (TIGHT, [1]), (CHECKING, [2, 3])])
def test_rank_that_leaves_its_own_earlier_result_is_restarted_without_a_majority(policy, wrong: list[int]) -> None:
    shell = audited(serving(policy))
    shell.send(p.CheckRequested(1))
    assert killed(answer(shell, dict.fromkeys(wrong, WRONG))) == wrong


def test_restarted_rank_that_still_computes_wrongly_never_joins() -> None:
    shell = audited(serving(replace(TIGHT, restore=True), GPUS[:2]))
    checked(shell, 1, audit=WRONG)
    answer(shell, {1: WRONG})
    respond(shell).send(p.Tick(), after=1.0)
    actions = shell.send(p.RankReady(*shell.identity(1), 1, (), audits=(WRONG,)))
    assert killed(actions) == [1] and barred(shell) == {B}
    assert events("corruption_detected", actions)[0]["cache_generation"] == 1, "it has computed no step"


def test_two_ranks_that_never_agreed_become_suspect() -> None:
    shell = serving(TIGHT)
    checked(shell, 0)
    checked(shell, 1, audit=WRONG)
    actions = answer(shell, {1: WRONG})
    assert [event["ranks"] for event in events("audit_inconclusive", actions)] == [[0, 1]] and not killed(actions)
    assert not checked(shell, 1, audit=WRONG) and shell.controller.next_deadline() is None
    shell.command(p.RankOperation.RELEASE, 1)
    assert shell.state(1) is RankState.ACTIVE


def test_third_rank_settles_the_vote() -> None:
    checked(shell := serving(TIGHT), 0)
    checked(shell, 1, audit=WRONG)
    answer(shell, {1: WRONG})
    shell.scale(3)
    shell.ready(2)
    shell.send(p.Tick(), after=1.0)
    assert killed(answer(respond(shell))) == [1]


def test_results_that_change_on_all_ranks_blame_none() -> None:
    shell = audited(serving(TIGHT))
    checked(shell, 1, audit=WRONG)
    assert not answer(shell, {0: WRONG, 1: WRONG}) and not checked(shell, 0, audit=WRONG)


@pytest.mark.parametrize(
    ("ranks", "blamed"),
    [
        ({"a": [RIGHT], "b": [(5.9, -3.9)], "c": [RIGHT]}, {}),  # within the tolerance
        ({"a": [RIGHT], "b": [RIGHT], "c": [RIGHT, (5.0, 1e30)]}, {2: 1}),  # one shard
        ({"a": [RIGHT], "b": [RIGHT], "c": [RIGHT[:1]]}, {}),  # no expert in its audit
        ({"a": [RIGHT], "b": [RIGHT[:1]], "c": [WRONG]}, {}),  # only one rank contradicts it
        ({"a": [RIGHT], "aa": [RIGHT], "b": [WRONG]}, {}),  # two witnesses on one GPU
        ({"a": [RIGHT], "b": [RIGHT], "c": [WRONG], "cc": [WRONG], "ccc": [WRONG]}, {2: 0, 3: 0, 4: 0}),
        ({"a": [(0.0,)], "b": [(0.9,)], "c": [(1.8,)]}, {}),  # the second one agrees with both
        ({"a": [RIGHT], "b": [RIGHT], "c": [WRONG], "d": [(9.0, 9.0)]}, {}),  # half is no majority
    ],
)
def test_vote(ranks: dict[str, list[tuple[float, ...]]], blamed: dict[int, int]) -> None:
    """A name's first letter is the rank's GPU."""
    voters = [Voter(rank, (name[0],), tuple(enumerate(ranks[name]))) for rank, name in enumerate(ranks)]
    assert vote(voters).blamed == blamed
