"""Wave numbers, by which vLLM's engines and their client tell one common start of stepping from the next."""

from __future__ import annotations

WAVES_PER_EPOCH = 10**12
"""Each request to an idle server is a wave, and an epoch may last for years."""


def first_wave(epoch: int) -> int:
    """No epoch has the numbers of another, so that a late START_DP_WAVE of an old one starts nothing."""
    return epoch * WAVES_PER_EPOCH
