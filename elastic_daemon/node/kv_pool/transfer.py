"""Copies the blocks of a rank's running requests to another node's pool, over a connected socket. Calls block.

The sender offers its layout, the receiver responds with the number of blocks that it has room for, and the blocks
follow from the start of their sequences. Each is usable once it has arrived, so a transfer that is cut short still
saves part of the prefill.
"""

import errno
import socket
import struct
import time
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np

from elastic_daemon.node.kv_pool.epoch import current_epoch
from elastic_daemon.node.kv_pool.segment import (
    CHECKSUM_BYTES,
    Entry,
    Layout,
    Location,
    Segment,
    checksum,
    published,
    valid_mark,
)

COUNT: Final = struct.Struct("<Q")
OFFER: Final = struct.Struct("<32sQQQ")  # a layout, and the number of slots wanted
BLOCK: Final = struct.Struct("<32sQQI")  # key, generation, stamp and its checksum; then each shard's part
END: Final = bytes(BLOCK.size)
PASSES: Final = 3
"""The rank keeps computing during a transfer, so later passes send what it has added."""
SPARE_FRACTION, SPARE_SLOTS = 0.25, 16  # for those passes


@dataclass
class Stream:
    """A socket with one deadline for all calls, which raise OSError."""

    connection: socket.socket
    deadline: float

    def _limit_wait(self) -> None:
        if (remaining_s := self.deadline - time.monotonic()) <= 0:
            raise TimeoutError("timed out")
        self.connection.settimeout(remaining_s)

    def send(self, data: bytes | memoryview) -> None:
        self._limit_wait()
        self.connection.sendall(data)

    def receive_into(self, view: memoryview) -> None:
        while view:
            self._limit_wait()
            if not (size := self.connection.recv_into(view)):
                raise ConnectionResetError("the other node closed the connection")
            view = view[size:]

    def receive(self, size: int) -> bytearray:
        self.receive_into(memoryview(data := bytearray(size)))
        return data


def _running_blocks(segment: Segment, epoch: bytes) -> list[tuple[Entry, Location]]:
    """Return the published blocks of running requests, each with its entry, from the start of the sequences."""
    index = segment.read_index()
    entries = ((slot, published(index, slot, epoch)) for slot in np.flatnonzero(index[:, -1]).tolist())
    blocks = [(entry, Location("", slot, entry.generation, entry.key)) for slot, entry in entries if entry]
    return sorted(blocks, key=lambda block: block[0].position)


def send_blocks(stream: Stream, segment: Segment, directory: Path) -> None:
    """Send from a segment of the pool in `directory`, skipping blocks that do not verify. Raises OSError."""
    epoch, layout = current_epoch(directory), segment.layout
    count = len(_running_blocks(segment, epoch))
    wanted = count and count + int(count * SPARE_FRACTION) + SPARE_SLOTS
    stream.send(OFFER.pack(layout.digest, layout.block_bytes, layout.shards, wanted))
    if not wanted:
        return
    (room,) = COUNT.unpack(stream.receive(COUNT.size))
    sent: set[bytes] = set()
    for _ in range(PASSES):
        for entry, at in _running_blocks(segment, epoch):
            if len(sent) < room and at.key not in sent:
                if current_epoch(directory) != epoch:
                    raise OSError(errno.ESTALE, "the prefix cache was reset")
                if _send_block(stream, segment, at, entry.stamp):
                    sent.add(at.key)
    stream.send(END)


def _send_block(stream: Stream, segment: Segment, at: Location, stamp: int) -> bool:
    layout = segment.layout
    parts = np.empty((layout.shards, layout.part_bytes), np.uint8)
    for shard, part in enumerate(parts):
        block = part[:-CHECKSUM_BYTES]
        if not segment.read_part(at, shard, block):
            return False
        part.data[-CHECKSUM_BYTES:] = checksum(layout, at, shard, block)
    stream.send(BLOCK.pack(at.key, at.generation, stamp, zlib.crc32(COUNT.pack(stamp))))
    stream.send(parts.reshape(-1).data)
    return True


def receive_blocks(stream: Stream, path: Path, budget_bytes: int) -> Iterator[int]:
    """Store blocks in a new segment of at most `budget_bytes`, and yield the size of each.

    Raises OSError, or ValueError for damaged data. What has been yielded stays valid.
    """
    epoch = current_epoch(path.parent)  # read first, so that a reset of the prefix cache also drops what arrives later
    digest, block_bytes, shards, wanted = OFFER.unpack(stream.receive(OFFER.size))
    if not wanted:
        return
    layout = Layout(digest, block_bytes, shards)
    if not (slots := min(wanted, layout.slots_within(budget_bytes))):
        raise OSError(errno.ENOSPC, "the destination cannot spare memory for KV blocks")
    path.unlink(missing_ok=True)  # from a departure that was canceled
    with Segment.create(path, layout, slots) as segment:
        stream.send(COUNT.pack(slots))
        for slot, header in enumerate(iter(lambda: stream.receive(BLOCK.size), END)):
            if slot == slots:
                raise ValueError("the source sent more blocks than agreed")
            key, generation, stamp, stamp_checksum = BLOCK.unpack(header)
            if stamp_checksum != zlib.crc32(COUNT.pack(stamp)):
                raise ValueError("a block's stamp does not match its checksum")
            _receive_block(stream, segment, Location("", slot, generation, key))
            segment.write_entry(slot, Entry(key, generation, stamp, valid_mark(epoch, key, generation, stamp), 0))
            yield shards * block_bytes


def _receive_block(stream: Stream, segment: Segment, at: Location) -> None:
    layout = segment.layout
    block = np.empty(layout.block_bytes, np.uint8)
    for shard in range(layout.shards):
        stream.receive_into(block.data)
        if stream.receive(CHECKSUM_BYTES) != checksum(layout, at, shard, block):
            raise ValueError("a block does not match its checksum")
        if not segment.write_part(at, shard, block):
            raise OSError(errno.EIO, "a block could not be stored")
