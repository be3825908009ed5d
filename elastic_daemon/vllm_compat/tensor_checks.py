"""Numbers from outside that the model must not compute with.

A NaN in the KV cache outlives its request. Attention kernels pass over the rest of a block by a factor of zero, so
whoever gets that block next is answered with nonsense, and nobody is told.
"""

from __future__ import annotations

import torch

MAX_ABS_VALUE = 1e15
"""Norms add up the squares of thousands of such numbers, and float32 still holds the sum."""


def find_invalid_value(tensor: torch.Tensor, dtype: torch.dtype) -> str | None:
    """What it has that a model of this `dtype` would turn into NaN. None: nothing."""
    if not tensor.is_floating_point() or not tensor.numel():
        return None
    most = min(MAX_ABS_VALUE, torch.finfo(dtype).max)
    plain = tensor.detach() if tensor.itemsize > 1 else tensor.detach().float()  # torch compares none of eight bits
    for end in map(float, torch.aminmax(plain)):
        if not abs(end) <= most:
            return f"the value {end:g}, where all have to lie between {-most:g} and {most:g}"
    return None
