"""Damages the KV pool during `bench.chaos`. A damaged block must be a miss, so no response may change."""

import asyncio
import contextlib
import os
import random
import time
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

import httpx

from bench.lib.kv_pool import read_moved_tokens
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.node.kv_pool.directory import list_files

INTERVAL_RANGE_S = (0.5, 3.0)
FLIPPED_BYTES = 8


class PoolFault(StrEnum):
    FLIP = "bytes flipped in a KV segment"
    DELETE = "KV segment deleted"


WEIGHTS = {PoolFault.FLIP: 15, PoolFault.DELETE: 1}
"""Deletions are rare, because a rank without a segment leaves nothing to damage until it restarts."""


def flip_bytes(path: Path, rng: random.Random) -> None:
    """Prefer the start of the file, which has the header, the index and the slots that are used first."""
    with path.open("r+b", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        for _ in range(FLIPPED_BYTES):
            offset = int(size * rng.random() ** 3)
            os.pwrite(file.fileno(), bytes(byte ^ 0xFF for byte in os.pread(file.fileno(), 1, offset)), offset)


@dataclass
class PoolFaultInjector:
    """Also adds up `moved_tokens`, which shows whether requests loaded from the pool at all."""

    daemon: DaemonHandle
    rng: random.Random
    counts: dict[str, int]
    moved_tokens: dict[str, int]
    _last_tokens: dict[str, int] = field(default_factory=dict)

    async def run(self, deadline: float) -> None:
        while time.monotonic() < deadline:
            await asyncio.sleep(self.rng.uniform(*INTERVAL_RANGE_S))
            (fault,) = self.rng.choices(list(WEIGHTS), list(WEIGHTS.values()))
            self._inject(fault, random.Random(self.rng.random()))  # the segments that exist do not affect later faults
            with contextlib.suppress(httpx.HTTPError):  # the supervisor is being replaced
                await self._count_tokens()

    def _inject(self, fault: PoolFault, rng: random.Random) -> None:
        if segments := sorted(path for paths in list_files(find_pool(self.daemon)).values() for path in paths):
            with contextlib.suppress(FileNotFoundError):  # the daemon has just deleted it
                if fault is PoolFault.FLIP:
                    flip_bytes(rng.choice(segments), rng)
                else:
                    rng.choice(segments).unlink()
                self.counts[fault] = self.counts.get(fault, 0) + 1

    async def _count_tokens(self) -> None:
        for how, count in (await read_moved_tokens(self.daemon)).items():
            last, self._last_tokens[how] = self._last_tokens.get(how, 0), count
            added = count - last if count >= last else count  # a new supervisor counts from 0
            self.moved_tokens[how] = self.moved_tokens.get(how, 0) + added


def find_pool(daemon: DaemonHandle) -> Path:
    """Return the directory of a running daemon's pool, which does not exist if it has none."""
    return (daemon.control.runtime_dir / "scratch" / "kv-pool").resolve()
