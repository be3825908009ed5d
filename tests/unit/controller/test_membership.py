"""Rank states and their transitions, incarnations, epochs."""

import itertools

import pytest

from elastic_daemon.controller.membership import (
    ALIVE_STATES,
    MEMBER_STATES,
    SERVING_STATES,
    TRANSITIONS,
    IllegalTransition,
    Membership,
    RankState,
)

ROUTES: dict[RankState, tuple[RankState, ...]] = {
    RankState.STARTING: (),
    RankState.STANDBY: (RankState.STANDBY,),
    RankState.JOINING: (RankState.STANDBY, RankState.JOINING),
    RankState.ACTIVE: (RankState.STANDBY, RankState.JOINING, RankState.ACTIVE),
    RankState.SUSPECT: (RankState.STANDBY, RankState.JOINING, RankState.ACTIVE, RankState.SUSPECT),
    RankState.DRAINING: (RankState.STANDBY, RankState.JOINING, RankState.ACTIVE, RankState.DRAINING),
    RankState.PARKED: (RankState.STANDBY, RankState.PARKED),
    RankState.EXCLUDED: (RankState.EXCLUDED,),
    RankState.RETIRED: (RankState.RETIRED,),
}


def in_state(state: RankState) -> Membership:
    """Return a table in which rank 0 has reached `state`."""
    ranks = Membership()
    ranks.start(0, now=0.0)
    for step in ROUTES[state]:
        ranks.transition(0, step, now=1.0)
    return ranks


@pytest.mark.parametrize(("old", "new"), list(itertools.product(RankState, RankState)))
def test_only_listed_transitions_are_allowed(old: RankState, new: RankState) -> None:
    ranks = in_state(old)
    if new is RankState.STARTING or new not in TRANSITIONS[old]:
        with pytest.raises(IllegalTransition, match=f"rank 0: {old} -> {new}"):
            ranks.transition(0, new, now=2.0)
        assert ranks[0].state is old
    else:
        record = ranks.transition(0, new, now=2.0, reason="because")
        assert (record.state, record.since, record.reason) == (new, 1.0 if new is old else 2.0, "because")


@pytest.mark.parametrize("state", list(RankState))
def test_only_excluded_or_retired_ranks_can_start(state: RankState) -> None:
    ranks = in_state(state)
    if state in (RankState.EXCLUDED, RankState.RETIRED):
        record = ranks.start(0, now=2.0)
        assert (record.state, record.incarnation, record.starts, record.reason) == (RankState.STARTING, 2, 2, None)
    else:
        with pytest.raises(IllegalTransition):
            ranks.start(0, now=2.0)


def test_every_state_has_incoming_and_outgoing_transitions() -> None:
    assert set(TRANSITIONS) == set(RankState)
    assert set().union(*TRANSITIONS.values()) == set(RankState)
    assert all(TRANSITIONS[state] for state in RankState)
    assert SERVING_STATES < MEMBER_STATES < ALIVE_STATES < set(RankState)


def test_incarnations_increase_and_are_never_reused() -> None:
    ranks = Membership()
    incarnations = [ranks.start(rank, 0.0).incarnation for rank in (0, 1, 2)]
    for rank in (1, 0, 1):
        ranks.transition(rank, RankState.EXCLUDED, 1.0)
        incarnations.append(ranks.start(rank, 2.0).incarnation)
    assert incarnations == sorted(set(incarnations))


def test_only_a_live_incarnation_is_current() -> None:
    ranks = Membership()
    old = ranks.start(0, 0.0)
    assert ranks.current(*old.identity) == old
    assert ranks.current(0, old.incarnation + 1) is None
    assert ranks.current(7, old.incarnation) is None
    ranks.transition(0, RankState.EXCLUDED, 1.0, "gone")
    assert ranks.current(*old.identity) is None
    new = ranks.start(0, 2.0)
    assert ranks.current(*old.identity) is None
    assert ranks.current(*new.identity) == new


def test_records_are_sorted_and_filtered_by_state() -> None:
    ranks = Membership()
    for rank in (2, 0, 1):
        ranks.start(rank, 0.0)
    ranks.transition(1, RankState.STANDBY, 1.0)
    ranks.transition(0, RankState.STANDBY, 1.0)
    ranks.transition(0, RankState.JOINING, 1.0)
    assert [record.rank for record in ranks] == [0, 1, 2]
    assert [record.rank for record in ranks.in_states(RankState.STANDBY, RankState.STARTING)] == [1, 2]
    assert [record.rank for record in ranks.members] == [0]


def test_epochs_increase() -> None:
    ranks = Membership()
    assert [ranks.epoch, ranks.next_epoch(), ranks.next_epoch(), ranks.epoch] == [0, 1, 2, 2]
