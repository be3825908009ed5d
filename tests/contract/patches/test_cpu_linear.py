"""Linear layers on CPU accept a transposed input, which vLLM's own reject."""

import pytest
import torch
from vllm.model_executor.layers import utils
from vllm.model_executor.layers.utils import cpu_unquantized_gemm, dispatch_cpu_unquantized_gemm

from elastic_daemon import patches
from elastic_daemon.patches import cpu
from elastic_daemon.patches.batch_invariance import BLOCK_ROWS, blocked_gemm

pytestmark = pytest.mark.contract


def layer_and_tile(dtype):
    torch.manual_seed(0)
    layer = torch.nn.Linear(96, 64, dtype=dtype).requires_grad_(False)
    tile = torch.randn(1, 96, BLOCK_ROWS).to(dtype).mT
    expected = layer(tile)
    dispatch_cpu_unquantized_gemm(layer, remove_weight=False)
    return layer, tile, expected


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
@pytest.mark.parametrize("invariant", [False, True])
def test_a_transposed_batch_of_one_is_multiplied(invariant, dtype, undo_patches):
    layer, tile, expected = layer_and_tile(dtype)
    cpu.install()
    if invariant:
        patches.wrap("invariance.cpu_gemm", utils, cpu_unquantized_gemm=blocked_gemm)
    product = utils.cpu_unquantized_gemm(layer, tile, layer.weight, layer.bias)
    torch.testing.assert_close(product, expected, atol=0.02, rtol=0.02)


def test_vllm_still_needs_the_replacement():
    layer, tile, _ = layer_and_tile(torch.float32)
    with pytest.raises(RuntimeError, match="stride"):
        cpu_unquantized_gemm(layer, tile, layer.weight, layer.bias)
