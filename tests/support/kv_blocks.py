"""KV blocks whose bytes follow from their keys, so that any read from a pool can be checked."""

import hashlib
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from elastic_daemon.node.kv_pool.pool import Pool, ShardIO
from elastic_daemon.node.kv_pool.segment import Bytes, Layout, Location

LAYOUT = Layout(b"m" * 32, block_bytes=48, shards=2)


def make_keys(request: str, count: int) -> list[bytes]:
    return [f"{request}:{position}".encode() for position in range(count)]


def content(key: bytes, shard: int, layout: Layout) -> Bytes:
    return np.resize(np.frombuffer(hashlib.sha256(key + bytes([shard])).digest(), np.uint8), layout.block_bytes)


def make_writer(directory: Path, slots: int, name: str = "1-0.kv", layout: Layout = LAYOUT) -> Pool:
    pool = Pool(directory, layout)
    assert pool.create_segment(name, layout.file_bytes(slots)) == slots
    return pool


def write(pool: Pool, reserved: dict[bytes, Location], *, invalid: bool = False) -> None:
    """Write as each shard's worker would. An aborted step writes `invalid` data."""
    for shard in range(pool.layout.shards):
        rows = [content(key + b"?" * invalid, shard, pool.layout) for key in reserved]
        ShardIO(pool.directory, pool.layout, shard).write(list(reserved.values()), rows)


def store(pool: Pool, request: str, count: int) -> list[bytes]:
    """Store the first blocks of a running request, and return their keys."""
    keys = make_keys(request, count)
    write(pool, reserved := pool.reserve(request, keys, range(count)))
    pool.publish(reserved.values())
    return keys


def read(pool: Pool, key: bytes, at: Location) -> bool:
    """Return whether all shards of a block verify. Fail if one does with the wrong bytes."""
    verified = []
    for shard in range(pool.layout.shards):
        rows = np.zeros((1, pool.layout.block_bytes), np.uint8)
        verified += ShardIO(pool.directory, pool.layout, shard).read([at], rows)
        assert not verified[-1] or np.array_equal(rows[0], content(key, shard, pool.layout)), f"wrong block for {key!r}"
    return all(verified)


def loadable(pool: Pool, keys: Sequence[bytes]) -> list[bytes]:
    pool.refresh()
    return [key for key in keys if (at := pool.find(key)) is not None and read(pool, key, at)]
