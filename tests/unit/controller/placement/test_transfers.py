"""The choice of senders for expert transfers, and which layers can move concurrently."""

from collections import Counter

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.controller.placement import EMPTY, PlacementError
from elastic_daemon.controller.placement.transfers import Transfer, plan_transfers, take_concurrent_layers


@given(ranks=st.integers(1, 6), slots=st.integers(1, 8), experts=st.integers(1, 20), seed=st.integers(0, 999))
def test_each_slot_gets_its_expert_without_unnecessary_transfers(ranks, slots, experts, seed):
    rng = np.random.default_rng(seed)
    old = rng.integers(EMPTY, experts, (ranks, slots))
    new = rng.choice([EMPTY, *old.flat], (ranks, slots))
    transfers = plan_transfers(old.ravel(), new.ravel(), rng.integers(0, 3, ranks).tolist())
    held = old.copy()
    for transfer in transfers:
        held[transfer.receiver, list(transfer.slots)] = old[transfer.sender, transfer.slot]
    assert (held == new)[new != EMPTY].all()
    assert sum(len(transfer.slots) for transfer in transfers) == ((old != new) & (new != EMPTY)).sum()
    lacking = sum(len({*wanted} - {*had, EMPTY}) for had, wanted in zip(old, new, strict=True))
    assert sum(transfer.sender != transfer.receiver for transfer in transfers) == lacking


def test_holders_share_the_sending():
    """Ranks 1 and 2 have experts 0 to 2, and only rank 1 has expert 3."""
    old = np.array([[9, 9, 9, 9], [0, 1, 2, 3], [0, 1, 2, 9]])
    new = np.array([[0, 1, 2, 3], *old[1:]])
    assert Counter(transfer.sender for transfer in plan_transfers(old.ravel(), new.ravel(), [0] * 3)) == {1: 2, 2: 2}


def test_only_experts_that_a_node_lacks_come_from_another():
    old = np.array([[9, 9, 9], [0, 1, 2], [0, 1, 9]])
    new = np.array([[0, 1, 2], *old[1:]])
    assert {transfer.slots: transfer.sender for transfer in plan_transfers(old.ravel(), new.ravel(), [7, 3, 7])} == {
        (0,): 2,
        (1,): 2,
        (2,): 1,
    }


def test_expert_without_a_holder_is_an_error():
    with pytest.raises(PlacementError, match=r"expert 5.* rank 1"):
        plan_transfers(np.array([0, 1]), np.array([0, 5]), [0, 0])


@pytest.mark.parametrize(
    ("layers", "together"),
    [
        pytest.param([[(0, 1)], [(1, 0)], [(0, 1)]], 2, id="both ways of a link"),
        pytest.param([[(0, 1)], [(1, 2)], [(2, 0)]], 3, id="a ring"),
        pytest.param([[(0, 1)], [(0, 2)], [(2, 3)]], 1, id="a sender twice"),
        pytest.param([[(0, 1)], [(2, 3), (2, 1)]], 1, id="a receiver twice"),
        pytest.param([[(0, 1)], [(1, 1)]], 1, id="a local copy counts as receiving"),
        pytest.param([[(0, 1), (0, 2), (1, 2)], []], 2, id="nothing to send"),
    ],
)
def test_layers_move_together_while_no_rank_sends_or_receives_in_two(layers, together):
    planned = [[Transfer(sender, 0, receiver, (0,)) for sender, receiver in layer] for layer in layers]
    assert list(take_concurrent_layers(planned)) == planned[:together]
