"""Rotary embeddings on CPU turn every head by the position of its token, however a model lays out its queries."""

from __future__ import annotations

import pytest
import torch
from vllm.config import CompilationConfig, VllmConfig, set_current_vllm_config
from vllm.model_executor.layers.rotary_embedding.base import RotaryEmbedding
from vllm.platforms import current_platform

from elastic_daemon.patches import cpu

pytestmark = pytest.mark.contract

SIZE = 64
TOKENS = 7


@pytest.fixture
def embedding(undo_patches: None) -> RotaryEmbedding:
    """Of a model that is not compiled, as those of ranks on CPU."""
    current_platform.import_kernels()
    cpu.install()
    with set_current_vllm_config(VllmConfig(compilation_config=CompilationConfig(mode=0, custom_ops=["all"]))):
        return RotaryEmbedding(SIZE, SIZE, 128, 10000.0, is_neox_style=False, dtype=torch.float32)


@pytest.mark.parametrize("heads", [1, 2, 4])
@pytest.mark.parametrize("flat", [True, False])
def test_each_head_is_turned_by_the_position_of_its_token(embedding: RotaryEmbedding, heads: int, flat: bool) -> None:
    positions = torch.arange(3, 3 + TOKENS)
    whole = torch.randn(TOKENS, heads, SIZE + 32)
    query, key = whole[..., 32:], torch.randn(TOKENS, 1, SIZE)
    angles = positions[:, None] * 10000.0 ** (-torch.arange(0, SIZE, 2) / SIZE)
    turns = torch.polar(torch.ones_like(angles), angles)[:, None]

    def turned(tensor: torch.Tensor) -> torch.Tensor:
        pairs = torch.view_as_complex(tensor.reshape(TOKENS, -1, SIZE // 2, 2).contiguous())
        return torch.view_as_real(pairs * turns).flatten(-2)

    expected = turned(query), turned(key)
    asked = [tensor.flatten(1).clone() if flat else tensor for tensor in (query, key)]
    found = embedding(positions, *asked)
    for got, want in zip(found, expected, strict=True):
        torch.testing.assert_close(got.reshape(want.shape), want, atol=1e-5, rtol=1e-5)
