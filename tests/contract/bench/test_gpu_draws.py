"""The emulation of model runner V2's sampling and of TF32 rounding in bench.gpu.draws."""

from __future__ import annotations

import math
import struct

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from bench.gpu.draws import gumbel_noise, murmur3, round_to_tf32, sample_token, tf32_attention
from elastic_daemon.cli.drill.sampling import Sampling, seeded_sampling


@pytest.mark.parametrize(("text", "hashed"), [(b"", 0), (b"test", 0xBA6BD213)])
def test_murmur3_matches_published_values(text: bytes, hashed: int) -> None:
    assert murmur3(struct.unpack(f"<{len(text) // 4}I", text)) == hashed


def test_noise_depends_on_seed_position_and_token() -> None:
    inputs = [(seed, position, token) for seed in (1000, 1001) for position in range(50) for token in range(50)]
    noise = [gumbel_noise(*args) for args in inputs]
    assert len(set(noise)) == len(noise)
    assert sum(noise) / len(noise) == pytest.approx(0.5772, abs=0.05)  # the mean of a standard Gumbel distribution


def with_top_p(top_p: float) -> Sampling:
    return seeded_sampling(0, temperature=1.0, top_p=top_p)


def test_only_tokens_within_top_p_are_sampled() -> None:
    logits = torch.tensor([0.5, 0.3, 0.2]).log()
    assert {sample_token(logits, with_top_p(0.5), position).token for position in range(200)} == {0}
    assert {sample_token(logits, with_top_p(0.51), position).token for position in range(200)} == {0, 1}
    assert {sample_token(logits, with_top_p(1.0), position).token for position in range(200)} == {0, 1, 2}


def test_distance_is_infinite_without_a_runner_up() -> None:
    assert sample_token(torch.tensor([0.9, 0.1]).log(), with_top_p(0.5), 0).distance == math.inf


@given(st.integers(0, 1000))
def test_distance_is_the_logit_change_that_flips_the_token(position: int) -> None:
    logits = torch.tensor([0.4, 0.3, 0.2, 0.1], dtype=torch.float64).log()
    sample = sample_token(logits, with_top_p(1.0), position)
    for change, token in ((sample.distance * 0.99, sample.token), (sample.distance * 1.01, sample.other)):
        raised = logits.clone()
        raised[sample.other] += change
        assert sample_token(raised, with_top_p(1.0), position).token == token


@given(st.floats(-1e6, 1e6, width=32))
def test_rounding_leaves_eleven_significant_bits(value: float) -> None:
    rounded = float(round_to_tf32(torch.tensor([value]))[0])
    assert abs(rounded - value) <= abs(value) * 2**-11 + 1e-37
    assert float(round_to_tf32(torch.tensor([rounded]))[0]) == rounded


def test_attention_matches_torch_except_for_rounding() -> None:
    class Module:
        num_key_value_groups = 2

    torch.manual_seed(0)
    query, key, value = torch.randn(1, 4, 3, 32), torch.randn(1, 2, 7, 32), torch.randn(1, 2, 7, 32)
    actual, _ = tf32_attention(Module, query, key, value, None, 32**-0.5)
    mask = torch.ones(3, 7).tril(4).bool()
    expected = torch.nn.functional.scaled_dot_product_attention(query, key, value, attn_mask=mask, enable_gqa=True)
    assert torch.allclose(actual.transpose(1, 2), expected, atol=1e-2)
    assert not torch.equal(actual.transpose(1, 2), expected)
