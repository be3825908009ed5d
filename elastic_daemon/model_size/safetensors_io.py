"""The disk is asked for all weights of a recovery at once, before vLLM's loaders come to the first.

They touch one page of a mapped file after the other, and would wait for each small read, a round trip on a network.

Where the tensors of a safetensors file lie, by its header.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import dropwhile, groupby
from typing import Final

from watchdog.system import linux

MAX_HEADER_BYTES: Final = 100_000_000
"""What the format allows for."""


@dataclass(frozen=True, slots=True)
class Extent:
    """Bytes of a file."""

    path: str
    offset: int
    size: int

    def part(self, index: int, parts: int) -> Extent:
        return replace(self, offset=self.offset + index * self.size // parts, size=self.size // parts)


@dataclass(frozen=True, slots=True)
class StoredTensor:
    """`dtype`: as the format calls it."""

    extent: Extent
    dtype: str
    shape: tuple[int, ...]


def read_safetensors_header(path: str) -> dict[str, StoredTensor]:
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


READ_AHEAD_BYTES = 128 << 10
"""Linux cuts a request off at the read-ahead of the device, which is so much by default."""


def read_ahead(extents: Iterable[Extent]) -> None:
    """Into the page cache. Whoever reads them finds what is wrong with a file."""
    for path, of_file in groupby(extents, lambda extent: extent.path):
        with contextlib.suppress(OSError), open(path, "rb", buffering=0) as file:
            for extent in of_file:
                for done in range(0, extent.size, READ_AHEAD_BYTES):
                    size = min(READ_AHEAD_BYTES, extent.size - done)
                    os.posix_fadvise(file.fileno(), extent.offset + done, size, os.POSIX_FADV_WILLNEED)


def read_into_cache(extents: Sequence[Extent]) -> None:
    """The same, and wait until they are there."""
    read_ahead(uncached_extents(extents))
    for path, of_file in groupby(extents, lambda extent: extent.path):
        with contextlib.suppress(OSError):
            require_readable(path, of_file)


def require_readable(path: str, extents: Iterable[Extent]) -> None:
    """The header of a safetensors file and these parts of it, before it is mapped: there an error of the storage is
    SIGBUS. Raises OSError."""
    with open(path, "rb", buffering=0) as file, open(os.devnull, "wb", buffering=0) as nowhere:
        header = Extent(path, 0, 8 + min(int.from_bytes(file.read(8), "little"), MAX_HEADER_BYTES))
        for extent in (header, *extents):
            at, end = extent.offset, extent.offset + extent.size
            while at < end and (more := _read_and_discard(file.fileno(), at, end - at, nowhere.fileno())):
                at += more


def _read_and_discard(fd: int, offset: int, size: int, null_fd: int) -> int:
    """Reads some of these bytes into the page cache, and returns how many. They are not copied, where that can be."""
    try:
        return os.sendfile(null_fd, fd, offset, size)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOSYS):
            raise
        return len(os.pread(fd, min(size, READ_AHEAD_BYTES), offset))


def uncached_extents(extents: Iterable[Extent]) -> Iterator[Extent]:
    """Those that the page cache may lack: to ask the disk for a gigabyte that is there takes tens of milliseconds.

    The first one that it lacks stands for the rest of its file, since each such look has the disk read a little.
    """
    for _, of_file in groupby(extents, lambda extent: extent.path):
        yield from dropwhile(_is_cached, of_file)


def _is_cached(extent: Extent) -> bool:
    """By the byte in the middle: Linux reads the ends together with the neighbours."""
    try:
        with open(extent.path, "rb", buffering=0) as file:
            return linux.probe_cached_byte(file.fileno(), extent.offset + extent.size // 2)
    except OSError:  # the read would wait, or this file system does not say
        return False
