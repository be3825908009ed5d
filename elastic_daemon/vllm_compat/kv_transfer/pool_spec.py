"""The KV pool as a medium of vLLM's offloading connector: its spec, its manager and its worker."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from vllm.v1.kv_offload.base import (
    CanonicalKVCaches,
    LoadStoreSpec,
    LookupResult,
    OffloadingManager,
    OffloadingSpec,
    OffloadingWorker,
    OffloadKey,
    ReqContext,
    RequestOffloadingContext,
    TransferResult,
    get_offload_group_idx,
)
from vllm.v1.kv_offload.config import OffloadingConfig
from vllm.v1.metrics.cache_hit_source import CacheHitSource

from elastic_daemon.node.kv_pool.pool import Pool, ShardIO
from elastic_daemon.node.kv_pool.segment import Layout, Location
from elastic_daemon.vllm_compat.kv_transfer.block_copier import BlockCopier

OPTIONS_KEY: Final = "kv_pool"


class PoolOptions(NamedTuple):
    """What one process of a rank knows about the pool."""

    directory: str
    incarnation: int
    budget_bytes: int
    model_digest: str
    shard: int = 0
    offloads: bool = False
    """The pool also serves `--kv-offloading-size`, so every request stores and loads."""


class BlockCopy(NamedTuple):
    """A block of the KV cache, and its place in the pool."""

    group: int
    block_id: int
    location: Location


@dataclass
class PoolLoadSpec(LoadStoreSpec):
    groups: list[int]
    locations: list[Location]
    block_ids: list[int] = field(default_factory=list)
    """Set by the connector, because vLLM 0.36 gives a worker only addresses."""


class PoolSpec(OffloadingSpec):
    extra_config_keys = frozenset({OPTIONS_KEY})  # vLLM 0.36 refuses options that a spec does not declare

    def __init__(self, config: OffloadingConfig) -> None:
        super().__init__(config)
        self.options: PoolOptions = config.extra_config[OPTIONS_KEY]
        groups = [(group.group_id, group.tokens_per_block, group.layer_names) for group in config.groups]
        identity = repr((self.options.model_digest, groups, config.cache.tokens_per_hash, config.kv_cache_layout))
        digest = hashlib.sha256(identity.encode()).digest()
        self.layout = Layout(digest, config.worker_kv_bytes_per_block, config.parallel.world_size)
        self.directory = Path(self.options.directory)

    def get_manager(self) -> PoolManager:
        return PoolManager(Pool(self.directory, self.layout))

    def get_worker(self, kv_caches: CanonicalKVCaches) -> PoolWorker:
        io = ShardIO(self.directory, self.layout, self.options.shard)
        group_ids = [group.group_id for group in self.config.groups]
        return PoolWorker(io, BlockCopier(kv_caches, group_ids, self.layout.block_bytes))


class PoolManager(OffloadingManager):
    """Answers vLLM's lookups from all segments of the node."""

    def __init__(self, pool: Pool) -> None:
        super().__init__()
        self.pool = pool
        self.loads: dict[str, list[Location]] = {}
        """The blocks that each request is loading."""
        self.may_read: Callable[[ReqContext, int], bool] = lambda _context, _stamp: True

    def _find(self, key: OffloadKey, context: ReqContext) -> Location | None:
        return self.pool.find(key, partial(self.may_read, context))

    def on_new_request(self, req_context: ReqContext) -> RequestOffloadingContext:
        return RequestOffloadingContext()

    def lookup(self, key: OffloadKey, req_context: ReqContext) -> LookupResult:
        return LookupResult.MISS if self._find(key, req_context) is None else LookupResult.HIT

    def get_load_source(self, key: OffloadKey, req_context: ReqContext) -> CacheHitSource:
        return CacheHitSource.HOST

    def commit_hits(
        self, keys: Collection[OffloadKey], req_context: ReqContext
    ) -> dict[OffloadKey, CacheHitSource] | None:
        """Takes the place of `get_load_source` in vLLM 0.36. It pins nothing, because every read is verified."""
        return {key: self.get_load_source(key, req_context) for key in keys} or None

    def on_step_end(self, context: Any) -> Any:
        """Tell vLLM 0.36 that there is no pending work, and nothing to report."""
        from vllm.v1.kv_offload.base import StepResult

        return StepResult()

    def prepare_load(self, keys: Collection[OffloadKey], req_context: ReqContext) -> PoolLoadSpec:
        """Locate blocks that were just looked up. A slot that is reused before the read fails its checksum."""
        locations = [location for key in keys if (location := self._find(key, req_context)) is not None]
        assert len(locations) == len(keys), "the pool does not change between a lookup and its load"
        self.loads[req_context.req_id] = locations
        return PoolLoadSpec([get_offload_group_idx(key) for key in keys], locations)

    def complete_load(self, keys: Collection[OffloadKey], req_context: ReqContext) -> None:
        """Do nothing: a load pins no block."""

    def prepare_store(self, *_: Any, **__: Any) -> None:
        """Decline: vLLM plans a store before its step runs, and `BlockSaver` stores after it."""

    def discard_unreadable(self, locations: Sequence[Location]) -> int:
        """Make the blocks that failed a load a miss, and return their number. The retry loads the others."""
        pool, bad = self.pool, set[Location]()
        rows = [np.empty(pool.layout.block_bytes, np.uint8)] * len(locations)
        for shard in range(pool.layout.shards):
            verified = ShardIO(pool.directory, pool.layout, shard).read(locations, rows)
            bad.update(at for at, intact in zip(locations, verified, strict=True) if not intact)
        pool.discard(bad or locations)  # if only the worker cannot read them, it would retry forever
        return len(bad or locations)


