"""Adapters of the model's head where it scores the tokens of prompts, for `prompt_logprobs` and `echo`."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any

import torch

from elastic_daemon import patches

Slots = Sequence[int | None]
"""Where the adapter of each token lies in a layer; None for a token without one."""


@dataclass(frozen=True)
class _PromptKernels:
    """In place of vLLM's. All tokens of a prompt have the same adapter, so that two products of matrices do."""

    slots: Slots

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
def prompts_adapted(model: Any, head: Any, step: torch.Tensor, slots_of: Callable[[slice], Slots]) -> Iterator[None]:
    """Meanwhile `head` has the right adapters for any part of `step`, the hidden states of all tokens of a step.

    vLLM scores prompts by views of these. The tokens that it samples are copies, and keep its own kernels.
    """
    own = model.compute_logits

    def compute_logits(tokens: torch.Tensor) -> Any:
        if tokens.untyped_storage().data_ptr() != step.untyped_storage().data_ptr():
            return own(tokens)
        first = (tokens.storage_offset() - step.storage_offset()) // step.stride(0)
        kernels = _PromptKernels(slots_of(slice(first, first + len(tokens))))
        with patches.applied("lora.prompt_logprobs", head, punica_wrapper=kernels):
            return own(tokens)

    with patches.applied("lora.prompt_logprobs", model, compute_logits=compute_logits):
        yield
