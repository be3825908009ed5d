"""The offloading connector on the KV pool, from which a rank loads the blocks of the requests that it takes over."""

import time
from collections.abc import Callable, Collection
from typing import Any, Final, cast

import structlog
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer import get_kv_transfer_group
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole, KVConnectorTransferResults
from vllm.distributed.kv_transfer.kv_connector.v1.metrics import KVConnectorStats
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import (
    OffloadingConnectorMetadata,
    OffloadingWorkerMetadata,
)
from vllm.v1.core.kv_cache_manager import KVCacheManager
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import Request

from elastic_daemon.node.kv_pool.directory import affordable_bytes, segment_path
from elastic_daemon.node.kv_pool.limits import MIN_TOKENS
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.kv_transfer.offloading import ElasticOffloadingConnector
from elastic_daemon.vllm_compat.kv_transfer.pool_saver import BlockSaver
from elastic_daemon.vllm_compat.kv_transfer.pool_spec import OPTIONS_KEY, BlockCopy, PoolManager, PoolOptions
from elastic_daemon.vllm_compat.kv_transfer.provenance import Provenance
from elastic_daemon.wire.engine_ids import is_retry_attempt

log = structlog.get_logger(__name__)

USAGE_INTERVAL_S: Final = 0.5


class NoTransfers(OffloadingConnectorMetadata):
    """The metadata of a step in which a worker has nothing to start or to report."""


NO_TRANSFERS: Final = NoTransfers(load_jobs={}, store_jobs={})


class PoolStats(KVConnectorStats):
    def is_empty(self) -> bool:
        return not self.data


def store_blocks(copies: list[BlockCopy], is_valid: Callable[[], bool] = lambda: True) -> bool:
    """Write this process's shard of blocks to the pool."""
    return bool(get_kv_transfer_group().connector_worker.worker.store(copies, is_valid))


