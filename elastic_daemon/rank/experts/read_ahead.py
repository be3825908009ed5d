"""The disk is asked for all experts of a recovery at once, before vLLM's loaders come to the first.

They touch one page of a mapped file after the other, and would wait for each small read, a round trip on a network.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import groupby

REQUEST_BYTES = 128 << 10
"""Linux cuts a request off at the read-ahead of the device, which is so much by default."""


@dataclass(frozen=True, slots=True)
class Extent:
    """Bytes of a file."""

    path: str
    first: int
    size: int

    def part(self, number: int, parts: int) -> Extent:
        return replace(self, first=self.first + number * self.size // parts, size=self.size // parts)


def extents(path: str) -> dict[str, Extent]:
    """Of the tensors in a safetensors file that is whole. Raises OSError."""
    with open(path, "rb") as file:
        header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
        start = file.tell()
    offsets = {name: tensor["data_offsets"] for name, tensor in header.items() if name != "__metadata__"}
    return {name: Extent(path, start + first, end - first) for name, (first, end) in offsets.items()}


def read_ahead(wanted: Iterable[Extent]) -> None:
    """Into the page cache. Whoever reads them finds what is wrong with a file."""
    for path, of_file in groupby(wanted, lambda extent: extent.path):
        with contextlib.suppress(OSError), open(path, "rb", buffering=0) as file:
            for extent in of_file:
                for done in range(0, extent.size, REQUEST_BYTES):
                    size = min(REQUEST_BYTES, extent.size - done)
                    os.posix_fadvise(file.fileno(), extent.first + done, size, os.POSIX_FADV_WILLNEED)
