"""Blocks of the KV cache that a void step has written to, on a GPU.

A collective that is aborted may hand on anything, and the kernels behind it still run. So keys and values of a void
step may be no numbers. Several attention kernels pass over them by a factor of zero: NaN stays NaN there, and the
request says nothing sensible any more (flash-attention, issues 1745 and 2374).

What a model keeps from one part of a step for a later part of the same step.

Features of pictures lie in buffers until the first layers have added them, the output of shared experts waits until
the routed ones are there. A step that is cut in between leaves such things behind, and the next step would take them
for its own. `tests/contract/rank/worker/test_step_state.py` fails when a model of vLLM begins to keep something else.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch
from vllm.utils.gpu_sync_debug import gpu_sync_allowed


def _zero_tensors(tensors: Iterable[torch.Tensor]) -> Any:
    """In place, over the whole length: a layer adds them to whatever tokens come, and CUDA graphs know the address."""
    for tensor in tensors:
        tensor.zero_()
    return tensors


def _clear_outputs(outputs: list[Any]) -> list[None]:
    return [None] * len(outputs)


STEP_STATE_RESETS: dict[str, Callable[[Any], Any]] = {
    "Qwen3VLForConditionalGeneration.deepstack_input_embeds": _zero_tensors,
    "Qwen3VLForConditionalGeneration.deepstack_input_embeds_num_tokens": lambda _: 0,
    "SharedExperts._output": _clear_outputs,
}
"""By class, which may be a base of the model's own, and attribute: from what a step left, to what it found."""


class ModelStepState:
    """What of RESTORED a model has. Found once: a large model has tens of thousands of modules."""

    def __init__(self, modules: Iterable[object]) -> None:
        """`parts`: the modules of the model, and what else its layers are made of."""
        self._resets: list[tuple[object, str, Callable[[Any], Any]]] = []
        for part in {id(part): part for part in modules}.values():
            bases = {base.__name__ for base in type(part).__mro__}
            for kept, restored in STEP_STATE_RESETS.items():
                owner, _, attribute = kept.partition(".")
                if owner in bases and attribute in vars(part):
                    self._resets.append((part, attribute, restored))

    @torch.inference_mode()  # as the step itself: what it has made can be changed nowhere else
    def reset(self) -> None:
        """Be as before the step that was cut."""
        for part, attribute, restored in self._resets:
            setattr(part, attribute, restored(getattr(part, attribute)))


FP8_CACHE_DTYPES = {"fp8": torch.float8_e4m3fn, "fp8_e4m3": torch.float8_e4m3fn, "fp8_e5m2": torch.float8_e5m2}
"""What the bytes of a cache stand for, by vLLM's name. In other formats some are scales, and all stay as they are."""

SANITIZE_BATCH_BLOCKS = 256
"""Blocks that are in memory twice, for one layer at a time."""


class KVBlockSanitizer:
    """Takes the place of vLLM's `KVBlockZeroer`, which only models with several kinds of cache have.

    A request may go on with what is in these blocks. So they are not cleared, but for what is no number.
    """

    def __init__(self, layers: Iterable[object], num_blocks: int) -> None:
        """`layers`: those of the model, whatever they do; `blocks`: of each cache, as the scheduler counts them."""
        self._caches = []
        for layer in layers:
            cache, name = getattr(layer, "kv_cache", None), getattr(layer, "kv_cache_dtype", None)
            if name is None or not isinstance(cache, torch.Tensor) or not len(cache) or len(cache) % num_blocks:
                continue  # only attention says what its cache holds: others may keep infinity there
            kind = cache.dtype if cache.dtype.is_floating_point else FP8_CACHE_DTYPES.get(name)
            if kind is not None:
                plain = cache.view(torch.uint8) if kind.itemsize == 1 else cache  # torch fills no tensors of eight bits
                self._caches.append((plain.unflatten(0, (num_blocks, -1)), kind))

    @torch.inference_mode()
    def zero_block_ids(self, block_ids: list[int]) -> None:
        """Called by vLLM's model runners before a step, with what the scheduler has added to its plan."""
        for cache, kind in self._caches:
            with gpu_sync_allowed():  # or VLLM_GPU_SYNC_CHECK would end all survivors of a loss
                ids = torch.tensor(block_ids, device=cache.device)
            for some in ids.split(SANITIZE_BATCH_BLOCKS):
                held = cache[some]
                cache[some] = held.masked_fill_(~held.view(kind).float().isfinite(), 0)

    def warmup(self, _: int) -> None:
        """Called by vLLM while the rank starts. Block 0 belongs to nobody."""
        self.zero_block_ids([0])
