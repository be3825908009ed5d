"""What is relied on of vLLM's connector that reads blocks of other servers by NIXL."""

from __future__ import annotations

from tests.contract.vllm_symbols.relied_on import ReliedOn, since_0_35

_NIXL = "vllm.distributed.kv_transfer.kv_connector.v1.nixl"
_SCHEDULER = f"{_NIXL}.pull_scheduler.NixlPullConnectorScheduler"
_WORKER = f"{_NIXL}.pull_worker.NixlPullConnectorWorker"
_FAILED = ("self", "req_id", "handle", "failed_req_ids", "record_failed_transfer")

REMOTE_BLOCKS = (
    ReliedOn(
        f"{_NIXL}.connector.NixlBaseConnector",
        "base of RemoteBlocks, which brings halves of its own",
        ("vllm_config", "role", "kv_cache_config"),
        ("connector_scheduler", "connector_worker", "engine_id"),
    ),
    ReliedOn(
        _SCHEDULER,
        "base of the half that says what is to be read",
        ("vllm_config", "engine_id", "kv_cache_config"),
        ("_heartbeat_req_engine",),
    ),
    ReliedOn(f"{_SCHEDULER}._stop_heartbeat", "the other server need not keep these blocks", ("self", "req_id")),
    ReliedOn(f"{_SCHEDULER}.set_xfer_handshake_metadata", "begins to listen for other servers", ("self", "metadata")),
    ReliedOn(
        f"{_SCHEDULER}._nixl_handshake_listener",
        "answers other servers until it is stopped; ours outlasts a wrong question",
        ("encoded_data", "ready_event", "stop_event", "host", "port"),
    ),
    ReliedOn(_WORKER, "meets other servers in a pool of one thread", attributes=("_handshake_initiation_executor",)),
    ReliedOn(
        _WORKER,
        "base of the half that reads",
        ("vllm_config", "engine_id", "kv_cache_config"),
        ("_recv_failures", "_remote_agents", "block_size", "device_type", "nixl_wrapper", "transfer_topo"),
    ),
    ReliedOn(_WORKER, "knows what it reads, and what it lends", attributes=("_recving_metadata", "_reqs_to_send")),
    ReliedOn(f"{_WORKER}._send_heartbeats", "asks the servers that it has met to keep blocks", ("self", "metadata")),
    ReliedOn(f"{_WORKER}._pop_done_transfers", "tells which reads have ended, and which failed", ("self", "transfers")),
    ReliedOn(f"{_WORKER}._reap_expired_send_leases", "frees blocks whose time is over", ("self", "done_sending")),
    ReliedOn(f"{_WORKER}._get_new_notifs", "hears which blocks are read, and which are still wanted", ("self",)),
    ReliedOn(f"{_WORKER}.start_load_kv", "told what a step has planned", ("self", "metadata")),
    ReliedOn(
        f"{_WORKER}._read_blocks_for_req",
        "begins to read; ours has what cannot be read computed here",
        ("self", "req_id", "meta"),
    ),
    *since_0_35(
        ReliedOn(f"{_WORKER}._handle_failed_transfer", "this request is to be computed here", _FAILED),
        parameters=(*_FAILED, "error"),
    ),
    ReliedOn(f"{_WORKER}.get_transfer_results", "tells once what has ended", ("self",)),
    ReliedOn(f"{_WORKER}.get_block_ids_with_load_errors", "tells once what has failed", ("self",)),
    ReliedOn(f"{_NIXL}.metadata.ReqMeta", "says whether a request waits for its blocks", attributes=("awaiting_kvs",)),
)
