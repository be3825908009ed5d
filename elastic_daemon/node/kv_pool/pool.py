"""A rank's access to the pool: `Pool` in the scheduler keeps the index, and `ShardIO` in each worker moves bytes."""

import contextlib
import errno
import hashlib
import itertools
import os
import secrets
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

import numpy as np

from elastic_daemon.node.kv_pool.epoch import current_epoch, invalidate_all
from elastic_daemon.node.kv_pool.eviction import Block, SlotTable
from elastic_daemon.node.kv_pool.segment import (
    INDEX_WORDS,
    SUFFIX,
    Bytes,
    Entry,
    Index,
    Layout,
    Location,
    Segment,
    published,
    valid_mark,
)

EMPTY = Entry(b"", 0, 0, 0, 0)

StampFilter = Callable[[int], bool]
"""Returns whether a request may use a block with a given stamp."""


def _any_stamp(_: int) -> bool:
    return True


class PeerIndex:
    """A copy of another segment's index, with a hash table that is updated only for the rows that changed."""

    def __init__(self, slots: int) -> None:
        self.rows: Index = np.zeros((slots, INDEX_WORDS), np.uint64)
        self.rejected: dict[int, int] = {}  # the generation that failed to load, by slot
        self._slots: dict[int, int] = {}  # by the first word of the key

    def update(self, rows: Index) -> None:
        changed = np.flatnonzero((rows != self.rows).any(axis=1))
        for word, slot in zip(self.rows[changed, 0].tolist(), changed.tolist(), strict=True):
            if self._slots.get(word) == slot:
                del self._slots[word]
        self._slots.update(zip(rows[changed, 0].tolist(), changed.tolist(), strict=True))
        self.rows = rows

    def find(self, name: str, key: bytes, epoch: bytes, may_read: StampFilter) -> Location | None:
        slot = self._slots.get(int.from_bytes(key[:8], "little"))
        if slot is None or (entry := published(self.rows, slot, epoch)) is None:
            return None
        usable = entry.key == key and self.rejected.get(slot) != entry.generation and may_read(entry.stamp)
        return Location(name, slot, entry.generation, key) if usable else None


