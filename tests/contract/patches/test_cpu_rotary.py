"""Rotary embeddings on CPU rotate each head by its token's position, for every layout of the queries."""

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
    """An embedding in eager mode, as CPU ranks use it."""
    current_platform.import_kernels()
    cpu.install()
    with set_current_vllm_config(VllmConfig(compilation_config=CompilationConfig(mode=0, custom_ops=["all"]))):
        return RotaryEmbedding(SIZE, SIZE, 128, 10000.0, is_neox_style=False, dtype=torch.float32)


@pytest.mark.parametrize("heads", [1, 2, 4])
@pytest.mark.parametrize("flat", [True, False])
def test_each_head_is_rotated_by_its_tokens_position(embedding: RotaryEmbedding, heads: int, flat: bool) -> None:
    positions = torch.arange(3, 3 + TOKENS)
    whole = torch.randn(TOKENS, heads, SIZE + 32)
    query, key = whole[..., 32:], torch.randn(TOKENS, 1, SIZE)
    angles = positions[:, None] * 10000.0 ** (-torch.arange(0, SIZE, 2) / SIZE)
    turns = torch.polar(torch.ones_like(angles), angles)[:, None]

    def rotated(tensor: torch.Tensor) -> torch.Tensor:
        pairs = torch.view_as_complex(tensor.reshape(TOKENS, -1, SIZE // 2, 2).contiguous())
        return torch.view_as_real(pairs * turns).flatten(-2)

    expected = rotated(query), rotated(key)
    asked = [tensor.flatten(1).clone() if flat else tensor for tensor in (query, key)]
    found = embedding(positions, *asked)
    for got, want in zip(found, expected, strict=True):
        torch.testing.assert_close(got.reshape(want.shape), want, atol=1e-5, rtol=1e-5)
