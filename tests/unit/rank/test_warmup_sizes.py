"""The group sizes and token counts that a rank warms up."""

import bisect
import itertools
from collections.abc import Iterable

from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.rank.warmup_sizes import (
    KERNEL_TOKEN_BUCKETS,
    MAX_WARMUP_RANK_LOSSES,
    TRITON_ALIGNMENT,
    get_group_token_counts,
    get_local_token_counts,
    get_warmup_group_sizes,
)


@given(group_size=st.integers(1, 72), min_size=st.integers(1, 72))
def test_group_sizes_cover_two_losses_while_experts_fit(group_size: int, min_size: int) -> None:
    sizes = get_warmup_group_sizes(group_size, min(min_size, group_size))
    assert sizes[0] == group_size
    assert list(sizes) == sorted(sizes, reverse=True)
    assert min(sizes) == max(group_size - MAX_WARMUP_RANK_LOSSES, min(min_size, group_size), 1)


@given(max_tokens=st.integers(1, 16384))
def test_local_counts_cover_every_kernel_variant(max_tokens):
    def kernels(steps):
        return {(bisect.bisect_left(KERNEL_TOKEN_BUCKETS, count), count % TRITON_ALIGNMENT == 0) for count in steps}

    assert max(get_local_token_counts(max_tokens)) == max_tokens
    assert kernels(get_local_token_counts(max_tokens)) == kernels(range(1, max_tokens + 1))


GROUPS = {"group_size": st.integers(1, 72), "slots": st.integers(1, 40), "top_k": st.integers(1, 8)}


@given(max_tokens=st.integers(1, 8192), **GROUPS)
def test_group_counts_cover_both_sides_of_each_bucket(group_size: int, slots: int, top_k: int, max_tokens: int) -> None:
    steps = get_group_token_counts(group_size, max_tokens, group_size * slots, top_k)
    assert steps == tuple(sorted(set(steps)))
    possible = range(group_size, group_size * max_tokens + 1)
    assert set(steps) <= set(possible)
    assert {size for total in KERNEL_TOKEN_BUCKETS for size in (total, total + 1) if size in possible} <= set(steps)


@given(**GROUPS)
def test_group_counts_cover_each_alignment_in_each_bucket(group_size: int, slots: int, top_k: int) -> None:
    experts = group_size * slots
    steps = get_group_token_counts(group_size, KERNEL_TOKEN_BUCKETS[-1], experts, top_k)

    def alignments(steps: Iterable[int]) -> set[tuple[bool, ...]]:
        rows = [count * top_k for count in steps]
        return {
            (count % TRITON_ALIGNMENT == 0, count < experts or (count - experts) % TRITON_ALIGNMENT == 0)
            for count in rows
        }

    for last, total in itertools.pairwise(
        (group_size - 1, *(total for total in KERNEL_TOKEN_BUCKETS if total >= group_size))
    ):
        assert alignments(count for count in steps if last < count <= total) == alignments(range(last + 1, total + 1))


@given(**GROUPS)
def test_group_counts_cover_each_alignment_of_graph_sizes(group_size: int, slots: int, top_k: int) -> None:
    """Graph steps are padded to the same size on all ranks, so a warm-up with another total would not cover them."""
    steps = get_group_token_counts(group_size, KERNEL_TOKEN_BUCKETS[-1], group_size * slots, top_k)
    graphs = [group_size * size for size in (1, 2, 4, *range(8, KERNEL_TOKEN_BUCKETS[-1] // group_size + 1, 8))]
    for last, total in itertools.pairwise((0, *KERNEL_TOKEN_BUCKETS)):
        between = {count * top_k % TRITON_ALIGNMENT == 0 for count in graphs if last < count <= total}
        assert {
            count * top_k % TRITON_ALIGNMENT == 0 for count in graphs if last < count <= total and count in steps
        } == between


def test_three_ranks_need_counts_that_four_do_not() -> None:
    """With 24 slots, 44 tokens make 88 rows, and 88 + 24 * 31 is a multiple of 16.

    With 32 slots, the padded rows are only a multiple of 16 if the rows are.
    """
    three, four = (set(get_group_token_counts(group_size, 64, group_size * 8, top_k=2)) for group_size in (3, 4))
    assert {12, 20, 28, 44, 60} <= three - four


def test_group_counts_cover_a_last_chunk_with_fewer_rows_than_ranks():
    assert {8192 + 1, 8192 + 2, 8192 + 4} <= set(get_group_token_counts(8, 8192, 8 * 19, top_k=8))
