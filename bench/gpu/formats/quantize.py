"""Weights in the formats that published checkpoints have: from a matrix [out, in] to the tensors that stand for it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor

GROUP_SIZE = 128
"""Weights of a row that share a scale, in integer formats."""

FP8_MAX, FP4_MAX = 448.0, 6.0
E2M1 = (0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0)
"""What three bits stand for in FP4; a fourth is the sign."""

AWQ_ORDER = (0, 2, 4, 6, 1, 3, 5, 7)
"""Which of eight columns lies where in a word, from its lowest bits on."""


def quantize_fp8(weights: Tensor, scale: Tensor) -> Tensor:
    import torch

    return (weights.float() / scale).clamp(-FP8_MAX, FP8_MAX).to(torch.float8_e4m3fn)


def row_scales(weights: Tensor, max_value: float) -> Tensor:
    """A scale [out, 1] for each row."""
    return (weights.float().abs().amax(dim=1, keepdim=True) / max_value).clamp(min=1e-12)


def block_amax(weights: Tensor, size: int) -> Tensor:
    """The largest number of each block of `size` x `size`."""
    height, width = weights.shape
    return weights.float().view(height // size, size, width // size, size).abs().amax(dim=(1, 3))


def quantize_int4(weights: Tensor) -> tuple[Tensor, Tensor]:
    """Numbers from 0 to 15, of which 8 is zero, and their scales [out, in / GROUP]."""
    import torch

    height, width = weights.shape
    groups = weights.float().view(height, width // GROUP_SIZE, GROUP_SIZE)
    scale = (groups.abs().amax(dim=2) / 7).clamp(min=1e-12).to(torch.bfloat16)
    numbers = (groups / scale.float()[:, :, None]).round().clamp(-8, 7) + 8
    return numbers.view(height, width).to(torch.int64), scale


def pack_int32(numbers: Tensor, order: Sequence[int] = tuple(range(8))) -> Tensor:
    """Eight numbers of four bits that stand beside each other in a row, in one of 32."""
    import torch

    eights = numbers.view(numbers.shape[0], -1, 8)[:, :, list(order)]
    packed = (eights << (torch.arange(8) * 4)).sum(dim=2)
    return torch.where(packed >= 2**31, packed - 2**32, packed).to(torch.int32).contiguous()


def quantize_fp4(weights: Tensor, scale: Tensor) -> Tensor:
    """Two numbers in a byte, the first in its lower half. `scale`: [out, in / weights that share one]."""
    import torch

    height, width = weights.shape
    scaled = (weights.float().view(height, scale.shape[1], -1) / scale.float()[:, :, None]).view(height, width)
    codes = (scaled.abs()[:, :, None] - torch.tensor(E2M1)).abs().argmin(dim=2) + 8 * (scaled < 0)
    pairs = codes.view(height, width // 2, 2)
    return (pairs[:, :, 0] | pairs[:, :, 1] << 4).to(torch.uint8)


def quantize_nvfp4(weights: Tensor, amax: float) -> tuple[Tensor, Tensor, Tensor]:
    """Packed weights, a scale in FP8 for each 16, and one for all of them, with room for `largest`."""
    import torch

    whole = torch.tensor(amax / (FP8_MAX * FP4_MAX))
    groups = weights.float().view(weights.shape[0], -1, 16).abs().amax(dim=2)
    scale = (groups / FP4_MAX / whole).clamp(min=2**-6, max=FP8_MAX).to(torch.float8_e4m3fn)
    return quantize_fp4(weights, scale.float() * whole), scale, whole


def quantize_mxfp4(weights: Tensor) -> tuple[Tensor, Tensor]:
    """Packed weights, and a power of two for each 32 of them, as its exponent plus 127."""
    import torch

    groups = weights.float().view(weights.shape[0], -1, 32).abs().amax(dim=2).clamp(min=2**-100)
    exponent = (groups / FP4_MAX).log2().ceil()
    return quantize_fp4(weights, exponent.exp2()), (exponent + 127).to(torch.uint8)
