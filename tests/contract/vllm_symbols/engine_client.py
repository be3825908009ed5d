"""vLLM symbols that the daemon relies on: the front end's side of the engines."""

from elastic_daemon.vllm_compat.versions import V0_32, V0_36
from tests.contract.vllm_symbols.relied_on import ReliedOn, since_0_36, stats_renamed

_CLIENT = "vllm.v1.engine.core_client"
_SOCKET = ("ctx", "path", "socket_type", "bind", "identity", "linger", "router_handover", "listener")

ENGINE_CLIENT = (
    ReliedOn(
        f"{_CLIENT}.AsyncMPClient",
        "base of ElasticClient, which sets up all of this itself",
        attributes=(
            "_effective_attention_block_sizes",
            "_engine_status",
            "_finalizer",
            "_kv_event_sources",
            "_renderer",
            "client_count",
            "client_index",
            "core_engine",
            "core_engines",
            "ctx",
            "decoder",
            "encoder",
            "engine_ranks_managed",
            "engines_running",
            "input_socket",
            "outputs_queue",
            "resources",
            "stats_update_address",
            "utility_results",
            "vllm_config",
        ),
    ),
    *stats_renamed(
        ReliedOn(
            f"{_CLIENT}.MPClient.__init__",
            "not called: ElasticClient sets what it sets",
            ("self", "asyncio_mode", "vllm_config", "executor_class", "log_stats", "client_addresses", "renderer"),
        )
    ),
    *stats_renamed(
        ReliedOn(
            f"{_CLIENT}.AsyncMPClient.__init__",
            "not called: ElasticClient sets what it sets",
            (
                "self",
                "vllm_config",
                "executor_class",
                "log_stats",
                "client_addresses",
                "client_count",
                "client_index",
                "renderer",
            ),
        )
    ),
    ReliedOn(f"{_CLIENT}.MPClient._apply_ready_response", "applies a rank's KV cache report", ("self", "payload")),
    ReliedOn(f"{_CLIENT}.AsyncMPClient._ensure_output_queue_task", "overridden: our own receiver", ("self",)),
    ReliedOn(f"{_CLIENT}.AsyncMPClient.get_output_async", "starts the receiver and reads its queue", ("self",)),
    ReliedOn(
        f"{_CLIENT}.AsyncMPClient.add_request_async", "overridden: routes the request to a rank", ("self", "request")
    ),
    ReliedOn(
        f"{_CLIENT}.AsyncMPClient.abort_requests_async",
        "overridden: calls the ranks that own the requests",
        ("self", "request_ids"),
    ),
    ReliedOn(f"{_CLIENT}.AsyncMPClient.call_utility_async", "overridden: calls all ranks", ("self", "method", "args")),
    ReliedOn(f"{_CLIENT}.AsyncMPClient.call_utility_all_async", "calls core_engines", ("self", "method", "args")),
    ReliedOn(
        f"{_CLIENT}.AsyncMPClient._call_utility_async",
        "overridden: a dead rank's calls must fail",
        ("self", "method", "args", "engine"),
    ),
    ReliedOn(f"{_CLIENT}.AsyncMPClient.get_supported_tasks_async", "overridden: answered locally", ("self",)),
    ReliedOn(
        f"{_CLIENT}.BackgroundResources",
        "holds the sockets and the receiver, and closes them",
        attributes=("ctx", "engine_dead", "input_socket", "output_queue_task", "output_socket"),
    ),
    ReliedOn(f"{_CLIENT}._process_utility_output", "resolves a call", ("output", "utility_results")),
    ReliedOn("vllm.v1.engine.UtilityOutput", "carries a prompt's block hashes", attributes=("call_id", "result")),
    ReliedOn("vllm.v1.serial_utils.UtilityResult", "wraps those hashes", attributes=("result",)),
    *stats_renamed(
        ReliedOn(
            f"{_CLIENT}.EngineCoreClient.make_async_mp_client",
            "patched while AsyncLLM is constructed: there is no hook for another client",
            (
                "vllm_config",
                "executor_class",
                "log_stats",
                "client_addresses",
                "client_count",
                "client_index",
                "renderer",
            ),
        )
    ),
    ReliedOn(
        "vllm.v1.engine.EngineCoreRequest",
        "the request that the ledger stores and replays",
        attributes=("client_index", "current_wave", "request_id", "sampling_params"),
    ),
    ReliedOn("vllm.utils.length_from_prompt_token_ids_or_embeds", "the length of its prompt"),
    ReliedOn(
        "vllm.v1.engine.EngineCoreReadyResponse",
        "reports a rank's KV cache capacity",
        attributes=(
            "block_size",
            "kv_cache_max_concurrency",
            "kv_cache_size_tokens",
            "max_loras",
            "max_num_batched_tokens",
            "max_num_seqs",
            "num_gpu_blocks",
        ),
    ),
    ReliedOn(
        "vllm.v1.metrics.stats.SchedulerStats",
        "reports KV cache usage; we report it for a parked rank",
        attributes=("kv_cache_usage", "num_kv_fetch_reqs_by_stage", "num_running_reqs", "num_waiting_reqs"),
    ),
    ReliedOn(
        "vllm.v1.engine.EngineCoreOutput",
        "the output that the ledger records, and that a client must get exactly once",
        attributes=(
            "events",
            "finish_reason",
            "new_prompt_logprobs_tensors",
            "new_token_ids",
            "prefill_stats",
            "prompt_token_id_logprobs",
            "request_id",
        ),
    ),
    ReliedOn(
        "vllm.v1.engine.EngineCoreOutputs",
        "the message that ranks send",
        attributes=(
            "engine_index",
            "outputs",
            "scheduler_stats",
            "start_wave",
            "utility_output",
            "wave_complete",
        ),
    ),
    ReliedOn(
        "vllm.v1.engine.EngineCoreOutputs",
        "holds the packed logprobs of its outputs, by index",
        attributes=("packed_logprobs",),
        since=V0_36,
    ),
    ReliedOn(
        "vllm.v1.outputs.LogprobsLists.gather_requests",
        "selects the logprobs of some outputs",
        ("self", "requests", "num_outputs"),
        since=V0_36,
    ),
    ReliedOn(f"{_CLIENT}.MPClient", "compares the caches of ranks", attributes=("_kv_cache_groups",), since=V0_36),
    ReliedOn("vllm.v1.serial_utils.MsgpackEncoder.encode", "messages to ranks and from them", ("self", "obj")),
    ReliedOn("vllm.v1.serial_utils.MsgpackDecoder.decode", "messages of ranks", ("self", "bufs")),
    *since_0_36(
        ReliedOn(
            "vllm.utils.network_utils.make_zmq_socket", "the front end's sockets, and a rank's for outputs", _SOCKET
        ),
        parameters=(*_SOCKET, "heartbeat_ivl_ms", "heartbeat_timeout_ms"),
    ),
    ReliedOn("vllm.exceptions.GracefulHTTPError.__init__", "a 503 with a reason", ("self", "message", "http_status")),
    ReliedOn(
        "vllm.v1.engine.output_processor.OutputProcessor",
        "fails requests in flight",
        attributes=("request_states",),
    ),
    ReliedOn(
        "vllm.v1.engine.output_processor.OutputProcessor",
        "traces requests only if it has statistics",
        attributes=("log_stats", "tracing_enabled"),
        until=V0_32,
    ),
    ReliedOn(
        "vllm.v1.engine.admission_control.SharedAdmissionStats.__init__",
        "takes our counters from `client_addresses`",
        ("self", "client_addresses", "client_count", "client_index"),
    ),
    ReliedOn(
        "vllm.v1.engine.output_processor.OutputProcessor.abort_requests",
        "removes failed requests and returns their ids",
        ("self", "request_ids", "internal"),
    ),
    ReliedOn(
        "vllm.v1.engine.output_processor.RequestState",
        "its queue receives the error; the choices of one request share a parent",
        attributes=("queue", "parent_req"),
    ),
    ReliedOn(
        "vllm.v1.engine.async_llm.AsyncLLM",
        "the front end",
        attributes=("engine_core", "input_processor", "output_handler", "output_processor"),
    ),
    ReliedOn(
        "vllm.v1.engine.input_processor.InputProcessor",
        "validates a request's pinned rank against the config, and its images against a rank's encoder cache",
        attributes=("mm_encoder_cache_size", "vllm_config"),
    ),
    ReliedOn(
        "vllm.v1.engine.input_processor.InputProcessor.assign_request_id",
        "extended: rejects requests that would crash an engine or harm others; ids never repeat",
        ("request",),
    ),
)
