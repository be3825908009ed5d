"""The choice of which replicas receive an expert's tokens."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.controller.placement import EMPTY, initial
from elastic_daemon.controller.placement.replica_choice import choose_replicas, load_imbalance, reroute


def random_table(experts: int, slots: int, ranks: int, seed: int, layers: int = 3) -> np.ndarray:
    """Return a table with one copy of each expert, and random experts or `EMPTY` in the other slots."""
    rng = np.random.default_rng(seed)
    spare = slots * ranks - experts
    rows = [np.concatenate([np.arange(experts), rng.integers(EMPTY, experts, spare)]) for _ in range(layers)]
    return np.stack([rng.permutation(row) for row in rows])


@given(
    experts=st.integers(1, 20),
    spare=st.integers(0, 3),
    ranks=st.integers(1, 5),
    seed=st.integers(0, 99),
    even=st.booleans(),
)
def test_tokens_go_to_a_copy_of_their_expert(experts: int, spare: int, ranks: int, seed: int, even: bool) -> None:
    slots = -(-experts // ranks) + spare
    table = random_table(experts, slots, ranks, seed)
    load = np.random.default_rng(seed).integers(0, 1 if even else 1000, (len(table), experts))
    slots, count = choose_replicas(table, ranks, load)
    copies = (table[:, :, None] == np.arange(experts)).sum(axis=1)
    for layer, expert in np.ndindex(count.shape):
        used = slots[layer, expert, : count[layer, expert]]
        assert len(set(used)) in (1, copies[layer, expert])
        assert (table[layer, used] == expert).all()
        assert (slots[layer, expert, count[layer, expert] :] == -1).all()


@pytest.mark.parametrize(("ranks", "experts"), [(2, 128), (4, 64), (8, 256)])
def test_fully_replicated_ranks_serve_equally_many_experts(ranks: int, experts: int) -> None:
    slots, count = choose_replicas(
        np.tile(np.arange(experts), (4, ranks)), ranks, np.ones((4, experts), dtype=np.int64)
    )
    assert (count == 1).all()
    for layer in slots[:, :, 0]:
        assert (np.bincount(layer // experts, minlength=ranks) == experts // ranks).all()


def test_ranks_get_equal_load() -> None:
    load = np.array([[25, 25, 20, 20, 20, 20, 15, 15]])
    slots, count = choose_replicas(np.tile(np.arange(8), (1, 2)), 2, load)
    assert (count == 1).all()
    assert sorted(load[0][slots[0, :, 0] // 8 == rank].sum() for rank in range(2)) == [80, 80]


def test_hot_expert_uses_all_replicas() -> None:
    load = np.array([[1000, 10, 10, 10]])
    slots, count = choose_replicas(np.tile(np.arange(4), (1, 2)), 2, load)
    assert count.tolist() == [[2, 1, 1, 1]]
    assert slots[0, 0].tolist() == [0, 4]


def test_missing_expert_has_no_slot() -> None:
    slots, count = choose_replicas(np.array([[0, 2, EMPTY, 2]]), 2, np.ones((1, 3), dtype=np.int64))
    assert slots.tolist() == [[[0], [-1], [3]]]
    assert count.tolist() == [[1, 0, 1]]


@pytest.mark.parametrize(("ranks", "experts"), [(4, 8), (8, 16), (72, 128)])
def test_average_experts_use_one_replica_on_small_ranks(ranks, experts):
    load = np.random.default_rng(0).integers(850, 1150, (3, experts))
    table = initial(experts, 3, range(ranks), 4).physical_to_logical()
    assert (choose_replicas(table, ranks, load)[1] == 1).all()


def test_expert_with_half_a_ranks_load_is_split():
    load = np.array([[60, *[10] * 15]])
    assert choose_replicas(np.tile(np.arange(16), (1, 2)), 2, load)[1].tolist() == [[2, *[1] * 15]]


@given(experts=st.integers(1, 20), spare=st.integers(0, 9), ranks=st.integers(1, 5), seed=st.integers(0, 99))
def test_routes_stay_valid_and_only_improve(experts, spare, ranks, seed):
    slots = -(-experts // ranks) + spare
    table = random_table(experts, slots, ranks, seed)
    earlier, load = np.random.default_rng(seed).integers(0, 10, (2, len(table), experts)) ** 3
    used, shape = choose_replicas(table, ranks, earlier), (len(table), ranks, slots)
    routes, excesses = reroute(used, table, ranks, load)
    for layer, expert in np.ndindex(load.shape):
        chosen = routes.slots[layer, expert]
        assert (chosen >= 0).sum() == routes.counts[layer, expert] > 0
        assert (table[layer, chosen[: routes.counts[layer, expert]]] == expert).all()
    old, new, kept = (
        load_imbalance(candidate.slot_loads(load, shape).sum(axis=2))
        for candidate in (used, choose_replicas(table, ranks, load), routes)
    )
    assert excesses.tolist() == kept.tolist() == pytest.approx(np.minimum(old, new).tolist())
