"""Drafts on CPU, in a step in which some request draws its tokens at random.

vLLM then repeats the temperature, `top_k` and `top_p` of each request for each of its drafts. Its kernel for CPUs
writes them to a copy in integers, and the sampler reads whatever was in the memory before. All requests of the step get
wrong tokens, greedy ones too.

A step may also be left without drafts, as when its requests reach the end of their context. With `top_k` that ends the
rank.

A request that begins with one token to compute, as those do that go on after a void step, gets -1 for each draft. The
kernel for CPUs looks up how likely that token is, in the memory before its row, and may accept it.
"""

from __future__ import annotations

from typing import Any

import torch
from vllm.v1.sample import rejection_sampler

from elastic_daemon.vllm_compat.changed import changed

_stock_top_k_top_p = rejection_sampler.apply_top_k_top_p
_stock_verify = rejection_sampler.rejection_sample


def for_each_draft(
    x: torch.Tensor, cu_num_tokens: torch.Tensor, num_tokens: int, replace_from: int = 0, replace_to: int = 0
) -> torch.Tensor:
    """`x`: a value for each request. `cu_num_tokens`: where the drafts of each request end."""
    drafts = cu_num_tokens.diff(prepend=cu_num_tokens.new_zeros(1))
    return x.masked_fill(x == replace_from, replace_to).repeat_interleave(drafts, output_size=num_tokens)


def top_k_top_p(logits: torch.Tensor, k: torch.Tensor | None, p: torch.Tensor | None) -> torch.Tensor:
    return _stock_top_k_top_p(logits, k, p) if len(logits) else logits


def verify(drafts: torch.Tensor, *arguments: Any, **options: Any) -> torch.Tensor:
    """A draft is accepted if its draw is low enough, which infinity never is."""
    draw = rejection_sampler.generate_uniform_probs
    with changed(rejection_sampler, generate_uniform_probs=lambda *of: draw(*of).masked_fill_(drafts < 0, torch.inf)):
        return _stock_verify(drafts, *arguments, **options)


def enable_drawn_drafts() -> None:
    """Replace these functions of vLLM in this process. Idempotent."""
    rejection_sampler.rejection_sample = verify
    rejection_sampler.apply_top_k_top_p = top_k_top_p
    rejection_sampler.expand_batch_to_tokens = for_each_draft
