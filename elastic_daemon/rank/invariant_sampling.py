"""`VLLM_BATCH_INVARIANT=1` on GPUs: `top_p` leaves a request the same tokens among any number of others.

vLLM has one kernel for steps of up to 64 rows, and one for larger steps. They differ where the last tokens that are
kept have equal logits, which is common in bfloat16. A loss gives each survivor more rows. So larger steps are masked in
parts, and each row is cut into as many slices as if it were alone: that decides how its sum is rounded.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterable
from typing import Any

import torch
from vllm.v1.sample.ops import topk_topp_sampler, topk_topp_triton

from elastic_daemon.vllm_compat.by_version import VLLM

Mask = Callable[..., torch.Tensor]


def install() -> None:
    """Before kernels are warmed up."""
    if VLLM.masks_by_the_size_of_a_step:
        slices = topk_topp_triton._topp_split_count
        topk_topp_triton._topp_split_count = lambda _rows, *sizes: slices(1, *sizes)
        mask = in_parts(topk_topp_triton.apply_top_k_top_p_triton, topk_topp_triton._SPLIT_MAX_BATCH)
        topk_topp_sampler.apply_top_k_top_p_triton = mask


def in_parts(mask: Mask, rows: int) -> Mask:
    """`mask` changes contiguous logits in place."""

    @functools.wraps(mask)
    def mask_parts(logits: torch.Tensor, k: torch.Tensor | None, p: torch.Tensor | None, **more: Any) -> torch.Tensor:
        if p is None:
            return mask(logits, k, p, **more)
        logits = logits.contiguous()
        ks: Iterable[torch.Tensor | None] = itertools.repeat(None) if k is None else k.split(rows)
        for part in zip(logits.split(rows), ks, p.split(rows), strict=False):
            mask(*part, **more)
        return logits

    return mask_parts
