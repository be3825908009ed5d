"""vLLM's OffloadingConnector, extended to cancel its transfers when a step is aborted."""

import contextlib
import os
import shutil
from collections.abc import Callable
from dataclasses import replace
from typing import Final

import structlog
from vllm.config import KVTransferConfig, VllmConfig
from vllm.distributed.kv_transfer import get_kv_transfer_group, kv_transfer_state
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import OffloadingWorkerMetadata
from vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector import OffloadingConnector
from vllm.v1.kv_offload.base import ReqContext
from vllm.v1.kv_offload.config import OffloadingConfig
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec
from vllm.v1.request import Request

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.flag_warnings import warn_ignored
from elastic_daemon.vllm_compat.kv_transfer.provenance import Provenance
from elastic_daemon.vllm_compat.kv_transfer.stamped_offloads import StampedOffloads

log = structlog.get_logger(__name__)

CPU_BYTES_KEY: Final = "cpu_bytes_to_use"

IGNORED_OPTIONS: Final = {
    "sync_load_budget_bytes": "blocks loaded within a step would count as complete even if the step is aborted",
    "async_init": "a rank allocates its memory before it joins, since the step that reports readiness could be aborted",
    "store_trigger": "blocks are stored when they are computed; storing them later is not tested with aborted steps",
}
"""Connector options that only affect speed, and why each is ignored."""

CPU_SPEC_CONFIG: Final = {
    "spec_name": "HostCopySpec",
    "spec_module_path": "elastic_daemon.vllm_compat.kv_transfer.offloading_cpu",
}

SHM_DIR: Final = "/dev/shm"
"""vLLM keeps the offloaded blocks of GPU ranks here."""


class PerShardOffloadingSpec(CPUOffloadingSpec):
    """Gives each TP worker private memory for its shard. vLLM would share one file over a group that is not up yet."""

    def __init__(self, config: OffloadingConfig) -> None:
        shards, extra = config.parallel.world_size, config.extra_config
        if shards > 1:
            share = {**extra, CPU_BYTES_KEY: int(extra.get(CPU_BYTES_KEY) or 0) // shards}
            config = replace(config, extra_config=share, parallel=VLLM.single_worker_offload_config(config.parallel))
        super().__init__(config)


class ElasticOffloadingConnector(OffloadingConnector):
    """The connector. One instance belongs to the scheduler, and one to each worker of the rank."""

    loads_survive_abort = False
    requests_keep_blocks = False
    """Whether running requests can keep their blocks through an abort."""
    supports_transfer_polling = False
    """With polling, the model runner would buffer results, including those of cancelled transfers."""
    drop_on_tp_workers: Callable[[set[int]], None] | None = None
    """Calls `drop_transfers` on the other TP workers."""

    def bind_provenance(self, provenance: Provenance) -> None:
        """Keep doubted blocks from new requests. Called on the scheduler side."""
        StampedOffloads(self.scheduler.manager, provenance, self._get_request)

    def _get_request(self, context: ReqContext) -> Request:
        return self.scheduler._req_status[context.req_id].req

    def on_steps_aborted(self) -> None:
        """Cancel all transfers in flight, and keep the completed blocks. Called on the scheduler side."""
        scheduler, manager = self.scheduler, self.scheduler.manager
        jobs = VLLM.get_offload_jobs(scheduler)
        drop_transfers(set(jobs))
        if self.drop_on_tp_workers is not None:
            self.drop_on_tp_workers(set(jobs))
        for job in jobs.values():
            context = VLLM.get_offload_context(scheduler._req_status[job.req_id])
            if job.is_store:
                VLLM.fail_offload_store(manager, job, context)
            else:
                manager.complete_load(job.keys, context)
        jobs.clear()  # No worker will report them.
        with patches.applied("kv_transfer.keep_offloaded_blocks", manager, reset_cache=lambda: None):
            scheduler.reset_cache()  # Resets the per-request state; the patch keeps the blocks.
        scheduler._current_batch_jobs_to_flush.clear()


def drop_transfers(job_ids: set[int]) -> None:
    """Discard this worker's queued transfers and wait for the running ones. `job_ids` must list all of them."""
    worker = get_kv_transfer_group().connector_worker
    worker._unsubmitted_store_jobs.clear()
    worker._load_jobs.clear()
    VLLM.clear_failed_kv_loads(worker)
    worker.worker.wait(job_ids)
    worker.worker.get_finished()
    worker._connector_worker_meta = OffloadingWorkerMetadata()


def install_offloading_connector(transfer: KVTransferConfig, device: str) -> None:
    """Select `ElasticOffloadingConnector`. Raises ConfigError if the blocks do not fit in shared memory."""
    transfer.kv_connector = ElasticOffloadingConnector.__name__
    transfer.kv_connector_module_path = __name__
    extra = transfer.kv_connector_extra_config
    for option, reason in IGNORED_OPTIONS.items():
        if extra.pop(option, None):
            warn_ignored(f"--kv-transfer-config {option}", reason)
    patches.apply(
        "kv_transfer.engine_id_per_process", kv_transfer_state, _sync_engine_id_across_tp=lambda vllm_config: None
    )
    if device == "cpu":
        extra.update(CPU_SPEC_CONFIG)
    else:
        extra.update(spec_name=PerShardOffloadingSpec.__name__, spec_module_path=__name__)
        _check_shm_capacity(int(extra.get(CPU_BYTES_KEY) or 0))


def _check_shm_capacity(needed_bytes: int) -> None:
    """Check that one rank's blocks fit. The number of ranks on this node is not known here."""
    free = shutil.disk_usage(SHM_DIR).free
    if needed_bytes > free:
        raise ConfigError(
            f"KV cache offloading: each rank needs {needed_bytes / 2**30:.1f} GiB in {SHM_DIR}, which has "
            f"{free / 2**30:.1f} GiB free; request less, or enlarge it (`--shm-size` in a container)"
        )


def warn_if_shm_shared(config: VllmConfig, runtime_dir: str) -> None:
    """Warn if host copies of experts share a file system with the offloaded blocks.

    Copies grow after a loss into the space that the lost rank freed. They are evicted when the file system is nearly
    full, but vLLM requires all of a returning rank's space to be free before it allocates any.
    """
    transfer, has_peers = config.kv_transfer_config, config.parallel_config.elastic_ep_max_dp_size > 1
    spec_name = transfer.get_from_extra_config("spec_name", "") if transfer is not None else ""
    if has_peers and spec_name == PerShardOffloadingSpec.__name__:
        with contextlib.suppress(OSError):
            if os.stat(runtime_dir).st_dev == os.stat(SHM_DIR).st_dev:
                log.warning(
                    "rank_may_not_return",
                    reason=f"the runtime directory is in {SHM_DIR}: while a rank is down, host copies of experts may "
                    "take the space of its offloaded KV cache",
                    hint="set --runtime-dir to another tmpfs, such as /run, or --host-expert-copies off",
                )
