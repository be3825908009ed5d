"""Cleanup of the model state and KV blocks that an aborted step leaves behind."""

from collections.abc import Callable, Iterable
from typing import Any

import torch
from vllm.utils.gpu_sync_debug import gpu_sync_allowed


def _zero_tensors(tensors: Iterable[torch.Tensor]) -> Any:
    """Zero whole tensors in place: layers add them to every token, and CUDA graphs have captured their addresses."""
    for tensor in tensors:
        tensor.zero_()
    return tensors


STEP_STATE_RESETS: dict[str, Callable[[Any], Any]] = {
    "Qwen3VLForConditionalGeneration.deepstack_input_embeds": _zero_tensors,
    "Qwen3VLForConditionalGeneration.deepstack_input_embeds_num_tokens": lambda _: 0,
    "SharedExperts._output": lambda outputs: [None] * len(outputs),
}
"""For "Class.attribute", including subclasses: a function from the value that a step left to the initial value.
tests/contract/rank/worker/test_step_state.py fails when a vLLM model adds such state."""


class ModelStepState:
    """The state that a model passes from one part of a step to a later part, and that would leak into the next step.

    Image features wait in buffers for the first layers, and the output of shared experts waits for the routed ones. The
    attributes are located once, because a large model has tens of thousands of modules.
    """

    def __init__(self, modules: Iterable[object]) -> None:
        self._resets: list[tuple[object, str, Callable[[Any], Any]]] = []
        for module in {id(module): module for module in modules}.values():
            bases = {base.__name__ for base in type(module).__mro__}
            for name, reset in STEP_STATE_RESETS.items():
                owner, _, attribute = name.partition(".")
                if owner in bases and attribute in vars(module):
                    self._resets.append((module, attribute, reset))

    @torch.inference_mode()  # tensors that a step created can only be modified in inference mode
    def reset(self) -> None:
        for module, attribute, reset in self._resets:
            setattr(module, attribute, reset(getattr(module, attribute)))


FP8_CACHE_DTYPES = {"fp8": torch.float8_e4m3fn, "fp8_e4m3": torch.float8_e4m3fn, "fp8_e5m2": torch.float8_e5m2}
"""Element types by vLLM's cache dtype. Other quantized formats mix in scales, and are not sanitized."""

SANITIZE_BATCH_BLOCKS = 256  # bounds the temporary copy


class KVBlockSanitizer:
    """Zeroes the non-finite values in KV blocks. Stands in for `KVBlockZeroer`, which only hybrid models have.

    An aborted collective can return anything, and the kernels after it still run, so an aborted step may write NaN keys
    and values. Several attention kernels mask those by multiplying by zero, so the NaN stays and ruins the request
    (flash-attention issues 1745 and 2374). Finite values stay, because a request may continue with these blocks.
    """

    def __init__(self, layers: Iterable[object], num_blocks: int) -> None:
        self._caches = []
        for layer in layers:
            cache, name = getattr(layer, "kv_cache", None), getattr(layer, "kv_cache_dtype", None)
            if name is None or not isinstance(cache, torch.Tensor) or not len(cache) or len(cache) % num_blocks:
                continue  # only attention layers declare a cache dtype; others may store infinity on purpose
            dtype = cache.dtype if cache.dtype.is_floating_point else FP8_CACHE_DTYPES.get(name)
            if dtype is not None:
                raw = cache.view(torch.uint8) if dtype.itemsize == 1 else cache  # masked_fill_ does not support fp8
                self._caches.append((raw.unflatten(0, (num_blocks, -1)), dtype))

    @torch.inference_mode()
    def zero_block_ids(self, block_ids: list[int]) -> None:
        """Sanitize blocks. vLLM's model runners call this before a step with its `new_block_ids_to_zero`."""
        for cache, dtype in self._caches:
            with gpu_sync_allowed():  # otherwise VLLM_GPU_SYNC_CHECK would crash all survivors of a loss
                ids = torch.tensor(block_ids, device=cache.device)
            for batch in ids.split(SANITIZE_BATCH_BLOCKS):
                blocks = cache[batch]
                cache[batch] = blocks.masked_fill_(~blocks.view(dtype).float().isfinite(), 0)

    def warmup(self, _: int) -> None:
        self.zero_block_ids([0])  # the null block, which no request owns
