"""The prefix index: how much of a shared prefix it finds, what separates prefixes, and what it evicts."""

import random
from array import array

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.frontend.requests.prefix_index import (
    EXACT_TOKENS,
    MAX_KEYS,
    MIN_STEP,
    PrefixIndex,
    PrefixKeys,
    match_prefix,
)


def text(seed, length):
    return list(random.Random(seed).randbytes(length))


def index_of(*prefixes, max_tokens=None):
    index = PrefixIndex()
    for prefix in prefixes:
        index.add(prefix, max_tokens)
    return index


def cached(index, prefix):
    return match_prefix(prefix, {0: index}).tokens


LONG = text(0, 150_000)


@given(st.integers(0, 140_000), st.integers(0, 3000), st.integers(0, 3000))
def test_next_turn_matches_prompt_and_output(prompt, output, more):
    turn = PrefixKeys(LONG[:prompt])
    turn.output = array("i", LONG[prompt : prompt + output])
    found = cached(index_of(turn), PrefixKeys(LONG[: prompt + output + more]))
    assert found == (prompt + output) // MIN_STEP * MIN_STEP


@given(st.integers(0, 20_000))
def test_next_turn_may_omit_the_output(prompt):
    turn = PrefixKeys(LONG[:prompt])
    turn.output = [300] * 5000
    found = cached(index_of(turn), PrefixKeys(LONG[:prompt] + [301] * 100))
    assert found >= prompt // MIN_STEP * MIN_STEP


@given(st.integers(0, 100_000), st.integers(1, 50_000))
def test_most_of_a_shared_prefix_is_found(shared, rest):
    found = cached(index_of(PrefixKeys(LONG[: shared + rest])), PrefixKeys(LONG[:shared] + [300] * rest))
    assert min(0.8 * shared, shared - 64) <= found <= 1.04 * shared


@given(st.integers(0, EXACT_TOKENS - 1))
def test_one_early_token_separates_prompts(position):
    changed = LONG[:10_000]
    changed[position] = 300
    assert cached(index_of(PrefixKeys(LONG[:10_000])), PrefixKeys(changed)) <= position


def test_cost_grows_with_the_logarithm_of_the_length():
    class Counting(list):
        reads = 0

        def __getitem__(self, where):
            self.reads += len(items := super().__getitem__(where))
            return items

    prefix = PrefixKeys(prompt := Counting([7] * 1_000_000))
    index = index_of(prefix)
    assert cached(index, prefix) == len(prompt)
    assert len(index.keys) < 70 and prompt.reads < 2 * EXACT_TOKENS


@given(st.lists(st.sampled_from((0, 64, 512, 1024, 4096)), min_size=1, max_size=8))
def test_each_rank_has_its_own_match(lengths):
    indexes = {rank: index_of(PrefixKeys(LONG[:length])) for rank, length in enumerate(lengths)}
    match = match_prefix(PrefixKeys(LONG[:5000]), indexes)
    assert {rank: n for n, ranks in match.ranks_by_tokens.items() for rank in ranks} == dict(enumerate(lengths))


def test_tails_separate_ranks_with_the_same_checkpoints():
    indexes = {rank: index_of(PrefixKeys(LONG[:length])) for rank, length in enumerate((4096, 4400, 4352))}
    assert match_prefix(PrefixKeys(LONG[:5000]), indexes).ranks_by_tokens == {4096: [0], 4400: [1], 4352: [2]}


def test_least_recently_used_is_evicted_from_its_end():
    first, second, third = (PrefixKeys(text(seed, 1024)) for seed in range(3))
    index = index_of(first, second, first, third, max_tokens=2560)
    assert [cached(index, prefix) for prefix in (first, second, third)] == [1024, 512, 1024]


@pytest.mark.parametrize("length", [20, 700])
@pytest.mark.parametrize("max_tokens", [4096, None])
def test_size_is_bounded(length, max_tokens):
    max_keys = max_tokens // MIN_STEP if max_tokens else MAX_KEYS
    prompts = (PrefixKeys([number] * length) for number in range(2 * max_keys // len(range(0, length, 64))))
    index = index_of(*prompts, max_tokens=max_tokens)
    assert 0 < len(index.keys) <= max_keys
    assert index.num_tokens == sum(index.keys.values()) <= (max_tokens or index.num_tokens)
