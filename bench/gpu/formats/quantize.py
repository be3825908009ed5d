"""Quantizes a weight matrix [out, in] into the formats of published checkpoints."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor

GROUP_SIZE = 128
"""The number of weights in a row that share a scale, in integer formats."""

FP8_MAX, FP4_MAX = 448.0, 6.0
E2M1 = (0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0)
"""The magnitudes of FP4, indexed by its three low bits. The fourth bit is the sign."""

AWQ_ORDER = (0, 2, 4, 6, 1, 3, 5, 7)
"""The order of eight columns in a packed word, starting from its lowest bits."""


def quantize_fp8(weights: Tensor, scale: Tensor) -> Tensor:
    import torch

    return (weights.float() / scale).clamp(-FP8_MAX, FP8_MAX).to(torch.float8_e4m3fn)


def quantize_fp8_blocks(weights: Tensor, size: int) -> tuple[Tensor, Tensor]:
    """Return FP8 weights and a scale for each block of `size` x `size`."""
    scale = (block_amax(weights, size) / FP8_MAX).clamp(min=1e-12)
    return quantize_fp8(weights, scale.repeat_interleave(size, 0).repeat_interleave(size, 1)), scale


def row_scales(weights: Tensor, max_value: float) -> Tensor:
    """Return the scales [out, 1] that map each row's largest magnitude to `max_value`."""
    return (weights.float().abs().amax(dim=1, keepdim=True) / max_value).clamp(min=1e-12)


def block_amax(weights: Tensor, size: int) -> Tensor:
    """Return the largest magnitude in each block of `size` x `size`."""
    height, width = weights.shape
    return weights.float().view(height // size, size, width // size, size).abs().amax(dim=(1, 3))


def quantize_int4(weights: Tensor) -> tuple[Tensor, Tensor]:
    """Return values from 0 to 15 with zero point 8, and their scales [out, in / GROUP_SIZE]."""
    import torch

    height, width = weights.shape
    groups = weights.float().view(height, width // GROUP_SIZE, GROUP_SIZE)
    scale = (groups.abs().amax(dim=2) / 7).clamp(min=1e-12).to(torch.bfloat16)
    values = (groups / scale.float()[:, :, None]).round().clamp(-8, 7) + 8
    return values.view(height, width).to(torch.int64), scale


def pack_int32(values: Tensor, order: Sequence[int] = tuple(range(8))) -> Tensor:
    """Pack each run of eight 4-bit values in a row into one int32."""
    import torch

    nibbles = values.view(values.shape[0], -1, 8)[:, :, list(order)]
    packed = (nibbles << (torch.arange(8) * 4)).sum(dim=2)
    return torch.where(packed >= 2**31, packed - 2**32, packed).to(torch.int32).contiguous()


def quantize_fp4(weights: Tensor, scale: Tensor) -> Tensor:
    """Return two FP4 values per byte, the first in the low nibble. `scale` is [out, in / group size]."""
    import torch

    height, width = weights.shape
    scaled = (weights.float().view(height, scale.shape[1], -1) / scale.float()[:, :, None]).view(height, width)
    codes = (scaled.abs()[:, :, None] - torch.tensor(E2M1)).abs().argmin(dim=2) + 8 * (scaled < 0)
    pairs = codes.view(height, width // 2, 2)
    return (pairs[:, :, 0] | pairs[:, :, 1] << 4).to(torch.uint8)


def quantize_nvfp4(weights: Tensor, amax: float) -> tuple[Tensor, Tensor, Tensor]:
    """Return packed weights, an FP8 scale per 16 weights, and a global scale that covers magnitudes up to `amax`."""
    import torch

    global_scale = torch.tensor(amax / (FP8_MAX * FP4_MAX))
    groups = weights.float().view(weights.shape[0], -1, 16).abs().amax(dim=2)
    scale = (groups / FP4_MAX / global_scale).clamp(min=2**-6, max=FP8_MAX).to(torch.float8_e4m3fn)
    return quantize_fp4(weights, scale.float() * global_scale), scale, global_scale


def quantize_mxfp4(weights: Tensor) -> tuple[Tensor, Tensor]:
    """Return packed weights, and a power-of-two scale per 32 weights, stored as its exponent plus 127."""
    import torch

    groups = weights.float().view(weights.shape[0], -1, 32).abs().amax(dim=2).clamp(min=2**-100)
    exponent = (groups / FP4_MAX).log2().ceil()
    return quantize_fp4(weights, exponent.exp2()), (exponent + 127).to(torch.uint8)
