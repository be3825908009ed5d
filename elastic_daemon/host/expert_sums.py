"""Sums of an expert's bytes, which a GPU computes in microseconds where a processor takes a millisecond for a digest.

The bytes of each tensor are a table of 64-bit words, and each of its rows and columns has a sum. Damage changes one of
them unless it cancels out in each row and in each column that it touches; so do pages that have changed places.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch

WORD_BYTES = 8
ROW_BYTES = 4096


def as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """The bytes of a tensor, [nbytes]; a view where its elements lie together."""
    return tensor.detach().contiguous().view(-1).view(torch.uint8)


def sums(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """On the device of `tensors`, and the same on each: integers wrap around in any order."""
    found: list[torch.Tensor] = []
    for content in map(as_bytes, tensors):
        if (lacking := -len(content) % ROW_BYTES) or content.storage_offset() % WORD_BYTES:
            content = torch.cat([content, content.new_zeros(lacking)])  # noqa: PLW2901
        table = content.view(torch.int64).view(-1, ROW_BYTES // WORD_BYTES)
        found += table.sum(0), table.sum(1)
    return torch.cat(found)
