"""Reject user-supplied tensors that would produce NaN in the model.

A NaN in the KV cache outlives its request. Attention kernels mask the rest of a block by multiplying with zero, so the
next request to use that block silently gets corrupt output.
"""

import torch

MAX_ABS_VALUE = 1e15
"""Norms sum the squares of thousands of values, and that sum must fit in float32."""


def find_invalid_value(tensor: torch.Tensor, dtype: torch.dtype) -> str | None:
    """Describe a value that a model of this `dtype` would turn into NaN, or return None."""
    if not tensor.is_floating_point() or not tensor.numel():
        return None
    limit = min(MAX_ABS_VALUE, torch.finfo(dtype).max)
    values = tensor.detach() if tensor.itemsize > 1 else tensor.detach().float()  # torch cannot compare FP8.
    for extreme in map(float, torch.aminmax(values)):
        if not abs(extreme) <= limit:
            return f"the value {extreme:g}, outside the range {-limit:g} to {limit:g}"
    return None
