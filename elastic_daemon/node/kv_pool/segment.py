"""The file that holds one rank's KV blocks: a header, an index, and a slot per block with one part per TP shard.

Nothing is locked, and no guarantee depends on the order in which writes become visible:

- Each use of a slot has a new *generation*. A part ends in a checksum of its bytes, layout, key, generation and shard,
  so a part that is torn, damaged or overwritten during a read does not verify.
- A checksum would also certify the output of an aborted step. An index entry therefore counts only with its *valid
  mark*, a hash of the entry and the pool's epoch, which damage cannot produce as it could a flag.

The file is read and written with system calls, never mapped, so truncating it cannot raise SIGBUS in any process.
"""

import contextlib
import os
import struct
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, Self

import numpy as np
import numpy.typing as npt
import xxhash

from elastic_daemon.node.kv_pool.files import create_file, delete_file, open_file

SUFFIX = ".kv"
MAGIC = b"EEPKV002"
HEADER = struct.Struct("<8s32sQQQ")  # magic, layout digest, block bytes, shards, slots; then their checksum
CHECKSUM_BYTES = 8
INDEX_OFFSET = 128
ENTRY = struct.Struct("<32sQQQQ")
INDEX_WORDS = ENTRY.size // 8

Bytes = npt.NDArray[np.uint8]
Index = npt.NDArray[np.uint64]


@dataclass(frozen=True)
class Layout:
    """What the bytes of a block mean. Only ranks with equal layouts read each other's blocks."""

    digest: bytes
    """SHA-256 of the model's identity and of everything else that determines the bytes of a block."""
    block_bytes: int
    """The size of one shard's part of a block."""
    shards: int = 1

    def __post_init__(self) -> None:
        if len(self.digest) != 32 or self.block_bytes < 1 or self.shards < 1:
            raise ValueError(f"invalid KV pool layout: {self}")

    @property
    def part_bytes(self) -> int:
        return self.block_bytes + CHECKSUM_BYTES

    def file_bytes(self, slots: int) -> int:
        return INDEX_OFFSET + slots * (ENTRY.size + self.shards * self.part_bytes)

    def slots_within(self, budget_bytes: int) -> int:
        return max(0, (budget_bytes - INDEX_OFFSET) // (self.file_bytes(1) - INDEX_OFFSET))


class Entry(NamedTuple):
    """A row of the index."""

    key: bytes
    generation: int
    stamp: int
    """The step from which the block derives, which decides whether a request may use it after a loss."""
    mark: int
    position: int
    """One more than the block's position in a running request, or 0. It only selects and orders blocks to transfer."""


class Location(NamedTuple):
    """One generation of one slot. The scheduler passes it to the workers."""

    segment: str
    slot: int
    generation: int
    key: bytes


def valid_mark(epoch: bytes, key: bytes, generation: int, stamp: int) -> int:
    return int(xxhash.xxh3_64_intdigest(key + struct.pack("<QQ", generation, stamp) + epoch)) | 1


def checksum(layout: Layout, at: Location, shard: int, block: Bytes) -> bytes:
    identity = struct.pack("<32s32sQQ", layout.digest, at.key, at.generation, shard)
    return bytes(xxhash.xxh3_64_digest(identity + xxhash.xxh3_128_digest(block.data)))


class Segment:
    """An open segment. Readers close it after each batch, so that deleting the file frees its memory at once."""

    def __init__(self, fd: int, layout: Layout, slots: int) -> None:
        self._fd = fd
        self.layout = layout
        self.slots = slots

    @classmethod
    def create(cls, path: Path, layout: Layout, slots: int) -> Self:
        """Allocate all of a new file, or raise OSError and leave nothing."""
        fd = create_file(path)
        try:
            os.posix_fallocate(fd, 0, layout.file_bytes(slots))
            header = HEADER.pack(MAGIC, layout.digest, layout.block_bytes, layout.shards, slots)
            os.pwrite(fd, header + xxhash.xxh3_64_digest(header), 0)
        except BaseException:
            os.close(fd)
            delete_file(path)
            raise
        return cls(fd, layout, slots)

    @classmethod
    def open(cls, path: Path, layout: Layout | None = None, *, write: bool = False) -> Self | None:
        """Return None unless the file is a complete segment of this user, with the layout if one is given."""
        with contextlib.suppress(OSError, ValueError, struct.error), contextlib.ExitStack() as cleanup:
            fd = open_file(path, os.O_RDWR if write else os.O_RDONLY)
            cleanup.callback(os.close, fd)
            header = os.pread(fd, HEADER.size + CHECKSUM_BYTES, 0)
            magic, digest, block_bytes, shards, slots = HEADER.unpack_from(header)
            found = Layout(digest, block_bytes, shards)
            intact = magic == MAGIC and header[HEADER.size :] == xxhash.xxh3_64_digest(header[: HEADER.size])
            if intact and layout in (None, found) and os.fstat(fd).st_size == found.file_bytes(slots):
                cleanup.pop_all()
                return cls(fd, found, slots)
        return None

    def close(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def read_index(self) -> Index:
        """Return a copy of the index, in which rows may be torn or damaged: check their marks."""
        index = np.zeros((self.slots, INDEX_WORDS), np.uint64)
        with contextlib.suppress(OSError):
            os.preadv(self._fd, [index.data], INDEX_OFFSET)
        return index

    def write_entry(self, slot: int, entry: Entry) -> None:
        # An entry that stays outdated names a generation that no longer verifies, so an error costs only a miss.
        with contextlib.suppress(OSError):
            os.pwrite(self._fd, ENTRY.pack(*entry), INDEX_OFFSET + slot * ENTRY.size)

    def write_part(self, at: Location, shard: int, block: Bytes) -> bool:
        parts: list[memoryview | bytes] = [block.data, checksum(self.layout, at, shard, block)]
        try:
            return os.pwritev(self._fd, parts, self._offset(at, shard, block)) == self.layout.part_bytes
        except OSError:
            return False

    def read_part(self, at: Location, shard: int, block: Bytes) -> bool:
        """Copy a part into `block`, and return whether the copy is what was written for this location."""
        stored = bytearray(CHECKSUM_BYTES)
        try:
            size = os.preadv(self._fd, [block.data, stored], self._offset(at, shard, block))
        except OSError:
            return False
        return size == self.layout.part_bytes and stored == checksum(self.layout, at, shard, block)

    def _offset(self, at: Location, shard: int, block: Bytes) -> int:
        layout = self.layout
        if block.nbytes != layout.block_bytes or not 0 <= shard < layout.shards:
            raise ValueError(f"shard {shard} with {block.nbytes} bytes does not match {layout}")
        return INDEX_OFFSET + self.slots * ENTRY.size + (at.slot * layout.shards + shard) * layout.part_bytes


def published(index: Index, slot: int, epoch: bytes) -> Entry | None:
    """Return a slot's entry if it has the valid mark of this epoch."""
    entry = Entry(*ENTRY.unpack_from(index.data, slot * ENTRY.size))
    return entry if entry.mark == valid_mark(epoch, entry.key, entry.generation, entry.stamp) else None