class PoolWorker(OffloadingWorker):
    """Copies one shard's blocks between the KV cache and the pool, synchronously. Untested on GPUs."""

    def __init__(self, io: ShardIO, copier: BlockCopier) -> None:
        self._io, self._copier = io, copier
        self._finished: list[TransferResult] = []
        self.failed_jobs: set[int] = set()

    def store(self, copies: Sequence[BlockCopy], is_valid: Callable[[], bool] = lambda: True) -> bool:
        """Write blocks to their slots, unless `is_valid` returns False once they have been read."""
        for groups, block_ids, locations in self._iter_batches(copies):
            self._copier.read(groups, block_ids)
            if not (is_valid() and all(self._io.write(locations, self._copier.rows[: len(locations)]))):
                return False
        return True

    def load(self, copies: Sequence[BlockCopy]) -> bool:
        """Read blocks, and return whether all were intact. Unverified bytes, possibly NaN, never reach the cache."""
        for groups, block_ids, locations in self._iter_batches(copies):
            if not all(self._io.read(locations, self._copier.rows[: len(locations)])):
                return False
            self._copier.write(groups, block_ids)
        return True

    def _iter_batches(self, copies: Sequence[BlockCopy]) -> Iterator[tuple[list[int], list[int], list[Location]]]:
        """Yield the groups, block ids and locations of as many copies as the copier's buffer holds."""
        size = len(self._copier.rows)
        for start in range(0, len(copies), size):
            batch = copies[start : start + size]
            yield [c.group for c in batch], [c.block_id for c in batch], [c.location for c in batch]

    def submit_load(self, job_id: int, src_spec: PoolLoadSpec, *_: Any) -> bool:
        """Load, and report success in any case, because vLLM 0.32 asserts it. The connector reads `failed_jobs`."""
        started = time.monotonic()
        copies = [BlockCopy(*row) for row in zip(src_spec.groups, src_spec.block_ids, src_spec.locations, strict=True)]
        if not self.load(copies):
            self.failed_jobs.add(job_id)
        size = len(copies) * self._io.layout.block_bytes
        self._finished.append(TransferResult(job_id, True, size, time.monotonic() - started))
        return True

    def submit_store(self, *_: Any) -> bool:
        return False  # the manager gives vLLM nothing to store

    def get_finished(self) -> list[TransferResult]:
        done, self._finished = self._finished, []
        return done

    def wait(self, job_ids: set[int]) -> None:
        """Do nothing: no copy is ever in flight."""

    def make_compute_wait(self, job_ids: set[int]) -> None:
        """Do nothing: no copy is ever in flight."""
