"""Linear layers on CPU, for inputs that are transposed.

vLLM's kernels want the numbers of a row side by side, and raise otherwise. A model mostly gets that from a `reshape`
that has to copy, but not for a batch of one: Llama 4 with a picture of one tile, which would end each rank that takes
the request. `cpu_unquantized_gemm` is replaced; `tests/contract` fails when vLLM changes it.
"""

from __future__ import annotations

import torch
from vllm.model_executor.layers import utils

_stock_multiply = utils.cpu_unquantized_gemm


def multiply(
    layer: torch.nn.Module, x: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None
) -> torch.Tensor:
    product: torch.Tensor = _stock_multiply(layer, x if x.stride(-1) == 1 else x.contiguous(), weight, bias)
    return product


def multiply_any_layout() -> None:
    """Install the replacement in this process, before a model is made."""
    utils.cpu_unquantized_gemm = multiply
