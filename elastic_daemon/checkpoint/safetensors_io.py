"""Parses safetensors headers, and prefetches tensors into the page cache.

vLLM's loaders touch a mapped file page by page and would wait for each small read, which is a round trip on network
storage. A recovery therefore requests all the weights that it needs at once.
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
"""The limit of the safetensors format."""

READ_AHEAD_BYTES = 128 << 10
"""Linux truncates a prefetch request to the device's read-ahead size, and this is the default."""


@dataclass(frozen=True, slots=True)
class Extent:
    """A byte range of a file."""

    path: str
    offset: int
    size: int

    def part(self, index: int, parts: int) -> Extent:
        return replace(self, offset=self.offset + index * self.size // parts, size=self.size // parts)


@dataclass(frozen=True, slots=True)
class StoredTensor:
    """A tensor in a safetensors file. `dtype` is the format's name for it, such as `BF16`."""

    extent: Extent
    dtype: str
    shape: tuple[int, ...]


def read_safetensors_header(path: str) -> dict[str, StoredTensor]:
    """Return the file's tensors by name. Raises OSError, or ValueError if it is not a safetensors file."""
    with open(path, "rb") as file:
        if (length := int.from_bytes(file.read(8), "little")) > MAX_HEADER_BYTES:
            raise ValueError(f"its header length of {length} bytes exceeds the limit")
        header, data_start = json.loads(file.read(length)), file.tell()
    tensors = {}
    try:
        for name, entry in header.items():
            if name != "__metadata__":
                begin, end = entry["data_offsets"]
                extent = Extent(path, data_start + begin, end - begin)
                tensors[name] = StoredTensor(extent, entry["dtype"], tuple(entry["shape"]))
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"its header is malformed: {error!r}") from error
    return tensors


def read_ahead(extents: Iterable[Extent]) -> None:
    """Start reading `extents` into the page cache. Errors are left for the actual read to report."""
    for path, file_extents in groupby(extents, lambda extent: extent.path):
        with contextlib.suppress(OSError), open(path, "rb", buffering=0) as file:
            for extent in file_extents:
                for done in range(0, extent.size, READ_AHEAD_BYTES):
                    size = min(READ_AHEAD_BYTES, extent.size - done)
                    os.posix_fadvise(file.fileno(), extent.offset + done, size, os.POSIX_FADV_WILLNEED)


def read_into_cache(extents: Sequence[Extent]) -> None:
    """Like `read_ahead`, but wait until the data is cached."""
    read_ahead(uncached_extents(extents))
    for path, file_extents in groupby(extents, lambda extent: extent.path):
        with contextlib.suppress(OSError):
            require_readable(path, file_extents)


def require_readable(path: str, extents: Iterable[Extent]) -> None:
    """Read a file's header and `extents`, so that a storage error raises OSError now and not SIGBUS once mapped."""
    with open(path, "rb", buffering=0) as file, open(os.devnull, "wb", buffering=0) as null:
        header = Extent(path, 0, 8 + min(int.from_bytes(file.read(8), "little"), MAX_HEADER_BYTES))
        for extent in (header, *extents):
            offset, end = extent.offset, extent.offset + extent.size
            while offset < end and (count := _read_and_discard(file.fileno(), offset, end - offset, null.fileno())):
                offset += count


def _read_and_discard(fd: int, offset: int, size: int, null_fd: int) -> int:
    """Read up to `size` bytes into the page cache, without copying if possible, and return the count."""
    try:
        return os.sendfile(null_fd, fd, offset, size)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOSYS):
            raise
        return len(os.pread(fd, min(size, READ_AHEAD_BYTES), offset))


def uncached_extents(extents: Iterable[Extent]) -> Iterator[Extent]:
    """Yield the extents that may not be cached. Prefetching a cached gigabyte would waste tens of milliseconds.

    After the first miss in a file, the rest of it counts as uncached, since each failed probe causes a small read.
    """
    for _, file_extents in groupby(extents, lambda extent: extent.path):
        yield from dropwhile(_is_cached, file_extents)


def _is_cached(extent: Extent) -> bool:
    """Probe the middle byte, because the ends may have been cached along with neighboring tensors."""
    try:
        with open(extent.path, "rb", buffering=0) as file:
            return linux.probe_cached_byte(file.fileno(), extent.offset + extent.size // 2)
    except OSError:  # the read would block, or the file system does not support the probe
        return False
