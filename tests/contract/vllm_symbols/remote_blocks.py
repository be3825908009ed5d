"""vLLM symbols that the daemon relies on: vLLM's connector that reads blocks of other servers by NIXL."""

from tests.contract.vllm_symbols.relied_on import ReliedOn, since_0_36

_NIXL = "vllm.distributed.kv_transfer.kv_connector.v1.nixl"
_SCHEDULER = f"{_NIXL}.pull_scheduler.NixlPullConnectorScheduler"
_WORKER = f"{_NIXL}.pull_worker.NixlPullConnectorWorker"
_FAILED = ("self", "req_id", "handle", "failed_req_ids", "record_failed_transfer")

REMOTE_BLOCKS = (
    ReliedOn(
        f"{_NIXL}.connector.NixlBaseConnector",
        "base of ElasticNixlConnector",
        ("vllm_config", "role", "kv_cache_config"),
        ("connector_scheduler", "connector_worker", "engine_id"),
    ),
    ReliedOn(
        _SCHEDULER,
        "base of ElasticNixlScheduler",
        ("vllm_config", "engine_id", "kv_cache_config"),
        ("_heartbeat_req_engine",),
    ),
    ReliedOn(f"{_SCHEDULER}._stop_heartbeat", "stops renewing a lease", ("self", "req_id")),
    ReliedOn(f"{_SCHEDULER}.set_xfer_handshake_metadata", "starts the handshake listener", ("self", "metadata")),
    ReliedOn(
        f"{_SCHEDULER}._nixl_handshake_listener",
        "answers handshakes until stopped; ours survives an invalid query",
        ("encoded_data", "ready_event", "stop_event", "host", "port"),
    ),
    ReliedOn(_WORKER, "runs handshakes in a single-thread pool", attributes=("_handshake_initiation_executor",)),
    ReliedOn(
        _WORKER,
        "base of ElasticNixlWorker",
        ("vllm_config", "engine_id", "kv_cache_config"),
        ("_recv_failures", "_remote_agents", "block_size", "device_type", "nixl_wrapper", "transfer_topo"),
    ),
    ReliedOn(_WORKER, "tracks the reads and the leased blocks", attributes=("_recving_metadata", "_reqs_to_send")),
    ReliedOn(f"{_WORKER}._send_heartbeats", "sends heartbeats to connected producers", ("self", "metadata")),
    ReliedOn(f"{_WORKER}._pop_done_transfers", "returns the finished and the failed reads", ("self", "transfers")),
    ReliedOn(f"{_WORKER}._reap_expired_send_leases", "frees blocks whose lease has expired", ("self", "done_sending")),
    ReliedOn(f"{_WORKER}._get_new_notifs", "receives read notifications and heartbeats", ("self",)),
    ReliedOn(f"{_WORKER}.start_load_kv", "receives a step's metadata", ("self", "metadata")),
    ReliedOn(
        f"{_WORKER}._read_blocks_for_req",
        "starts a read; ours falls back to a local prefill",
        ("self", "req_id", "meta"),
    ),
    *since_0_36(
        ReliedOn(f"{_WORKER}._handle_failed_transfer", "marks a request for local prefill", _FAILED),
        parameters=(*_FAILED, "error"),
    ),
    ReliedOn(f"{_WORKER}.get_transfer_results", "reports each finished transfer once", ("self",)),
    ReliedOn(f"{_WORKER}.get_block_ids_with_load_errors", "reports each failed block once", ("self",)),
    ReliedOn(
        f"{_NIXL}.metadata.ReqMeta", "indicates whether a request waits for its blocks", attributes=("awaiting_kvs",)
    ),
)
