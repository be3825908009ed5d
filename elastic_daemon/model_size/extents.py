"""Where the tensors of a safetensors file lie, by its header."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from typing import Final

MAX_HEADER_BYTES: Final = 100_000_000
"""What the format allows for."""


@dataclass(frozen=True, slots=True)
class Extent:
    """Bytes of a file."""

    path: str
    first: int
    size: int

    def part(self, number: int, parts: int) -> Extent:
        return replace(self, first=self.first + number * self.size // parts, size=self.size // parts)


@dataclass(frozen=True, slots=True)
class StoredTensor:
    """`dtype`: as the format calls it."""

    extent: Extent
    dtype: str
    shape: tuple[int, ...]


def stored_tensors(path: str) -> dict[str, StoredTensor]:
    """By their names. Raises OSError, and ValueError for a file of another format."""
    with open(path, "rb") as file:
        if (length := int.from_bytes(file.read(8), "little")) > MAX_HEADER_BYTES:
            raise ValueError(f"its header would have {length} bytes")
        header, start = json.loads(file.read(length)), file.tell()
    try:
        offsets = {name: tensor["data_offsets"] for name, tensor in header.items() if name != "__metadata__"}
        places = {name: Extent(path, start + first, end - first) for name, (first, end) in offsets.items()}
        return {
            name: StoredTensor(places[name], header[name]["dtype"], tuple(header[name]["shape"])) for name in places
        }
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"its header does not say where tensors are: {error!r}") from error
