"""Reads the weights of a linear layer on CPU, which vLLM keeps only inside a oneDNN handler.

Neither library exports that memory, so the layer multiplies rows of the identity matrix. Each output is then one weight
plus zeros: nothing is rounded, and neither the number of threads nor the order of the sum can change it.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import torch
from vllm.model_executor.layers.utils import dispatch_cpu_unquantized_gemm

INT8_INPUT: Final = 64.0
"""Takes the place of 1 in a layer that quantizes its input, because a large static scale would round 1 to zero."""


@dataclass(frozen=True)
class PackedMatrix:
    """The weights of one layer, [rows, columns], with one row for each of its inputs."""

    multiply: Callable[[torch.Tensor], torch.Tensor]
    rows: int
    columns: int
    dtype: torch.dtype  # of the layer's inputs and outputs
    unit: float = 1.0

    def read(self, start: int, count: int) -> torch.Tensor:
        """Return `count` rows, scaled if they are quantized. Call this from the thread that runs the model."""
        identity = torch.zeros(count, self.rows, dtype=self.dtype, device="cpu")
        identity.diagonal(start).fill_(self.unit)
        return self.multiply(identity).add_(0.0)  # turns -0 into 0


def finish_packing(module: torch.nn.Module) -> None:
    """Pack an embedding now. vLLM 0.36 waits for its first use as the LM head, which may follow the warm-up."""
    if "cpu_linear" in vars(module) and module.cpu_linear is None:
        dispatch_cpu_unquantized_gemm(module, remove_weight=False)


def iter_cpu_linear_state(module: torch.nn.Module) -> Iterator[Any]:
    """Yield what an unquantized layer multiplies with in place of its parameter, which is empty or unused."""
    for cell in getattr(vars(module).get("cpu_linear"), "__closure__", None) or ():
        yield cell.cell_contents


def find_packed_matrix(module: torch.nn.Module) -> PackedMatrix | None:
    """Return the module's weights if a oneDNN handler has them."""
    for handler in iter_cpu_linear_state(module):
        if hasattr(handler, "handler_tensor"):  # the module of its class depends on vLLM's version
            return PackedMatrix(
                lambda x: module.cpu_linear(x, module.weight, None), handler.k, handler.n, module.weight.dtype
            )
    for method in (vars(module).get("quant_method"), vars(module).get("scheme")):
        for kernel in getattr(method, "__dict__", {}).values():
            if (int8 := getattr(kernel, "dnnl_handler", None)) is not None:
                return PackedMatrix(
                    partial(kernel.apply_weights, module), int8.k, int8.n, module.params_dtype, INT8_INPUT
                )
    return None
