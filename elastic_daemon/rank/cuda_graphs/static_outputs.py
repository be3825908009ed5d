"""What expert layers compute stays where CUDA graphs look for it.

Graphs are split at expert layers, which run eagerly between them: by vLLM's compiler, or by a break in the capture. A
graph reads its inputs at the addresses they had when it was captured: right for what another graph computed, and for
attention, which writes into memory that a graph allocated; but an expert layer returns new memory in each step.
"""

from __future__ import annotations

from typing import Any

import torch
from vllm.compilation.breakable_cudagraph import eager_break_during_capture

from elastic_daemon import patches

NUM_OUTPUT_BUFFERS = 2
"""A layer does not overwrite what the one before it computed: a model may still read it."""


class StaticMoEOutputs:
    """Memory for the outputs of all expert layers of a model, up to the largest step that is ever a graph."""

    def __init__(self, max_tokens: int) -> None:
        """`max_tokens`: tokens."""
        self._max_tokens = max_tokens
        self._buffers: dict[tuple[Any, ...], torch.Tensor] = {}

    def wrap_layer(self, layer_index: int, runner: Any) -> None:
        """Have the `number`-th expert layer leave its outputs here. `runner`: vLLM's of that layer."""
        compute = runner._forward_impl

        def forward(*arguments: Any, **rest: Any) -> Any:
            outputs = compute(*arguments, **rest)
            if isinstance(outputs, tuple):  # of shared experts, and of the routed ones
                return tuple(
                    self._copy_to_buffer((layer_index % NUM_OUTPUT_BUFFERS, which), each)
                    for which, each in enumerate(outputs)
                )
            return self._copy_to_buffer((layer_index % NUM_OUTPUT_BUFFERS, 0), outputs)

        eager = eager_break_during_capture(forward)  # as it is, where the compiler splits
        patches.apply("cuda_graphs.static_moe_outputs", runner, _forward_impl=eager)

    def _copy_to_buffer(self, buffer_id: tuple[int, int], output: torch.Tensor) -> torch.Tensor:
        if output.shape[0] > self._max_tokens or (output.is_cuda and torch.cuda.is_current_stream_capturing()):
            return output  # an eager step, or one that is captured as a whole
        key = (*buffer_id, output.shape[1:], output.dtype)
        if (memory := self._buffers.get(key)) is None:
            memory = self._buffers[key] = output.new_empty((self._max_tokens, *output.shape[1:]))
        return memory[: output.shape[0]].copy_(output)
