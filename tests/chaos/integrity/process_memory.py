"""Change a rank's weights from outside, without its cooperation."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
import pytest

NEEDLE_VALUES = 8
CHUNK_BYTES = 16 << 20


def flip_bit_in_copies(pid: int, tensors: Sequence[np.ndarray]) -> int:
    """Flip the lowest bit of the first value in each copy of the first tensor found, and return the number of copies.

    Kernels reorder a matrix, but keep the start of either its first row or its first column together.
    """
    needles = [{order[:NEEDLE_VALUES].tobytes() for order in (tensor.ravel(), tensor.T.ravel())} for tensor in tensors]
    try:
        with open(f"/proc/{pid}/mem", "r+b", buffering=0) as memory:
            found: list[set[int]] = [set() for _ in needles]
            for start, data in _read_private_memory(pid, memory.fileno()):
                for addresses, alternatives in zip(found, needles, strict=True):
                    addresses.update(start + at for needle in alternatives for at in _find_all(data, needle))
            addresses = next(filter(None, found), set())
            for address in addresses:
                (byte,) = os.pread(memory.fileno(), 1, address)
                os.pwrite(memory.fileno(), bytes([byte ^ 1]), address)
    except PermissionError as error:
        pytest.skip(f"access to the memory of another process is not permitted: {error}")
    return len(addresses)


def _read_private_memory(pid: int, fd: int) -> Iterator[tuple[int, bytes]]:
    """Yield overlapping chunks of the heap and the anonymous mappings, which excludes the checkpoint's files."""
    for line in Path(f"/proc/{pid}/maps").read_text(encoding="utf-8").splitlines():
        span, permissions, _, _, inode, *_ = line.split()
        if permissions == "rw-p" and inode == "0":
            first, end = (int(address, 16) for address in span.split("-"))
            for start in range(first, end, CHUNK_BYTES):
                try:
                    yield start, os.pread(fd, min(CHUNK_BYTES + 8 * NEEDLE_VALUES, end - start), start)
                except PermissionError:
                    raise
                except OSError:  # unmapped meanwhile
                    break


def _find_all(data: bytes, needle: bytes) -> Iterator[int]:
    at = -1
    while (at := data.find(needle, at + 1)) >= 0:
        yield at
