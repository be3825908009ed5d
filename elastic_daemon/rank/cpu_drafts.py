"""Drafts on CPU, in a step in which some request draws its tokens at random.

vLLM then repeats the temperature, `top_k` and `top_p` of each request for each of its drafts. Its kernel for CPUs
writes them to a copy in integers, and the sampler reads whatever was in the memory before. All requests of the step get
wrong tokens, greedy ones too.
"""

from __future__ import annotations

import torch
from vllm.v1.sample import rejection_sampler


def for_each_draft(
    x: torch.Tensor, cu_num_tokens: torch.Tensor, num_tokens: int, replace_from: int = 0, replace_to: int = 0
) -> torch.Tensor:
    """`x`: a value for each request. `cu_num_tokens`: where the drafts of each request end."""
    drafts = cu_num_tokens.diff(prepend=cu_num_tokens.new_zeros(1))
    return x.masked_fill(x == replace_from, replace_to).repeat_interleave(drafts, output_size=num_tokens)


def repeat_settings_for_drafts() -> None:
    """Replace vLLM's function in this process. Idempotent."""
    rejection_sampler.expand_batch_to_tokens = for_each_draft
