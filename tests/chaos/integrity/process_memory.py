"""Change a rank's weights from outside, without its cooperation."""

import os
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

NEEDLE_VALUES = 8
CHUNK_BYTES = 16 << 20


def flip_bit_in_copies(pid: int, tensor: np.ndarray) -> int:
    """Flip the lowest bit of the first value in each copy of a tensor, and return the number of copies.

    Kernels reorder a matrix, but keep the start of either its first row or its first column together.
    """
    needles = {order[:NEEDLE_VALUES].tobytes() for order in (tensor.ravel(), tensor.T.ravel())}
    try:
        with open(f"/proc/{pid}/mem", "r+b", buffering=0) as memory:
            chunks = _read_private_memory(pid, memory.fileno())
            addresses = {start + at for start, data in chunks for needle in needles for at in _find_all(data, needle)}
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
