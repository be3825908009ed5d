"""Calls an MoE kernel on a limited number of rows at a time, so that its workspace does not grow with the group.

A kernel gets the tokens of all ranks, and allocates for the case that all of their experts are local.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from elastic_daemon.checkpoint.size.moe_workspace import SCALE_TILE_ROWS
from elastic_daemon.patches.exact_sums import partial_sums


@dataclass
class ChunkedKernel:
    """Wraps vLLM's `_fused_experts`. Chunks are full except the last, so the largest step sizes the workspace."""

    compute: Callable[..., Any]
    max_rows: int

    def __call__(self, **kwargs: Any) -> Any:
        num_rows = len(kwargs["topk_ids"])
        if num_rows <= self.max_rows:
            return self.compute(**kwargs)
        tokens, output, sums = kwargs["a1q"], None, None
        is_gathered = len(kwargs["output_alias"]) < num_rows  # otherwise the layer still needs `tokens`
        for start in range(0, num_rows, self.max_rows):
            rows = slice(start, start + self.max_rows)
            chunk = {name: kwargs[name][rows] for name in ("a1q", "topk_weights", "topk_ids")}
            chunk["a1q_scale"] = _slice_scales(kwargs["a1q_scale"], rows, num_rows)
            result = self.compute(**kwargs | chunk | {"output_alias": None})  # the next call overwrites it
            if output is None:
                fits = (tokens.dtype, tokens.shape[1]) == (result.dtype, result.shape[1])
                output = tokens if is_gathered and fits else result.new_empty((num_rows, result.shape[1]))
            output[rows] = result
            if (exact := partial_sums.take(result)) is not result:
                sums = exact.new_empty(output.shape) if sums is None else sums
                sums[rows] = exact
        if sums is not None:
            partial_sums.keep(output, sums)
        return output


def _slice_scales(scales: torch.Tensor | None, rows: slice, num_rows: int) -> torch.Tensor | None:
    """After a dispatch there is one scale for all rows, an entry per row, or a flat tensor of swizzled tiles."""
    if scales is None or scales.numel() == 1:
        return scales
    if len(scales) == num_rows:
        return scales[rows]
    tiles = scales.view(-(-num_rows // SCALE_TILE_ROWS), -1)
    return tiles[rows.start // SCALE_TILE_ROWS : rows.stop // SCALE_TILE_ROWS].view(-1, *scales.shape[1:])
