"""Blocks of the KV cache that a rank offloads to host memory, by vLLM's connector, and how moves are taken back."""

from __future__ import annotations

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
from vllm.v1.kv_offload.config import OffloadingConfig
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.by_version import VLLM

log = structlog.get_logger(__name__)

CPU_BYTES_KEY: Final = "cpu_bytes_to_use"

IGNORED_OPTIONS: Final = {
    "sync_load_budget_bytes": "blocks that are loaded within a step would count as complete if a fault cuts it",
    "async_init": "a rank sets its memory up before it joins: a fault could cut the one step that says it is ready",
    "store_trigger": "blocks are kept when they are computed: to keep them later is not tried with steps that are cut",
}
"""Options of vLLM's connector that only save time, and why they are not followed."""

CPU_SPEC_CONFIG: Final = {
    "spec_name": "HostCopySpec",
    "spec_module_path": "elastic_daemon.vllm_compat.kv_transfer.offloading_cpu",
}

SHM_DIR: Final = "/dev/shm"
"""Where vLLM keeps blocks of GPUs."""


class PerShardOffloadingSpec(CPUOffloadingSpec):
    """Each process of a rank keeps its part of the blocks in memory of its own, as a rank of one process does. vLLM
    would have them meet at one file, over a group that they do not have yet."""

    def __init__(self, config: OffloadingConfig) -> None:
        shards, extra = config.parallel.world_size, config.extra_config
        if shards > 1:
            share = {**extra, CPU_BYTES_KEY: int(extra.get(CPU_BYTES_KEY) or 0) // shards}
            config = replace(config, extra_config=share, parallel=VLLM.single_worker_offload_config(config.parallel))
        super().__init__(config)


class ElasticOffloadingConnector(OffloadingConnector):
    """One half belongs to the scheduler, and one to each worker of the rank."""

    loads_survive_abort = False
    supports_transfer_polling = False
    """Else the model runner would hold back word of moves, also of those that are taken back."""
    drop_on_tp_workers: Callable[[set[int]], None] | None = None
    """Has the other processes of the rank do as `drop_transfers`."""

    def on_steps_aborted(self) -> None:
        """Called in the scheduler's half: all that is under way is as if it had never begun. Complete blocks stay."""
        books, manager = self.scheduler, self.scheduler.manager
        jobs = VLLM.get_offload_jobs(books)
        drop_transfers(set(jobs))
        if self.drop_on_tp_workers is not None:
            self.drop_on_tp_workers(set(jobs))
        for job in jobs.values():
            context = VLLM.get_offload_context(books._req_status[job.req_id])
            if job.is_store:
                VLLM.fail_offload_store(manager, job, context)
            else:
                manager.complete_load(job.keys, context)
        jobs.clear()  # no worker will speak of them
        with patches.applied("kv_transfer.keep_offloaded_blocks", manager, reset_cache=lambda: None):
            books.reset_cache()  # the rest of what vLLM does when it forgets all
        books._current_batch_jobs_to_flush.clear()


def drop_transfers(job_ids: set[int]) -> None:
    """Have the worker of this process begin no move that waits, and let the others end. `jobs`: all of them."""
    moves = get_kv_transfer_group().connector_worker
    moves._unsubmitted_store_jobs.clear()
    moves._load_jobs.clear()
    VLLM.clear_failed_kv_loads(moves)
    moves.worker.wait(job_ids)
    moves.worker.get_finished()
    moves._connector_worker_meta = OffloadingWorkerMetadata()


def install_offloading_connector(transfer: KVTransferConfig, device: str) -> None:
    """Have ranks use the connector that can be taken back. Raises ConfigError."""
    transfer.kv_connector = ElasticOffloadingConnector.__name__
    transfer.kv_connector_module_path = __name__
    extra = transfer.kv_connector_extra_config
    for option, reason in IGNORED_OPTIONS.items():
        if extra.pop(option, None):
            log.warning("flag_without_effect", flag=f"--kv-transfer-config {option}", reason=reason)
    patches.apply(
        "kv_transfer.engine_id_per_process", kv_transfer_state, _sync_engine_id_across_tp=lambda vllm_config: None
    )
    if device == "cpu":
        extra.update(CPU_SPEC_CONFIG)
    else:
        extra.update(spec_name=PerShardOffloadingSpec.__name__, spec_module_path=__name__)
        _check_shm_capacity(int(extra.get(CPU_BYTES_KEY) or 0))


def _check_shm_capacity(needed_bytes: int) -> None:
    """Of one rank: how many are on this host is not known here. Raises ConfigError."""
    free = shutil.disk_usage(SHM_DIR).free
    if needed_bytes > free:
        raise ConfigError(
            f"the KV cache in host memory: each rank needs {needed_bytes / 2**30:.1f} GiB in {SHM_DIR}, which has "
            f"{free / 2**30:.1f}: ask for less, or mount it larger (`--shm-size` of a container)"
        )


def warn_if_shm_shared(config: VllmConfig, runtime_dir: str) -> None:
    """Where copies of experts are kept. Most are made after a loss, in the room that the rank has left. They give way
    when the file system is nearly full, but vLLM wants all room for a rank's blocks before it takes any."""
    transfer, has_peers = config.kv_transfer_config, config.parallel_config.elastic_ep_max_dp_size > 1
    if (
        has_peers
        and transfer is not None
        and transfer.get_from_extra_config("spec_name", "") == PerShardOffloadingSpec.__name__
    ):
        with contextlib.suppress(OSError):
            if os.stat(runtime_dir).st_dev == os.stat(SHM_DIR).st_dev:
                log.warning(
                    "rank_may_not_return",
                    reason=f"the runtime directory is in {SHM_DIR}: while a rank is away, copies of experts may "
                    "take the room of its KV cache in host memory",
                    hint="give a --runtime-dir on another tmpfs, such as /run, or --host-expert-copies off",
                )
