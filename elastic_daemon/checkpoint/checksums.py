"""Checksums of tensors that read memory once, in three kernels, and never synchronize the device.

Each row is summed as integer words. The checksum is the sum of these sums, each times an odd factor that depends on its
position, modulo 2^64. An odd multiple of a power of two is never zero, so every change within one word is found,
including any flipped bit. Fills and swapped rows are found unless they cancel out by chance. Swapped words of one row,
and two changes of a row by opposite amounts, are not. All devices agree, because integer sums wrap around in any order.
"""

import functools
import math

import torch

WORD_BYTES = 8
MAX_ROW_BYTES = 64 << 10  # a longer row counts as several
PAGE_BYTES = 4096
_WORD_DTYPES = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
_MIXING_MULTIPLIER = 0x2545F4914F6CDD1D  # from xorshift*


def get_row_bytes(batch: torch.Tensor) -> int:
    """Return the size of the rows of `batch[i]`. In a vector, every word is a row."""
    size = batch.element_size() * (batch.shape[-1] if batch.dim() > 1 else 1)
    if batch.dim() < 3:
        return math.gcd(size, WORD_BYTES)
    return size if size <= MAX_ROW_BYTES else math.gcd(size, PAGE_BYTES)


def as_words(batch: torch.Tensor) -> torch.Tensor:
    """Return the bytes of each `batch[i]` as integers, [len(batch), rows, words]. Copies only if no view can."""
    row_bytes = get_row_bytes(batch)
    word_bytes = math.gcd(row_bytes, WORD_BYTES)
    is_aligned = not (batch.data_ptr() | batch.storage_offset() * batch.element_size()) % word_bytes
    if not (is_aligned and batch.is_contiguous()):
        batch = batch.clone(memory_format=torch.contiguous_format)
    flat = batch.as_strided((batch.numel(),), (1,))  # `view` would keep the arbitrary stride of a single element
    return flat.view(torch.uint8).view(_WORD_DTYPES[word_bytes]).view(len(batch), -1, row_bytes // word_bytes)


def checksum_words(words: torch.Tensor) -> torch.Tensor:
    """Return one checksum for each `words[i]`, given the result of `as_words`."""
    return words.sum(2).mul_(_get_row_factors(words.shape[1], words.device)).sum(1)


def checksum(tensor: torch.Tensor) -> torch.Tensor:
    """Return the checksum of a tensor that is not empty, as one element. It depends on neither strides nor address."""
    return checksum_words(as_words(tensor.detach()[None]))


@functools.cache  # a model has few distinct shapes
def _get_row_factors(rows: int, device: torch.device) -> torch.Tensor:
    factors = torch.arange(1, rows + 1, device=device) * _MIXING_MULTIPLIER
    return (factors ^ factors >> 32) * _MIXING_MULTIPLIER | 1
