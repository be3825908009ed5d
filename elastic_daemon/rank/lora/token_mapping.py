"""Adapters of the model's head where it scores the tokens of prompts, for `prompt_logprobs` and `echo`.

Which adapter each token has, in layers that get a part of a step's tokens only.

The processes of a rank compute dense layers together, each for all tokens. Before an expert layer some models share
the tokens out instead, each process a part: its router and shared experts then see other tokens than vLLM's kernels for
adapters were told of.
"""

from __future__ import annotations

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


def shard_lora_mapping(mapping: LoRAMapping, shard: TPShard) -> LoRAMapping:
    """For the tokens that `shard` gets, as vLLM shares them out: equal parts, the last ones filled up. What fills them
    has no adapter."""
    size = -(-len(mapping.index_mapping) // shard.count)
    own = mapping.index_mapping[shard.index * size : (shard.index + 1) * size]
    return replace(mapping, index_mapping=(*own, *[0] * (size - len(own))))


class SequenceParallelPunicaWrapper:
    """vLLM's kernels for adapters, as a linear layer has them. Each call goes by the number of tokens that it brings.

    A single token is a part of itself. A process that has only a filling for it gives that the token's adapter, and
    nobody reads what comes out.
    """

    def __init__(self, full_wrapper: PunicaWrapperBase, shard_wrapper: PunicaWrapperBase) -> None:
        self._full_wrapper, self._shard_wrapper = full_wrapper, shard_wrapper

    def add_lora_linear(self, output: torch.Tensor, tokens: torch.Tensor, *weights: Any, **options: Any) -> Any:
        is_part = len(tokens) != len(self._full_wrapper.token_lora_indices) and len(tokens) == len(
            self._shard_wrapper.token_lora_indices
        )
        kernels = self._shard_wrapper if is_part else self._full_wrapper
        return kernels.add_lora_linear(output, tokens, *weights, **options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._full_wrapper, name)


LoRASlots = Sequence[int | None]
"""Where the adapter of each token lies in a layer; None for a token without one."""


@dataclass(frozen=True)
class _PromptPunicaWrapper:
    """In place of vLLM's. All tokens of a prompt have the same adapter, so that two products of matrices do."""

    slots: LoRASlots

    def add_lora_logits(
        self, logits: torch.Tensor, tokens: torch.Tensor, down: torch.Tensor, up: torch.Tensor, scale: float
    ) -> torch.Tensor:
        """`down`: [slots, 1, rank, hidden]; `up`: [slots, 1, vocabulary, rank]."""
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
    """Meanwhile `head` has the right adapters for any part of `step`, the hidden states of all tokens of a step.

    vLLM scores prompts by views of these. The tokens that it samples are copies, and keep its own kernels.
    """
    own = model.compute_logits

    def compute_logits(tokens: torch.Tensor) -> Any:
        if tokens.untyped_storage().data_ptr() != hidden_states.untyped_storage().data_ptr():
            return own(tokens)
        first = (tokens.storage_offset() - hidden_states.storage_offset()) // hidden_states.stride(0)
        kernels = _PromptPunicaWrapper(get_slots(slice(first, first + len(tokens))))
        with patches.applied("lora.prompt_logprobs", lm_head, punica_wrapper=kernels):
            return own(tokens)

    with patches.applied("lora.prompt_logprobs", model, compute_logits=compute_logits):
        yield