class Pool:
    """Finds blocks in all segments of a directory, and is the only writer of one segment's index. Not thread-safe."""

    def __init__(self, directory: Path, layout: Layout) -> None:
        self.directory = directory
        self.layout = layout
        self._name = ""
        self._segment: Segment | None = None
        self._table = SlotTable(0)
        self._peers: dict[str, PeerIndex] = {}
        self._epoch = current_epoch(directory)
        self._key_prefix = b""
        # A random start keeps a location from verifying in a later file of the same name.
        self._generations = itertools.count(secrets.randbits(62))

    def create_segment(self, name: str, budget_bytes: int) -> int:
        """Allocate this rank's segment and return its number of slots. After an OSError, the pool can still read."""
        if not name.endswith(SUFFIX):
            raise ValueError(f"peers would not find the segment {name!r}")
        if not (slots := self.layout.slots_within(budget_bytes)):
            raise OSError(errno.ENOSPC, f"{budget_bytes} bytes are too few for one KV block")
        self._segment = Segment.create(self.directory / name, self.layout, slots)
        self._name, self._table = name, SlotTable(slots)
        return slots

    def close(self) -> None:
        """Stop writing. The segment stays, for the ranks that take over the requests."""
        if self._segment is not None:
            self._segment.close()
        self._segment, self._table = None, SlotTable(0)

    def set_cache_generation(self, generation: int) -> None:
        """Use only the blocks of this generation. It is part of their keys, so it holds wherever they are copied."""
        if (prefix := b"generation %d:" % generation if generation else b"") != self._key_prefix:
            self._key_prefix = prefix
            self._remove_all()

    def refresh(self) -> None:
        """See the segments and blocks that peers have added or removed. Call it before a request's lookups."""
        self._follow_epoch()
        known, self._peers = self._peers, {}
        names: list[str] = []
        with contextlib.suppress(OSError):
            names = sorted(name for name in os.listdir(self.directory) if name.endswith(SUFFIX) and name != self._name)
        for name in names:
            if (segment := Segment.open(self.directory / name, self.layout)) is None:
                continue
            with segment:
                peer = known.get(name)
                if peer is None or len(peer.rows) != segment.slots:
                    peer = PeerIndex(segment.slots)
                peer.update(segment.read_index())
                self._peers[name] = peer

    def find(self, key: bytes, may_read: StampFilter = _any_stamp) -> Location | None:
        """Return where a block was published, without I/O. Only reading it shows whether it is still there."""
        key = self._stored_key(key)
        if (block := self._table.blocks.get(key)) is not None and block.written and may_read(block.stamp):
            return Location(self._name, block.slot, block.generation, key)
        for name, peer in self._peers.items():
            if (location := peer.find(name, key, self._epoch, may_read)) is not None:
                return location
        return None

    def hold(self, request: str, keys: Iterable[bytes]) -> None:
        """Keep those of a running request's blocks that this segment has, in preference to others, until `release`."""
        for key in map(self._stored_key, keys):
            if key in self._table.blocks and self._table.hold(request, key):
                self._write_entry(key)

    def release(self, request: str) -> None:
        for key in self._table.release(request):
            self._write_entry(key)

    def reserve(
        self,
        request: str,
        keys: Sequence[bytes],
        positions: Sequence[int],
        stamp: int = 0,
        may_read: StampFilter = _any_stamp,
    ) -> dict[bytes, Location]:
        """Hold a request's blocks, and return slots for those that this segment lacks, as far as there is room.

        Blocks that only a peer has are stored again, since its segment can be deleted at any time. So are those that
        the request may not read. Each location must later be passed to `publish` or `discard`.
        """
        self._follow_epoch()
        self.hold(request, keys)
        reserved = {}
        for position, key in sorted(zip(positions, keys, strict=True)):
            if (old := self._table.blocks.get(stored := self._stored_key(key))) is not None:
                if may_read(old.stamp):
                    continue
                self._table.remove(stored)
            if (block := self._table.allocate(request, stored, position)) is None:
                break
            for holder in () if old is None else old.requests:  # the new content serves them too
                self._table.hold(holder, stored)
            block.generation, block.stamp = next(self._generations), stamp
            self._write_entry(stored)
            reserved[key] = Location(self._name, block.slot, block.generation, stored)
        return {key: reserved[key] for key in keys if key in reserved}

    def publish(self, locations: Iterable[Location]) -> None:
        """Make blocks visible, once all shards have written them and their step is known not to have been aborted."""
        for at in locations:
            if (block := self._own(at)) is not None and not block.written:
                self._table.mark_written(at.key)
                self._write_entry(at.key)

    def discard(self, locations: Iterable[Location]) -> None:
        """Give up reservations, or blocks that failed to load, so that `find` does not return them again."""
        for at in locations:
            if self._own(at) is not None:
                self._remove(at.key)
            elif at.segment in self._peers:
                self._peers[at.segment].rejected[at.slot] = at.generation

    def invalidate_all(self) -> None:
        """Drop all blocks on the node, and this rank's reservations."""
        invalidate_all(self.directory)
        self._follow_epoch()

    def _follow_epoch(self) -> None:
        if (epoch := current_epoch(self.directory)) != self._epoch:
            self._epoch = epoch
            self._remove_all()

    def _stored_key(self, key: bytes) -> bytes:
        """Give keys one length, whichever hash function vLLM uses."""
        return hashlib.sha256(self._key_prefix + key).digest()

    def _remove_all(self) -> None:
        for key in list(self._table.blocks):
            self._remove(key)

    def _own(self, at: Location) -> Block | None:
        block = self._table.blocks.get(at.key)
        return block if block and (at.segment, at.generation) == (self._name, block.generation) else None

    def _remove(self, key: bytes) -> None:
        assert self._segment is not None
        self._segment.write_entry(self._table.blocks[key].slot, EMPTY)
        self._table.remove(key)

    def _write_entry(self, key: bytes) -> None:
        assert self._segment is not None
        block = self._table.blocks[key]
        mark = valid_mark(self._epoch, key, block.generation, block.stamp) if block.written else 0
        position = block.position + 1 if block.requests else 0
        self._segment.write_entry(block.slot, Entry(key, block.generation, block.stamp, mark, position))


class ShardIO:
    """Copies one shard's part of blocks, as rows of `layout.block_bytes` bytes. Stateless, so any thread can use it."""

    def __init__(self, directory: Path, layout: Layout, shard: int) -> None:
        self.directory = directory
        self.layout = layout
        self.shard = shard

    def write(self, locations: Sequence[Location], rows: Bytes | Sequence[Bytes]) -> list[bool]:
        """Write to reserved locations, and return which writes succeeded."""
        return self._copy(Segment.write_part, locations, rows, write=True)

    def read(self, locations: Sequence[Location], rows: Bytes | Sequence[Bytes]) -> list[bool]:
        """Fill the rows, and return which are verified. The others hold arbitrary bytes."""
        return self._copy(Segment.read_part, locations, rows, write=False)

    def _copy(
        self,
        copy: Callable[[Segment, Location, int, Bytes], bool],
        locations: Sequence[Location],
        rows: Bytes | Sequence[Bytes],
        *,
        write: bool,
    ) -> list[bool]:
        with contextlib.ExitStack() as cleanup:
            segments = {
                name: cleanup.enter_context(segment)
                for name in {at.segment for at in locations}
                if (segment := Segment.open(self.directory / name, self.layout, write=write)) is not None
            }
            return [
                at.segment in segments and copy(segments[at.segment], at, self.shard, row)
                for at, row in zip(locations, rows, strict=True)
            ]
