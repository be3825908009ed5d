"""Linear layers on CPU take an input that is transposed, which vLLM's own do not."""

import pytest
import torch
from vllm.model_executor.layers.utils import cpu_unquantized_gemm, dispatch_cpu_unquantized_gemm

from elastic_daemon.rank.cpu_invariance import ROWS, multiply_in_blocks
from elastic_daemon.rank.cpu_linear import multiply

pytestmark = pytest.mark.contract


def layer_and_tile(dtype):
    torch.manual_seed(0)
    layer = torch.nn.Linear(96, 64, dtype=dtype).requires_grad_(False)
    tile = torch.randn(1, 96, ROWS).to(dtype).mT
    expected = layer(tile)
    dispatch_cpu_unquantized_gemm(layer, remove_weight=False)
    return layer, tile, expected


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
@pytest.mark.parametrize("ours", [multiply, multiply_in_blocks])
def test_a_transposed_batch_of_one_is_multiplied(ours, dtype):
    layer, tile, expected = layer_and_tile(dtype)
    torch.testing.assert_close(ours(layer, tile, layer.weight, layer.bias), expected, atol=0.02, rtol=0.02)


def test_vllm_still_needs_the_replacement():
    layer, tile, _ = layer_and_tile(torch.float32)
    with pytest.raises(RuntimeError, match="stride"):
        cpu_unquantized_gemm(layer, tile, layer.weight, layer.bias)
