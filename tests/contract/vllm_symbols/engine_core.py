"""vLLM symbols that the daemon relies on: engine cores, which a rank is one of."""

from dataclasses import replace

from elastic_daemon.vllm_compat.versions import V0_32, V0_36
from tests.contract.vllm_symbols.relied_on import ReliedOn, stats_renamed

_CORE = "vllm.v1.engine.core"
_SYNC = ReliedOn(
    "vllm.config.parallel.ParallelConfig.sync_dp_state",
    "respread.sync replaces it, with more fields and without scheduler state",
)
_AGREED = ("dp_group", "has_unfinished", "pending_pause")

ENGINE_CORE = (
    ReliedOn(
        "vllm.model_executor.models.registry._run_in_subprocess",
        "replaced by a fork during model inspection",
        ("fn",),
    ),
    *stats_renamed(
        ReliedOn(
            f"{_CORE}.EngineCoreProc.__init__",
            "called by ElasticEngineCore in place of DPEngineCoreProc's, for an identity of our own",
            (
                "self",
                "vllm_config",
                "local_client",
                "handshake_address",
                "executor_class",
                "log_stats",
                "client_handshake_address",
                "tensor_queue",
                "engine_index",
            ),
        )
    ),
    ReliedOn(
        f"{_CORE}.DPEngineCoreProc",
        "base of ElasticEngineCore",
        attributes=(
            "batch_queue",
            "current_wave",
            "dp_group",
            "dp_rank",
            "dp_size",
            "dp_sync_interval",
            "eep_scaling_state",
            "enable_fault_tolerance",
            "engines_running",
            "ft_sentinel",
            "ignore_start_dp_wave",
            "input_queue",
            "model_executor",
            "output_queue",
            "pending_pause",
            "scheduler",
            "step_counter",
            "vllm_config",
        ),
    ),
    ReliedOn(
        f"{_CORE}.DPEngineCoreProc._perform_handshakes",
        "overridden: the addresses are known, so there is no handshake",
        ("self", "handshake_address", "identity", "local_client", "vllm_config", "client_handshake_address"),
    ),
    ReliedOn(
        f"{_CORE}.DPEngineCoreProc._init_data_parallel",
        "overridden: the first epoch supplies the group; called after both queues exist and before their first use",
        ("self", "vllm_config"),
    ),
    ReliedOn(
        f"{_CORE}.DPEngineCoreProc.process_input_sockets",
        "overridden for a different identity, and to exit the rank when it fails; it never returns",
        ("self", "input_addresses", "coord_input_address", "identity", "ready_event"),
    ),
    ReliedOn(
        f"{_CORE}.DPEngineCoreProc.process_output_sockets",
        "overridden to exit immediately: it is the only consumer of output_queue, which all fill by put_nowait",
        ("self", "output_paths", "coord_output_path", "engine_index"),
    ),
    ReliedOn(
        f"{_CORE}.DPEngineCoreProc._process_input_queue",
        "overridden: a fence aborts the previous step and this wait; when idle, it blocks in input_queue.get",
        ("self",),
    ),
    ReliedOn(f"{_CORE}.DPEngineCoreProc.has_work", "if false, the main loop is idle and waits for requests", ("self",)),
    ReliedOn(
        f"{_CORE}.EngineCore._attach_weight_version", "also applies to the last steps of an epoch", ("self", "outputs")
    ),
    ReliedOn(
        f"{_CORE}.DPEngineCoreProc._process_aborts_queue",
        "overridden: called once per step, between its output and the scheduler update",
        ("self",),
    ),
    ReliedOn(
        f"{_CORE}.DPEngineCoreProc.execute_dummy_batch",
        "overridden: a step of a rank without requests, which the heartbeat counts",
        ("self",),
    ),
    ReliedOn(
        f"{_CORE}.DPEngineCoreProc._initialize_kv_caches",
        "overridden: the heartbeat reports profiling, compilation and warm-up",
        ("self", "vllm_config"),
    ),
    ReliedOn(
        f"{_CORE}.DPEngineCoreProc._handle_client_request",
        "overridden: WAKEUP carries fences and calls to the main thread",
        ("self", "request_type", "request"),
    ),
    ReliedOn(
        f"{_CORE}.DPEngineCoreProc.preprocess_add_request",
        "overridden: gives a request the output it already has",
        ("self", "request"),
    ),
    ReliedOn(
        f"{_CORE}.DPEngineCoreProc.add_request",
        "overridden: notifies the front end to wake the engines",
        ("self", "request", "request_wave"),
    ),
    ReliedOn(
        f"{_CORE}.DPEngineCoreProc.log_error_detail",
        "overridden: the loss of a peer is no reason to dump the engine's state",
        ("self", "scheduler_output"),
    ),
    ReliedOn(f"{_CORE}.DPEngineCoreProc.run_busy_loop", "our main loop, wrapped for fault tolerance", ("self",)),
    ReliedOn(
        f"{_CORE}.DPEngineCoreProc._make_ready_response",
        "the ready response that a rank sends to the front end",
        ("self",),
    ),
    ReliedOn(
        f"{_CORE}.DPEngineCoreProc._has_global_unfinished_reqs",
        "replaced: called on all ranks after each step; syncs when step_counter is 1 or a multiple of dp_sync_interval",
        ("self", "local_unfinished"),
    ),
    replace(_SYNC, parameters=_AGREED, until=V0_32),
    replace(_SYNC, parameters=("self", *_AGREED, "scheduler_state"), since=V0_36),
    ReliedOn(
        "vllm.v1.fault_tolerance.fault_tolerant_wrapper",
        "calls ft_sentinel.on_fault and waits for ft_sentinel.resumed",
        ("busy_loop_func",),
    ),
    ReliedOn(
        "vllm.logging_utils.dump_input.dump_engine_exception",
        "called for errors that are our own",
        ("config", "scheduler_output", "scheduler_stats"),
    ),
    ReliedOn("vllm.v1.engine.utils.EngineZmqAddresses", "constructed directly", attributes=("inputs", "outputs")),
    ReliedOn(
        "vllm.v1.executor.uniproc_executor.UniProcExecutor._distributed_args",
        "overridden: the rank's own torch group uses a file store",
        ("self",),
    ),
    ReliedOn(
        "vllm.v1.executor.uniproc_executor.UniProcExecutor.execute_model",
        "overridden: a step begins; with nothing scheduled there are no collectives, and a dummy batch follows",
        ("self", "scheduler_output", "non_block"),
    ),
    ReliedOn(
        "vllm.v1.executor.uniproc_executor.UniProcExecutor",
        "base of LocalExecutor",
        attributes=("driver_worker", "vllm_config"),
    ),
)
