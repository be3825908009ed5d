"""Maps tokens to LoRA adapters where a layer sees other tokens than vLLM's mapping describes.

With sequence parallelism, an MoE layer's router and shared experts get only one shard's part of the tokens. For
`prompt_logprobs` and `echo`, the LM head gets prompt tokens instead of the sampled ones.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Any

import torch
from vllm.lora.layers import LoRAMapping
from vllm.lora.punica_wrapper import PunicaWrapperBase

from elastic_daemon import patches
from elastic_daemon.rank.distributed.tp_groups import TPShard

LoRASlots = Sequence[int | None]  # the LoRA slot of each token, or None without an adapter


def shard_lora_mapping(mapping: LoRAMapping, shard: TPShard) -> LoRAMapping:
    """Return the mapping for one shard's tokens. vLLM splits them evenly and pads the end; padding has no adapter."""
    size = -(-len(mapping.index_mapping) // shard.count)
    lora_ids = mapping.index_mapping[shard.index * size : (shard.index + 1) * size]
    return replace(mapping, index_mapping=(*lora_ids, *[0] * (size - len(lora_ids))))


class SequenceParallelPunicaWrapper:
    """Selects the mapping of the whole step or of this shard, by the number of tokens in each call.

    A single token always uses the whole step's. A shard that has only padding then applies that token's adapter, and
    its output is discarded.
    """

    def __init__(self, full_wrapper: PunicaWrapperBase, shard_wrapper: PunicaWrapperBase) -> None:
        self._full_wrapper, self._shard_wrapper = full_wrapper, shard_wrapper

    def add_lora_linear(self, output: torch.Tensor, tokens: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        full, shard = self._full_wrapper, self._shard_wrapper
        is_sharded = len(tokens) != len(full.token_lora_indices) and len(tokens) == len(shard.token_lora_indices)
        return (shard if is_sharded else full).add_lora_linear(output, tokens, *args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._full_wrapper, name)


@dataclass(frozen=True)
class _PromptPunicaWrapper:
    """Replaces vLLM's wrapper for prompts. All tokens of a prompt share an adapter, so two matmuls suffice."""

    slots: LoRASlots

    def add_lora_logits(
        self, logits: torch.Tensor, tokens: torch.Tensor, down: torch.Tensor, up: torch.Tensor, scale: float
    ) -> torch.Tensor:
        """Add the adapters to `logits`. `down` is [slots, 1, rank, hidden], and `up` is [slots, 1, vocab, rank]."""
        end = 0
        for slot, run in groupby(self.slots):
            start, end = end, end + len(list(run))
            if slot is not None:
                narrow = tokens[start:end].to(down.dtype) @ down[slot, 0].T
                logits[start:end, : up.shape[2]].addmm_(narrow.to(logits), up[slot, 0].T.to(logits), alpha=scale)
        return logits


@contextlib.contextmanager
def prompt_logprobs_with_lora(
    model: Any, lm_head: Any, hidden_states: torch.Tensor, get_slots: Callable[[slice], LoRASlots]
) -> Iterator[None]:
    """Make `lm_head` apply the right adapters to any view of `hidden_states`, which covers all tokens of a step.

    vLLM computes prompt logprobs from such views. It samples from copies, which keep using its own kernels.
    """
    original = model.compute_logits

    def compute_logits(tokens: torch.Tensor) -> Any:
        if tokens.untyped_storage().data_ptr() != hidden_states.untyped_storage().data_ptr():
            return original(tokens)
        first = (tokens.storage_offset() - hidden_states.storage_offset()) // hidden_states.stride(0)
        wrapper = _PromptPunicaWrapper(get_slots(slice(first, first + len(tokens))))
        with patches.applied("lora.prompt_logprobs", lm_head, punica_wrapper=wrapper):
            return original(tokens)

    with patches.applied("lora.prompt_logprobs", model, compute_logits=compute_logits):
        yield
