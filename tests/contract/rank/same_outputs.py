"""Compares the outputs of ranks with stock vLLM's."""

import pytest

from tests.contract.rank.tensor_parallel.tp_ranks import Outputs


def assert_same(output: Outputs, expected: Outputs, within: float = 1e-4) -> None:
    for tokens, expected_tokens in zip(output, expected, strict=True):
        assert [token for token, _ in tokens] == [token for token, _ in expected_tokens]
        assert [logprob for _, logprob in tokens] == pytest.approx(
            [logprob for _, logprob in expected_tokens], abs=within
        )