class PoolConnector(ElasticOffloadingConnector):
    """Lets vLLM look up and load blocks, and stores them through `BlockSaver`.

    vLLM's side learns of a request only when it may load, and of a step only when there is a load to start. Without
    `--kv-offloading-size`, only moved requests load, so that the usage fields and metrics of the others do not change.
    """

    requests_keep_blocks = True

    def __init__(self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        self._options: PoolOptions = vllm_config.kv_transfer_config.kv_connector_extra_config[OPTIONS_KEY]
        self._cache_config = vllm_config.cache_config
        self.is_transparent = not self._options.offloads
        self.write_blocks: Callable[[list[BlockCopy]], bool] = store_blocks
        """Writes on all shards."""
        self._min_tokens = MIN_TOKENS if self.is_transparent else 0
        self._looked_up: set[str] = set()  # the requests that vLLM's side knows
        self._finished: set[str] = set()  # of those, the ones that have finished since its last step
        self._pool_is_current = False  # True from a lookup to the end of its scheduling pass
        self._next_usage_at = 0.0
        self._load_req_ids: dict[int, str] = {}  # in a worker, by job

    @property
    def _manager(self) -> PoolManager:
        return cast("PoolManager", self.scheduler.manager)

    def bind_kv_cache_manager(self, kv_cache_manager: KVCacheManager) -> None:
        super().bind_kv_cache_manager(kv_cache_manager)
        pool = self._manager.pool
        self._block_bytes = pool.layout.block_bytes * pool.layout.shards
        path = segment_path(pool.directory, self._options.incarnation, 0)
        self._saver = BlockSaver(pool, path.name, kv_cache_manager, self.scheduler.config, self._min_tokens)
        try:
            slots = pool.create_segment(path.name, affordable_bytes(pool.directory, self._options.budget_bytes))
        except OSError as error:
            log.warning("kv_segment_missing", reason=str(error), effect="this rank's requests are not protected")
        else:
            log.info("kv_segment_created", blocks=slots, bytes=pool.layout.file_bytes(slots))

    def bind_provenance(self, provenance: Provenance) -> None:
        self._saver.provenance = provenance
        self._manager.may_read = lambda context, stamp: provenance.may_read(self._get_request(context), stamp)

    def _has_unique_hashes(self, request: Request) -> bool:
        """Without prefix caching, vLLM identifies a multimodal input by a counter instead of by its content."""
        return not request.mm_features or self._cache_config.enable_prefix_caching

    def on_new_request(self, request: Request) -> None:
        if request.num_prompt_tokens + request.max_tokens > self._min_tokens and self._has_unique_hashes(request):
            self._saver.add(request)

    def get_num_new_matched_tokens(self, request: Request, num_computed_tokens: int) -> tuple[int | None, bool]:
        may_load = request.num_tokens >= self._min_tokens and self._has_unique_hashes(request)
        if not may_load or (self.is_transparent and not is_retry_attempt(request.request_id)):
            return 0, False
        if request.request_id not in self._looked_up:
            self._looked_up.add(request.request_id)
            super().on_new_request(request)
        VLLM.skip_offload_keys(self.scheduler._req_status[request.request_id], num_computed_tokens)
        VLLM.allow_kv_load_retry(request)  # retries end, because each failure discards a block
        if not self._pool_is_current:
            self._pool_is_current = True
            self._manager.pool.refresh()
        return cast("tuple[int | None, bool]", super().get_num_new_matched_tokens(request, num_computed_tokens))

    def update_state_after_alloc(self, request: Request, blocks: Any, num_external_tokens: int) -> None:
        if num_external_tokens:
            super().update_state_after_alloc(request, blocks, num_external_tokens)

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> OffloadingConnectorMetadata:
        self._saver.on_step_scheduled(scheduler_output.num_scheduled_tokens)
        if not (self._pool_is_current or self._finished):
            return NO_TRANSFERS
        step = SchedulerOutput.make_empty()
        step.finished_req_ids, self._finished, self._pool_is_current = self._finished, set(), False
        metadata = super().build_connector_meta(step)
        for job in metadata.load_jobs.values():
            job.src_spec.block_ids = job.dst_spec.block_ids.tolist()
        return metadata

    def count_load_bytes(self) -> int:
        """Return the size of the loads that have not completed."""
        return sum(map(len, self._manager.loads.values())) * self._block_bytes

    def count_store_bytes(self) -> int:
        """Return how much `on_step_completed` is about to copy."""
        return self._saver.count_due_blocks() * self._block_bytes

    def on_step_completed(self, non_finite_req_ids: Collection[str] = ()) -> None:
        """Store the blocks that the oldest step in flight has filled. Call it once per step, after the fence check."""
        for req_id in non_finite_req_ids:
            self._saver.stop_saving(req_id)
        self._saver.on_step_completed(self._write_blocks)

    def _write_blocks(self, copies: list[BlockCopy]) -> bool:
        started = time.monotonic()
        written = self.write_blocks(copies)
        if written and not self.is_transparent:  # for vLLM's offloading metrics
            report = OffloadingWorkerMetadata()
            report.transfer_stats.store.record(len(copies) * self._block_bytes, time.monotonic() - started)
            super().update_connector_output(KVConnectorOutput(kv_connector_worker_meta=report))
        return written

    def update_connector_output(self, connector_output: KVConnectorOutput) -> None:
        if not self._manager.loads:
            return
        super().update_connector_output(connector_output)
        for req_id in connector_output.finished_recving or ():
            locations = self._manager.loads.pop(req_id)
            if req_id in connector_output.failed_recving:
                log.warning("kv_blocks_unreadable", request=req_id, blocks=self._manager.discard_unreadable(locations))

    def has_pending_push_work(self) -> bool:
        return bool(self._manager.loads)

    def request_finished_all_groups(self, request: Request, block_ids: Any) -> tuple[bool, None]:
        self._saver.remove(request.request_id)
        if request.request_id in self._looked_up:
            self._looked_up.remove(request.request_id)
            self._finished.add(request.request_id)
            super().request_finished_all_groups(request, block_ids)
        return False, None

    def on_steps_aborted(self) -> None:
        super().on_steps_aborted()
        self._saver.on_steps_aborted()
        self._manager.loads.clear()

    def set_cache_generation(self, generation: int) -> None:
        self._manager.pool.set_cache_generation(generation)

    def reset_cache(self) -> bool:
        """Drop all blocks of the node, including those of dead ranks."""
        self._manager.pool.invalidate_all()
        return True

    def take_events(self) -> tuple[()]:
        return ()

    def get_kv_connector_stats(self) -> PoolStats | None:
        """Report the pool's usage, and with `--kv-offloading-size` also vLLM's own statistics."""
        if self.connector_scheduler is None:
            return None
        data = {}
        if self._looked_up or not self.is_transparent:
            stats = super().get_kv_connector_stats()  # also to drop them, or they would pile up
            data = {} if stats is None or self.is_transparent else dict(stats.to_dict())
        if (now := time.monotonic()) >= self._next_usage_at:
            self._next_usage_at = now + USAGE_INTERVAL_S
            data["kv_pool_protected_tokens"], data["kv_pool_running_tokens"] = self._saver.count_tokens()
        return PoolStats(data) if data else None

    def handle_preemptions(self, kv_connector_metadata: Any) -> None:
        """Do nothing: no store is ever in flight."""

    def wait_for_save(self) -> None:
        """Do nothing: blocks are stored between steps."""

    def start_load_kv(self, *args: Any, **kwargs: Any) -> None:
        if jobs := self._connector_metadata.load_jobs:
            self._load_req_ids = {job_id: job.req_id for job_id, job in jobs.items()}
            super().start_load_kv(*args, **kwargs)

    def get_transfer_results(self, finished_req_ids: set[str]) -> KVConnectorTransferResults:
        results = super().get_transfer_results(finished_req_ids)
        if failed := self.connector_worker.worker.failed_jobs:
            results.failed_recving = {self._load_req_ids[job] for job in failed if job in self._load_req_ids}
            failed.clear()
        return results
