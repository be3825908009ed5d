"""Static output buffers for MoE layers that run eagerly between piecewise CUDA graphs.

A graph reads its inputs from the addresses that they had during capture. That works for the outputs of other graphs,
and for attention, which writes into memory that a graph allocated. But a MoE layer returns a new tensor each time.
"""

from typing import Any

import torch
from vllm.compilation.breakable_cudagraph import eager_break_during_capture

from elastic_daemon import patches

NUM_OUTPUT_BUFFERS = 2  # a model may still read the previous layer's output


class StaticMoEOutputs:
    """Buffers for the outputs of all MoE layers, for steps of up to `max_tokens`, the largest graph size."""

    def __init__(self, max_tokens: int) -> None:
        self._max_tokens = max_tokens
        self._buffers: dict[tuple[Any, ...], torch.Tensor] = {}

    def wrap_layer(self, layer_index: int, runner: Any) -> None:
        """Make vLLM's runner of a MoE layer copy its outputs to these buffers."""
        compute, parity = runner._forward_impl, layer_index % NUM_OUTPUT_BUFFERS

        def forward(*args: Any, **kwargs: Any) -> Any:
            outputs = compute(*args, **kwargs)
            if isinstance(outputs, tuple):  # shared and routed experts
                return tuple(self._copy_to_buffer((parity, index), output) for index, output in enumerate(outputs))
            return self._copy_to_buffer((parity, 0), outputs)

        eager = eager_break_during_capture(forward)  # does nothing if the compiler splits the graph
        patches.apply("cuda_graphs.static_moe_outputs", runner, _forward_impl=eager)

    def _copy_to_buffer(self, buffer_id: tuple[int, int], output: torch.Tensor) -> torch.Tensor:
        if output.shape[0] > self._max_tokens or (output.is_cuda and torch.cuda.is_current_stream_capturing()):
            return output  # an eager step, or the capture of a full graph
        key = (*buffer_id, output.shape[1:], output.dtype)
        if (buffer := self._buffers.get(key)) is None:
            buffer = self._buffers[key] = output.new_empty((self._max_tokens, *output.shape[1:]))
        return buffer[: output.shape[0]].copy_(output)
