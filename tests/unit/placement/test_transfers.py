"""Who hands which expert to whom."""

from collections import Counter

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.placement import EMPTY, PlacementError
from elastic_daemon.placement.transfers import Transfer, plan_transfers, take_concurrent_layers


@given(ranks=st.integers(1, 6), slots=st.integers(1, 8), experts=st.integers(1, 20), seed=st.integers(0, 999))
def test_each_slot_gets_its_expert_and_nothing_travels_in_vain(ranks, slots, experts, seed):
    rng = np.random.default_rng(seed)
    old = rng.integers(EMPTY, experts, (ranks, slots))
    new = rng.choice([EMPTY, *old.flat], (ranks, slots))
    found = plan_transfers(old.ravel(), new.ravel(), rng.integers(0, 3, ranks).tolist())
    held = old.copy()
    for one in found:
        held[one.receiver, list(one.slots)] = old[one.sender, one.slot]
    assert (held == new)[new != EMPTY].all()
    assert sum(len(one.slots) for one in found) == ((old != new) & (new != EMPTY)).sum()
    lacking = sum(len({*wanted} - {*had, EMPTY}) for had, wanted in zip(old, new, strict=True))
    assert sum(one.sender != one.receiver for one in found) == lacking


def test_holders_share_the_sending():
    """Ranks 1 and 2 have the experts 0 to 2, and rank 1 alone has 3."""
    old = np.array([[9, 9, 9, 9], [0, 1, 2, 3], [0, 1, 2, 9]])
    new = np.array([[0, 1, 2, 3], *old[1:]])
    assert Counter(one.sender for one in plan_transfers(old.ravel(), new.ravel(), [0] * 3)) == {1: 2, 2: 2}


def test_only_what_a_host_lacks_comes_from_another():
    old = np.array([[9, 9, 9], [0, 1, 2], [0, 1, 9]])
    new = np.array([[0, 1, 2], *old[1:]])
    assert {one.slots: one.sender for one in plan_transfers(old.ravel(), new.ravel(), [7, 3, 7])} == {
        (0,): 2,
        (1,): 2,
        (2,): 1,
    }


def test_an_expert_that_nobody_holds_is_an_error():
    with pytest.raises(PlacementError, match="no rank holds expert 5, which rank 1 is to get"):
        plan_transfers(np.array([0, 1]), np.array([0, 5]), [0, 0])


@pytest.mark.parametrize(
    ("layers", "together"),
    [
        pytest.param([[(0, 1)], [(1, 0)], [(0, 1)]], 2, id="both ways of a link"),
        pytest.param([[(0, 1)], [(1, 2)], [(2, 0)]], 3, id="a ring"),
        pytest.param([[(0, 1)], [(0, 2)], [(2, 3)]], 1, id="a sender twice"),
        pytest.param([[(0, 1)], [(2, 3), (2, 1)]], 1, id="a receiver twice"),
        pytest.param([[(0, 1)], [(1, 1)]], 1, id="its own experts take spare memory too"),
        pytest.param([[(0, 1), (0, 2), (1, 2)], []], 2, id="nothing to send"),
    ],
)
def test_layers_move_together_while_no_rank_sends_or_receives_in_two(layers, together):
    planned = [[Transfer(sender, 0, receiver, (0,)) for sender, receiver in layer] for layer in layers]
    assert list(take_concurrent_layers(planned)) == planned[:together]
