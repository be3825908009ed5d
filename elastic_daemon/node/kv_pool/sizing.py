"""Decides how much host memory the KV pool takes on a node, and when it gives memory back. All functions are pure.

The kernel cannot reclaim a segment, and a running rank never shrinks its own, so everything else is reserved first.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from elastic_daemon.errors import ConfigError
from elastic_daemon.node.resources import RESERVE_FRACTION, Capacity

MIB: Final = 1 << 20
GIB: Final = 1 << 30

AUTO_FRACTION: Final = 0.5
"""The share of the spare memory that `auto` takes. The rest covers errors in the estimate of a rank's memory."""
AUTO_RESERVE_FRACTION: Final = 0.2
"""What `auto` leaves free. With less, a node starts to evict its copies of experts."""
MIN_AUTO_TOKENS: Final = 4096
"""A segment for fewer tokens saves too little prefill."""

RELEASE_DELAY_S: Final = 5.0
"""How long a dead rank's segment stays after the last moved request has resumed. Reports of moves can lag."""
RETENTION_TIMEOUT_S: Final = 300.0


class Room(NamedTuple):
    """The limits on a node: the machine's memory and its cgroups, and the tmpfs of the pool."""

    memory: Sequence[Capacity]
    tmpfs: Capacity


@dataclass(frozen=True)
class Demand:
    """What a node has yet to allocate. Each of its `ranks` needs `rank_bytes` of memory, `rank_tmpfs_bytes` of the
    tmpfs and a segment. The segments of `dead_ranks` more stay while their successors start.

    Only `auto` leaves room for the copies of experts, which are optional: `copy_bytes` of memory, of which
    `copy_tmpfs_bytes` are on the pool's tmpfs. A segment also serves `--kv-offloading-size`, so it needs at least
    `offload_bytes`.
    """

    ranks: int
    dead_ranks: int = 0
    rank_bytes: int = 0
    rank_tmpfs_bytes: int = 0
    copy_bytes: int = 0
    copy_tmpfs_bytes: int = 0
    offload_bytes: int = 0

    @property
    def segments(self) -> int:
        return self.ranks + self.dead_ranks

    def count_dead_allowed(self, running: int) -> int:
        """Return how many dead ranks may keep their segments beside those of the `running` ranks."""
        return max(self.segments - running, self.dead_ranks)


class PoolSize(NamedTuple):
    """The bytes per rank, and the `reason` if they are 0 or less than would be useful."""

    rank_bytes: int
    reason: str = ""


def count_dead_ranks(ranks: int, survive_losses: int) -> int:
    """Return the number of dead ranks whose segments a node with `ranks` ranks plans for."""
    return min(ranks, max(survive_losses, 1))


def _spare_bytes(room: Room, demand: Demand, *, auto: bool) -> tuple[int, int]:
    """Return the bytes that all segments together may take of the memory, and of the tmpfs."""
    reserve = AUTO_RESERVE_FRACTION if auto else RESERVE_FRACTION
    memory = min(limit.free - reserve * limit.total for limit in room.memory) - demand.ranks * demand.rank_bytes
    tmpfs = room.tmpfs.free - reserve * room.tmpfs.total - demand.ranks * demand.rank_tmpfs_bytes
    if auto:
        memory, tmpfs = AUTO_FRACTION * (memory - demand.copy_bytes), AUTO_FRACTION * (tmpfs - demand.copy_tmpfs_bytes)
    return max(int(memory), 0), max(int(tmpfs), 0)


def largest_segment(room: Room, demand: Demand, *, auto: bool = False) -> int:
    """Return the most bytes per rank that fit, in whole MiB."""
    return min(_spare_bytes(room, demand, auto=auto)) // demand.segments // MIB * MIB


def size_automatically(room: Room, demand: Demand, kv_cache_bytes: int, kv_bytes_per_token: int) -> PoolSize:
    """Return the size for `auto`. A rank's running requests fit in its KV cache, so more than that is of no use."""
    if not kv_cache_bytes:
        return PoolSize(0, "the size of the KV cache is unknown: set --kv-pool-size")
    useful = max(kv_cache_bytes, demand.offload_bytes)
    if (size := min(largest_segment(room, demand, auto=True), useful)) == useful:
        return PoolSize(size)
    memory, tmpfs = _spare_bytes(room, demand, auto=True)
    reason = (
        f"the tmpfs has only {room.tmpfs.free // MIB} MiB free: enlarge /dev/shm"
        if tmpfs < memory
        else f"only {memory // MIB} MiB of memory can be spared beside {demand.ranks} ranks"
    )
    return PoolSize(size if size >= max(MIN_AUTO_TOKENS * kv_bytes_per_token, demand.offload_bytes) else 0, reason)


def check_size(room: Room, demand: Demand, size: int) -> PoolSize:
    """Return an explicit size. Raise ConfigError if it does not fit."""
    segment = max(size, demand.offload_bytes)
    needed, (memory, tmpfs) = segment * demand.segments, _spare_bytes(room, demand, auto=False)
    if needed <= min(memory, tmpfs):
        return PoolSize(segment)
    largest = min(memory, tmpfs) // demand.segments * 1000 // GIB / 1000  # rounded down, so that it fits
    advice = f"{largest:.3f} or less" if largest * GIB >= max(demand.offload_bytes, 1) else "off"
    remedies = ["provide more memory"] if memory < needed else []
    if tmpfs < needed:
        used = room.tmpfs.total - room.tmpfs.free + demand.ranks * demand.rank_tmpfs_bytes
        remedies.append(f"enlarge /dev/shm to {math.ceil((used + needed) / (1 - RESERVE_FRACTION) / MIB) + 1} MiB")
    raise ConfigError(
        f"--kv-pool-size needs {needed / GIB:.2f} GiB on this node: {segment / GIB:.4g} GiB for each of {demand.ranks} "
        f"ranks and {demand.dead_ranks} dead ones. Only {memory / GIB:.2f} GiB of memory and {tmpfs / GIB:.2f} GiB of "
        f"the tmpfs can be spared. Pass --kv-pool-size {advice}, or {' and '.join(remedies)}"
    )


def choose_deletions(
    died_at: Mapping[int, float], awaited_at: float, room: Room, now: float, allowed: int
) -> list[int]:
    """Return the dead incarnations whose segments go now. `awaited_at` is when a moved request last had to resume.

    Only the newest `allowed` ones may stay. Under pressure the oldest goes, ahead of the copies of experts that a
    recovery needs. The caller then asks again.
    """
    oldest_first = sorted(died_at, key=lambda one: (died_at[one], one))
    due = [
        one
        for place, one in enumerate(oldest_first)
        if place < len(oldest_first) - allowed
        or now - max(died_at[one], awaited_at) >= RELEASE_DELAY_S
        or now - died_at[one] >= RETENTION_TIMEOUT_S
    ]
    is_short = any(limit.free < RESERVE_FRACTION * limit.total for limit in (*room.memory, room.tmpfs))
    return due or (oldest_first[:1] if is_short else [])
