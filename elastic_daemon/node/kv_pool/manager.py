"""Manages the KV pool of one node: its size, each rank's share, and dead segments."""

import asyncio
import contextlib
import os
import time
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from elastic_daemon.checkpoint.size.estimate import read_model_size
from elastic_daemon.concurrency import run_in_daemon_thread
from elastic_daemon.controller.placement import PlacementError
from elastic_daemon.controller.protocol import Identity
from elastic_daemon.errors import ConfigError
from elastic_daemon.node.kv_pool import sizing
from elastic_daemon.node.kv_pool.directory import list_files, measure_room
from elastic_daemon.node.kv_pool.files import delete_file
from elastic_daemon.node.kv_pool.sizing import GIB, MIB, Demand, PoolSize
from elastic_daemon.node.resources import is_memory_backed
from elastic_daemon.node.runtime.directory import RuntimePaths
from elastic_daemon.settings.schema import Device
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire.zygote_messages import Configure, ForkRank, ModelInfo

log = structlog.get_logger(__name__)

PROCESS_BYTES: Final = {Device.CPU: 512 * MIB, Device.CUDA: 4 * GIB}
"""An allowance for the host memory of one shard, without weights and KV cache."""
NCCL_TMPFS_BYTES: Final = 256 * MIB
"""An allowance for the files that NCCL creates in /dev/shm, per GPU."""

IDLE_INTERVAL_S, BUSY_INTERVAL_S = 0.5, 0.05
"""Between checks. While a dead rank's segment exists, its successor may be filling the memory."""


def estimate_demand(runtime: RuntimePaths, request: Configure, model: ModelInfo, ranks: int) -> Demand:
    """Return what a node needs to start `ranks` ranks. Raise OSError."""
    try:
        size = read_model_size(Path(model.directory or os.devnull))
        weight_bytes = int(size.bytes_with(model.slots))
        copy_bytes = int(min(size.experts, ranks * model.slots) * size.layers * size.expert_bytes)
    except (ConfigError, PlacementError):  # an unknown layout: assume that each rank holds everything
        weight_bytes = copy_bytes = sum(file.size for file in model.files.values())
    on_cpu = request.device is Device.CPU
    copy_bytes = copy_bytes if is_memory_backed(runtime.stable_path) else 0
    shares_tmpfs = runtime.stable_path.stat().st_dev == runtime.kv_pool_dir.stat().st_dev
    return Demand(
        ranks=ranks,
        dead_ranks=sizing.count_dead_ranks(ranks, request.survive_losses),
        rank_bytes=model.tp_size * PROCESS_BYTES[request.device] + (weight_bytes + model.kv_cache_bytes) * on_cpu,
        rank_tmpfs_bytes=0 if on_cpu else model.tp_size * NCCL_TMPFS_BYTES,
        copy_bytes=copy_bytes,
        copy_tmpfs_bytes=copy_bytes if shares_tmpfs else 0,
        offload_bytes=model.kv_offload_bytes,
    )


def plan_pool(runtime: RuntimePaths, request: Configure, model: ModelInfo, ranks: int) -> tuple[PoolSize, Demand]:
    """Size the pool of a node that has yet to start its `ranks` ranks. Raise ConfigError if a size cannot be met."""
    if model.kv_pool_refusal or not ranks:
        return PoolSize(0, model.kv_pool_refusal or "this node has no ranks"), Demand(ranks)

    def refuse(reason: str) -> tuple[PoolSize, Demand]:
        if request.kv_pool_bytes:
            raise ConfigError(f"--kv-pool-size: {reason}")
        return PoolSize(0, reason), Demand(ranks)

    if not runtime.stable_path.is_relative_to("/proc"):
        return refuse("ranks cannot open the files of the master process or agent through /proc")
    try:
        room, demand = measure_room(runtime.kv_pool_dir), estimate_demand(runtime, request, model, ranks)
    except OSError as error:
        return refuse(f"neither /dev/shm nor the runtime directory is a usable tmpfs ({error.strerror})")
    if request.kv_pool_bytes:
        return sizing.check_size(room, demand, request.kv_pool_bytes), demand
    return sizing.size_automatically(room, demand, model.kv_cache_bytes, model.kv_bytes_per_token), demand


@dataclass(frozen=True)
class PoolSnapshot:
    """The pool's size per rank, and the demand that it was computed for. All other state is in the directory."""

    rank_bytes: int
    demand: Demand


