"""vLLM symbols that the daemon relies on: vLLM's connector that offloads blocks of the KV cache."""

from dataclasses import replace

from elastic_daemon.vllm_compat.versions import V0_32, V0_36
from tests.contract.vllm_symbols.relied_on import ReliedOn, since_0_36

_TRANSFER = "vllm.distributed.kv_transfer"
_CONNECTORS = f"{_TRANSFER}.kv_connector.v1"
_MOVES = f"{_CONNECTORS}.offloading.worker.OffloadingConnectorWorker"
_KEPT = "vllm.v1.kv_offload"
_SCHEDULER = "vllm.v1.core.sched.scheduler.Scheduler"
_OF_A_REQUEST = ReliedOn(
    f"{_CONNECTORS}.offloading.state.RequestOffloadState", "notifies the manager", attributes=("req_context",)
)

OFFLOADING = (
    ReliedOn(
        f"{_CONNECTORS}.offloading_connector.OffloadingConnector",
        "base of ElasticOffloadingConnector, which cancels transfers",
        attributes=("connector_worker", "scheduler"),
    ),
    *since_0_36(
        ReliedOn(
            f"{_CONNECTORS}.offloading.scheduler.OffloadingConnectorScheduler",
            "tracks all transfers",
            attributes=("_current_batch_jobs_to_flush", "_jobs", "_req_status", "manager"),
        ),
        attributes=("_current_batch_jobs_to_flush", "_job_statuses", "_req_status", "manager"),
    ),
    ReliedOn(
        f"{_CONNECTORS}.offloading.scheduler.OffloadingConnectorScheduler.reset_cache",
        "drops transfers in flight and resets the manager; we keep the manager's blocks",
        ("self",),
    ),
    *since_0_36(
        ReliedOn(
            f"{_CONNECTORS}.offloading.scheduler.TransferJobStatus",
            "describes a transfer",
            attributes=("is_store", "keys", "req_id"),
        ),
        symbol=f"{_CONNECTORS}.offloading.common.TransferJobStatus",
        attributes=("is_store", "keys", "req_id", "trigger"),
    ),
    *since_0_36(
        ReliedOn(
            f"{_CONNECTORS}.offloading.scheduler.GroupOffloadConfig",
            "the KV pool derives the keys of the blocks that it stores from it",
            attributes=("group_idx", "hashes_per_chunk", "tokens_per_block"),
        ),
        symbol=f"{_CONNECTORS}.offloading.state.GroupOffloadConfig",
    ),
    ReliedOn(
        f"{_CONNECTORS}.base.KVConnectorBase_V1",
        "base of PoolConnector",
        attributes=("_connector_metadata",),
    ),
    ReliedOn(
        _MOVES,
        "holds the queued and the finished transfers",
        attributes=("_connector_worker_meta", "_load_jobs", "_unsubmitted_store_jobs", "worker"),
    ),
    *since_0_36(
        ReliedOn(
            f"{_KEPT}.cpu.manager.CPUOffloadingManager.complete_store",
            "completes or fails a store",
            ("self", "keys", "req_context", "success"),
        ),
        parameters=("self", "keys", "req_context", "trigger", "success"),
    ),
    replace(_OF_A_REQUEST, symbol=f"{_CONNECTORS}.offloading.scheduler.RequestOffloadState", until=V0_32),
    replace(_OF_A_REQUEST, attributes=("make_req_context",), since=V0_36),
    ReliedOn(
        f"{_KEPT}.cpu.manager.CPUOffloadingManager.complete_load", "frees blocks", ("self", "keys", "req_context")
    ),
    *since_0_36(
        ReliedOn(f"{_KEPT}.cpu.manager.CPUOffloadingManager._free_chunk", "drops a doubted chunk", ("self", "chunk")),
        parameters=("self", "key", "chunk"),
    ),
    ReliedOn(_MOVES, "reports failed loads with the next step", attributes=("_failed_recving",), since=V0_36),
    ReliedOn(_MOVES, "reports loads that never started", attributes=("_rejected_loads",), since=V0_36),
    ReliedOn(
        f"{_KEPT}.base.OffloadingManager.commit_hits",
        "the KV pool has it",
        ("self", "keys", "req_context"),
        since=V0_36,
    ),
    ReliedOn(f"{_KEPT}.base.OffloadingManager.on_step_end", "the KV pool has it", ("self", "context"), since=V0_36),
    ReliedOn(
        "vllm.v1.request.Request",
        "cleared, to retry a load from the KV pool",
        attributes=("has_failed_kv_load",),
        since=V0_36,
    ),
    ReliedOn(f"{_KEPT}.base.StepResult", "the KV pool returns an empty one", since=V0_36),
    ReliedOn(f"{_KEPT}.base.OffloadingSpec.extra_config_keys", "declares the KV pool's options", since=V0_36),
    ReliedOn(f"{_KEPT}.cpu.spec.CPUOffloadingSpec", "keeps blocks in the memory of a rank", attributes=("num_chunks",)),
    ReliedOn(
        _SCHEDULER,
        "has requests that wait for blocks",
        attributes=(
            "connector",
            "failed_recving_kv_req_ids",
            "finished_recving_kv_req_ids",
            "kv_holding_waiting",
            "processed_step_seq",
            "sched_step_seq",
        ),
    ),
    ReliedOn(f"{_SCHEDULER}._drain_deferred_frees", "no step writes to these blocks any more", ("self",)),
    ReliedOn(
        f"{_SCHEDULER}._free_blocks", "for a request that finished while its blocks were loading", ("self", "request")
    ),
    ReliedOn(f"{_SCHEDULER}._set_kv_fetch_stage", "the requests that wait for blocks", ("self", "request", "stage")),
    ReliedOn(
        _SCHEDULER,
        "counts loads and reserves blocks for them",
        attributes=("_aborted_kv_loads", "_kv_transfer_req_ids", "_parked_reservations"),
        since=V0_36,
    ),
    ReliedOn(f"{_SCHEDULER}._unreserve_parked", "cancels its load", ("self", "request"), since=V0_36),
    ReliedOn(
        f"{_CONNECTORS}.base.KVConnectorBase_V1.supports_transfer_polling", "disabled in our connectors", since=V0_36
    ),
    ReliedOn(
        f"{_TRANSFER}.kv_transfer_state._sync_engine_id_across_tp",
        "replaced: each TP worker has its own memory",
        ("vllm_config",),
    ),
    ReliedOn(
        f"{_TRANSFER}.kv_connector.utils.KVOutputAggregator.aggregate",
        "aggregates the reports of all TP workers over several steps",
        ("self", "outputs", "output_rank"),
    ),
    ReliedOn(
        "vllm.v1.executor.abstract.Executor.init_kv_output_aggregator",
        "gives the scheduler side",
        ("self", "connector"),
    ),
    ReliedOn(
        "vllm.v1.worker.gpu.kv_connector.KVConnector.set_disabled",
        "stays disabled if an empty step is aborted",
        ("self", "disabled"),
    ),
)