class NodePool:
    """`live` returns the node's ranks that have not exited. `is_awaited` tells whether moved requests have yet to
    resume."""

    def __init__(
        self,
        runtime: RuntimePaths,
        events: EventLog,
        live: Callable[[], Collection[Identity]],
        is_awaited: Callable[[], bool],
        snapshot: PoolSnapshot | None = None,
    ) -> None:
        self._events = events
        self._runtime = runtime
        self._live = live
        self._is_awaited = is_awaited
        self.rank_bytes = 0 if snapshot is None else snapshot.rank_bytes
        self.demand = Demand(0) if snapshot is None else snapshot.demand
        self._starting: set[int] = set()  # forked, and yet to allocate
        self._died_at: dict[int, float] = {}
        self._awaited_at = 0.0

    @property
    def snapshot(self) -> PoolSnapshot:
        return PoolSnapshot(self.rank_bytes, self.demand)

    async def configure(self, request: Configure, model: ModelInfo, ranks: int, off_reason: str = "") -> None:
        """Size the pool before any of the node's `ranks` ranks starts. Raise ConfigError."""
        size, self.demand = PoolSize(0, off_reason or "the head node has turned it off"), Demand(ranks)
        if request.kv_pool:
            size, self.demand = await run_in_daemon_thread(lambda: plan_pool(self._runtime, request, model, ranks))
        self.rank_bytes = size.rank_bytes
        fields = {"bytes_per_rank": size.rank_bytes, "max_bytes": size.rank_bytes * self.demand.segments}
        self._events.record("kv_pool_configured", {**fields, "reason": size.reason or None})

    async def make_room(self) -> None:
        """Delete the dead segments that stand in the way of one more rank. Call `assign` next, without yielding.

        A rank never enlarges its segment, so it comes first. If memory is short, moved requests get a moment to load.
        """
        tried: set[int] = set()
        while self.rank_bytes:
            now = time.monotonic()
            files = self._find_dead(now)
            if not (dead := sorted(files.keys() - tried, key=lambda one: (self._died_at[one], one))):
                return
            if len(dead) <= self.demand.count_dead_allowed(len(self._running()) + 1):
                if self._next_share() == self.rank_bytes:
                    return
                if now - self._died_at[dead[0]] < sizing.RELEASE_DELAY_S and self._is_awaited():
                    await asyncio.sleep(BUSY_INTERVAL_S)
                    continue
            tried.add(dead[0])
            await run_in_daemon_thread(partial(_delete, [files[dead[0]]]))

    def assign(self, request: ForkRank) -> ForkRank:
        """Add the directory and the rank's share, which shrinks if the starting ranks would otherwise lack memory."""
        if not self.rank_bytes:
            return request
        size = self._next_share()
        if size < self.rank_bytes:
            log.warning("kv_pool_reduced", rank=request.rank, bytes=size, reason="memory or the tmpfs is short")
        if size < self.demand.offload_bytes:  # offloading takes its size regardless, so it must use private memory
            return request
        if size:
            self._starting.add(request.incarnation)
        return replace(request, kv_pool_dir=str(self._runtime.kv_pool_dir), kv_pool_bytes=size)

    def _next_share(self) -> int:
        directory = self._runtime.kv_pool_dir
        self._starting -= list_files(directory).keys()
        demand = replace(self.demand, ranks=len(self._starting) + 1, dead_ranks=0)
        try:
            return min(self.rank_bytes, sizing.largest_segment(measure_room(directory), demand))
        except OSError:
            return 0

    def _running(self) -> set[int]:
        return self._starting.union(incarnation for _, incarnation in self._live())

    def _find_dead(self, now: float) -> dict[int, list[Path]]:
        """Return the files of each dead incarnation, and note when it was first found dead."""
        running = self._running()
        dead = {one: paths for one, paths in list_files(self._runtime.kv_pool_dir).items() if one not in running}
        self._died_at = {one: self._died_at.get(one, now) for one in dead}
        return dead

    def on_rank_exit(self, identity: Identity) -> None:
        self._starting.discard(identity[1])

    def clear(self) -> None:
        """Delete all segments, because their ranks were killed and incarnation numbers may be reused."""
        self._starting.clear()
        self._died_at.clear()
        _delete(list_files(self._runtime.kv_pool_dir).values())

    async def run(self) -> None:
        while True:
            await asyncio.sleep(await self.check(time.monotonic()))

    async def check(self, now: float) -> float:
        """Delete the segments that must go, and return the seconds until the next check."""
        if not (files := self._find_dead(now)):
            return IDLE_INTERVAL_S
        if self._is_awaited():
            self._awaited_at = now
        with contextlib.suppress(OSError):
            room = measure_room(self._runtime.kv_pool_dir)
            allowed = self.demand.count_dead_allowed(len(self._running()))
            if deletions := sizing.choose_deletions(self._died_at, self._awaited_at, room, now, allowed):
                # Freeing a GiB takes about 0.1 s, which must not delay a fence.
                await run_in_daemon_thread(lambda: _delete(files[incarnation] for incarnation in deletions))
        return BUSY_INTERVAL_S


def _delete(files: Iterable[list[Path]]) -> None:
    for paths in files:
        for path in paths:
            delete_file(path)
