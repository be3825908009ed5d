"""Tables of vLLM's flags: which are supported, ignored or rejected, and how many values each one takes.

docs/reference/flags.md is generated from these tables. Engine flags that are not listed pass through unchanged. Server
flags are all listed, because the daemon has its own server. `vllm_compat/config/accept_or_refuse.py` applies the
tables.

The arity tables distinguish MODEL from a flag's value without importing vLLM, which takes many seconds.
tests/contract/vllm_compat/config/test_vllm_arity.py checks them against vLLM's parser.
"""

import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

SECURITY_FLAGS = frozenset({"api_key", "ssl_keyfile", "ssl_certfile", "ssl_ca_certs", "ssl_cert_reqs", "ssl_ciphers"})
"""Access control flags, which are never ignored: they also apply in `engine_flags`, and abbreviations are rejected."""

SETTING_FLAGS = {
    **{name: name for name in ("data_parallel_size", "enable_ssl_refresh", "host", "log_level", "port")},
    "shutdown_timeout": "shutdown_timeout",
    "elastic_ep_max_dp_size": "max_ranks",
}
"""vLLM's flags that act as a daemon setting wherever they are given, and the name of that setting."""

DAEMON_FLAGS = SECURITY_FLAGS | {flag for flag, setting in SETTING_FLAGS.items() if flag == setting}
"""vLLM's flags that are daemon settings of the same name."""

SHORT_FLAGS = {"-dp": "--data-parallel-size"}
"""vLLM's short forms of those flags."""

IMPLIED_FLAGS = frozenset({"enable_elastic_ep", "enable_ep_weight_filter", "enable_fault_tolerance"})
"""Flags that ask for what the daemon always does. vLLM's own implementation of each stays off."""

ALL2ALL_BACKEND = "allgather_reducescatter"

REASON_DAEMON_FLAG = "this is a daemon setting: pass it to `serve` unabbreviated, or set it outside vLLM's flags"


@dataclass(frozen=True)
class UnsupportedFlag:
    """A flag that is rejected unless its parsed value is in `allowed`."""

    flag: str
    reason: str
    allowed: tuple[Any, ...] = (None, False)

    @property
    def option(self) -> str:
        return "--" + self.flag.replace("_", "-")

    def applies(self, value: Any) -> bool:
        return value not in self.allowed


REASON_NO_ROUTE = "only the OpenAI and Anthropic routes are served"
REASON_DP_SUPERVISOR = "the daemon replaces failed ranks instead of stopping an unhealthy server"
REASON_EXPERT_LORA = "LoRA weights on experts would not move with their expert"
REASON_MULTI_NODE = "only in a nested YAML file: give multi-node flags on the command line or in the settings file"
REASON_HEADER_LIMITS = "the daemon has its own header limits"
REASON_DBO = "dual-batch overlap needs an all-to-all backend that is not used here"
REASON_NUMA = "ranks move between GPUs, so --numa-bind uses the NUMA node of each rank's current GPU"
REASON_PREFILL_HOLD = "ranks do not hold back prefills for each other"
REASON_MM_CACHE = "each request carries its multimodal inputs, so that any rank can replay it"
REASON_TIMEOUTS = "the daemon sets its own group timeouts; use --start-timeout for a slow start"
REASON_WATCHDOG = "the daemon's watchdog detects stalled ranks"
REASON_CONTEXT_PARALLEL = "context parallel groups span ranks and cannot be regrouped yet"

SUPPORTED_SERVER_FLAGS = frozenset({
    "allow_credentials", "allowed_headers", "allowed_methods", "allowed_origins", "anthropic_disabled_thinking_effort",
    "api_server_count", "chat_template", "chat_template_content_format", "cohere_format",
    "default_chat_template_kwargs", "disable_fastapi_docs", "enable_auto_tool_choice", "enable_force_include_usage",
    "enable_log_deltas", "enable_log_outputs", "enable_offline_docs", "enable_per_request_metrics",
    "disable_access_log_for_endpoints", "disable_uvicorn_access_log",
    "enable_prompt_token_ids", "enable_prompt_tokens_details", "enable_request_id_headers", "enable_scale_out",
    "enable_server_load_tracking", "enable_tokenizer_info_endpoint", "exclude_tools_when_tool_choice_none",
    "fingerprint_mode", "fingerprint_value", "log_error_stack", "lora_modules", "max_log_len", "max_tokenize_tokens",
    "reasoning_effort_map", "response_role", "return_tokens_as_token_ids", "root_path", "sse_keep_alive_interval",
    "tool_call_parser", "tool_parser_plugin", "tool_server", "tool_strict_level", "trust_request_chat_template",
    "trust_request_mm_kwargs", "uvicorn_log_level",
})  # fmt: skip
"""Server flags that work as they do in vLLM."""

IGNORED_FLAGS = {
    "cohere_is_reasoning_model": REASON_NO_ROUTE,
    "data_parallel_supervisor_port": "only with --data-parallel-multi-port-external-lb",
    "dp_supervisor_probe_failure_threshold": REASON_DP_SUPERVISOR,
    "dp_supervisor_probe_interval_s": REASON_DP_SUPERVISOR,
    "dp_supervisor_probe_timeout_s": REASON_DP_SUPERVISOR,
    "fault_tolerance_config": "the daemon recovers without waiting for instructions, and keeps every request",
    "ray_workers_use_nsight": "ranks are not Ray workers",
    "grpc_port": REASON_NO_ROUTE,
    "tokens_only": "its routes are not served, so it only skips the tokenizer",
    "h11_max_incomplete_event_size": REASON_HEADER_LIMITS,
    "h11_max_header_count": REASON_HEADER_LIMITS,
    "aggregate_engine_logging": "the set of ranks changes, so statistics are logged per rank",
    "jit_monitor_mode": "a loss can make all survivors compile a kernel, so that is logged and never fatal",
    "enable_flash_late_interaction": "pooling models are not served",
    "enable_dbo": REASON_DBO,
    "dbo_decode_token_threshold": REASON_DBO,
    "dbo_prefill_token_threshold": REASON_DBO,
    "dbo_schedule": REASON_DBO,
    "ubatch_size": REASON_DBO,
    "numa_bind_cpus": REASON_NUMA,
    "numa_bind_nodes": REASON_NUMA,
    "data_parallel_coordinator_startup_timeout_seconds": "the daemon replaces vLLM's coordinator",
    "watchdog_config": REASON_WATCHDOG,
    "fully_sharded_loras": "each TP worker holds whole adapters and computes its own shard from them",
    "mm_processor_cache_type": REASON_MM_CACHE,
    "mm_shm_cache_max_object_size_mb": REASON_MM_CACHE,
    "mm_tensor_ipc": REASON_MM_CACHE,
    "max_lora_cls_labels": "pooling models are not served",
    "all2all_backend": "ranks use an exchange that survives the loss of a peer",
    "all2all_timeout_seconds": REASON_WATCHDOG,
    "distributed_timeout_seconds": REASON_TIMEOUTS,
    "cpu_distributed_timeout_seconds": REASON_TIMEOUTS,
    "enable_prefill_hold": REASON_PREFILL_HOLD,
    "prefill_hold_max_wait": REASON_PREFILL_HOLD,
    "prefill_hold_ttft_weight": REASON_PREFILL_HOLD,
    "release_weight_page_cache": "recoveries and restarted ranks read the checkpoint again",
    "endpoint_plugin_stop_timeout": REASON_NO_ROUTE,
    "profiler_config": "the profiling routes are not served",
    "weight_transfer_config": "the weight update routes are not served, since a recovery would restore the old weights",
    "data_parallel_address": "a single node's ranks rendezvous on loopback",
    "data_parallel_rpc_port": "the daemon picks a single node's rendezvous port",
    "master_addr": "a single node's ranks rendezvous on loopback",
    "master_port": "the daemon picks a single node's rendezvous port",
}
"""Flags without effect, and the reason. Those that are set are logged."""

FLAG_PREREQUISITES = {
    "enable_log_outputs": "enable_log_requests",
    "enable_mixed_moe_lora_format": "enable_lora",
    "enable_moe_shared_loras": "enable_lora",
    "enable_tower_connector_lora": "enable_lora",
}
"""Flags that are ignored, not rejected, unless their prerequisite is set."""

UNSUPPORTED_FLAGS = (
    UnsupportedFlag("pipeline_parallel_size", "pipeline stages cannot be regrouped after a loss", (1,)),
    UnsupportedFlag("prefill_context_parallel_size", REASON_CONTEXT_PARALLEL, (1,)),
    UnsupportedFlag("decode_context_parallel_size", REASON_CONTEXT_PARALLEL, (1,)),
    UnsupportedFlag("ec_transfer_config", "encoder disaggregation keeps state outside the rank", (None,)),
    UnsupportedFlag("enable_sleep_mode", "a sleeping rank cannot respond to a fence"),
    UnsupportedFlag("checkpoint_prepare_on_startup", "a rank prepared for a checkpoint cannot respond to a fence"),
    UnsupportedFlag("data_parallel_external_lb", REASON_MULTI_NODE),
    UnsupportedFlag("data_parallel_multi_port_external_lb", REASON_MULTI_NODE),
    UnsupportedFlag("data_parallel_hybrid_lb", REASON_MULTI_NODE),
    UnsupportedFlag("data_parallel_rank", REASON_MULTI_NODE, (None, 0)),
    UnsupportedFlag("data_parallel_start_rank", REASON_MULTI_NODE, (None, 0)),
    UnsupportedFlag("data_parallel_size_local", REASON_MULTI_NODE, (None,)),
    UnsupportedFlag("data_parallel_backend", REASON_MULTI_NODE, ("mp",)),
    UnsupportedFlag("nnodes", REASON_MULTI_NODE, (1,)),
    UnsupportedFlag("headless_client_handshake_address", "the daemon starts the front end and ranks itself", (None,)),
    UnsupportedFlag("headless", REASON_MULTI_NODE),
    UnsupportedFlag("distributed_executor_backend", "the daemon starts the ranks itself", (None, "uni", "mp", "ray")),
    UnsupportedFlag("enable_extensible_kv_cache", "it leaves no memory for regrouping after a loss"),
    UnsupportedFlag("worker_cls", "the daemon uses its own worker", ("auto",)),
    UnsupportedFlag("scheduler_cls", "the daemon uses its own scheduler", (None,)),
    UnsupportedFlag("monokernel", "these kernels bypass the MoE layers and cannot abort an exchange after a loss"),
    UnsupportedFlag("async_scheduling_depth", "rolling back steps scheduled further ahead is untested", (2,)),
    UnsupportedFlag("additional_config", "its model-specific options are untested; some have own flags", (None, {})),
    UnsupportedFlag("model_share_config", "experts move, so two servers' slots would differ", (None,)),
    UnsupportedFlag("default_mm_loras", "only a request's model name can select an adapter", (None,)),
    UnsupportedFlag("enable_tower_connector_lora", "LoRA on multimodal encoders is untested"),
    UnsupportedFlag("enable_mixed_moe_lora_format", REASON_EXPERT_LORA),
    UnsupportedFlag("enable_moe_shared_loras", REASON_EXPERT_LORA),
    UnsupportedFlag("enable_return_routed_experts", "the records of an aborted step cannot be rolled back yet"),
    UnsupportedFlag("enable_mm_embeds", "multimodal embedding inputs are untested"),
    UnsupportedFlag("middleware", "it would run outside the daemon's access control", ([],)),
    UnsupportedFlag("uds", "the supervisor owns the listening socket", (None,)),
    UnsupportedFlag("mm_tensor_refs_config", REASON_NO_ROUTE, (None,)),
    UnsupportedFlag("grpc", REASON_NO_ROUTE),
)

UNSUPPORTED_BY_DEVICE = {
    "cpu": (UnsupportedFlag("quantization", "repair of quantized experts is untested on CPU", (None,)),),
}

UNSUPPORTED_LOAD_FORMATS = {
    "dummy": "replicas of one expert would get different random weights",
    "runai_streamer_sharded": "any rank must be able to read any expert; serve the unsharded checkpoint",
}

PARTLY_SUPPORTED_FLAGS = {
    "kv_transfer_config": "connectors that cannot roll back blocks after a fault, or that other servers share: "
    "docs/features/kv-offloading.md",
    "kv_offloading_backend": "lmcache: it keeps blocks in another process",
    "aux_output_config": "enable_return_routed_experts: see the flag of that name",
    "offload_group_size": "above 0, except with a permanently single rank: steps would fetch the initial experts",
    "engram_config": "embedding_across_dp, peer_group_size: a lost rank's shard of the table would be lost too",
    "attention_config": "hisparse_config: an aborted step's writes would remain in host memory",
    "eplb_config": "initial_placement, and rebalance false: the daemon places experts and moves them after a loss",
    "mm_encoder_only": "with a model that has an encoder: such a server has no experts and generates no tokens",
    "video_pruning_rate": "above 0: a request replayed after a pruned video would have wrong positions",
}
"""Flags for which `elastic_daemon/vllm_compat/` rejects some values, based on the resulting configuration."""

SINCE_0_36 = frozenset({
    "all2all_timeout_seconds", "async_scheduling_depth", "checkpoint_prepare_on_startup",
    "data_parallel_coordinator_startup_timeout_seconds", "dbo_schedule", "enable_extensible_kv_cache",
    "enable_lora_embedding_modules", "enable_prefill_hold", "enable_prompt_token_ids", "endpoint_plugin_stop_timeout",
    "headless_client_handshake_address", "masked_token_ids", "max_tokenize_tokens",
    "mm_encoder_fp8_scale_save_every_wrap", "mm_tensor_refs_config", "model_share_config", "monokernel",
    "prefill_hold_max_wait", "prefill_hold_ttft_weight", "reasoning_effort_map", "release_weight_page_cache",
    "shuffle_safetensors_files", "watchdog_config",
})  # fmt: skip
"""Flags in this module that vLLM 0.32 lacks."""


def extract_security_flags(argv: Sequence[str]) -> tuple[tuple[str, ...], dict[str, list[str]]]:
    """Return `argv` without the `SECURITY_FLAGS`, and the values of each such flag's last occurrence."""
    rest: list[str] = []
    extracted: dict[str, list[str]] = {}
    values = rest
    for word in argv:
        flag, equals, value = word.partition("=")
        if flag.startswith("--") and (name := flag[2:].replace("-", "_")) in SECURITY_FLAGS:
            extracted[name] = [value] if equals else []
            values = rest if equals else extracted[name]
            continue
        if word.startswith("-"):
            values = rest
        values.append(word)
    return tuple(rest), extracted


def find_misplaced_security_flags(values: Mapping[str, Any], defaults: Mapping[str, Any]) -> list[str]:
    """Return the `SECURITY_FLAGS` that reached vLLM's parser, for example because they were abbreviated."""
    return sorted("--" + name.replace("_", "-") for name in SECURITY_FLAGS if values.get(name) != defaults.get(name))


def find_ignored_flags(values: Mapping[str, Any], defaults: Mapping[str, Any]) -> dict[str, str]:
    """Return {name: reason} for the flags that are set but have no effect."""
    inactive = {
        name: f"only with --{prerequisite.replace('_', '-')}"
        for name, prerequisite in FLAG_PREREQUISITES.items()
        if not values.get(prerequisite)
    }
    return {name: why for name, why in (IGNORED_FLAGS | inactive).items() if values.get(name) != defaults.get(name)}


def find_unsupported_flags(values: Mapping[str, Any], device: str) -> list[str]:
    """Return an error message for each unsupported value in vLLM's parsed arguments `values`."""
    errors = [
        f"{rule.option} {values[rule.flag]!r} is not supported: {rule.reason}"
        for rule in UNSUPPORTED_FLAGS + UNSUPPORTED_BY_DEVICE.get(device, ())
        if rule.flag in values and rule.applies(values[rule.flag])
    ]
    if reason := UNSUPPORTED_LOAD_FORMATS.get(str(values.get("load_format"))):
        errors.append(f"--load-format {values['load_format']} is not supported: {reason}")
    return errors


BOOLEAN_FLAGS = frozenset({
    "--aggregate-engine-logging", "--allow-credentials", "--allow-deprecated-quantization", "--async-scheduling",
    "--cohere-is-reasoning-model", "--cudagraph-metrics", "--data-parallel-external-lb",
    "--data-parallel-hybrid-lb", "--data-parallel-multi-port-external-lb", "--dcp-q-replicate",
    "--disable-cascade-attn", "--disable-chunked-mm-input", "--disable-custom-all-reduce", "--disable-fastapi-docs",
    "--disable-hybrid-kv-cache-manager", "--disable-log-stats", "--disable-nccl-for-dp-synchronization",
    "--disable-sliding-window", "--disable-uvicorn-access-log", "--enable-auto-tool-choice",
    "--enable-batch-sharded-sampling", "--enable-chunked-prefill", "--enable-cumem-allocator", "--enable-dbo",
    "--enable-elastic-ep", "--enable-ep-weight-filter", "--enable-eplb", "--enable-expert-parallel",
    "--enable-fault-tolerance", "--enable-flash-late-interaction", "--enable-flashinfer-autotune",
    "--enable-force-include-usage", "--enable-hc-sp", "--enable-layerwise-nvtx-tracing", "--enable-log-deltas",
    "--enable-log-outputs", "--enable-log-requests", "--enable-logging-iteration-details", "--enable-lora",
    "--enable-mamba-cache-stochastic-rounding", "--enable-mamba-shared-prefix-checkpoint", "--enable-mfu-metrics",
    "--enable-mixed-moe-lora-format", "--enable-mm-embeds", "--enable-moe-shared-loras",
    "--enable-nccl-comm-suspend", "--enable-offline-docs", "--enable-per-request-metrics",
    "--enable-prefix-caching", "--enable-prompt-embeds", "--enable-prompt-tokens-details",
    "--enable-request-id-headers", "--enable-return-routed-experts", "--enable-scale-out",
    "--enable-server-load-tracking", "--enable-shm-tensor-arena", "--enable-sleep-mode", "--enable-ssl-refresh",
    "--enable-tokenizer-info-endpoint", "--enable-tower-connector-lora", "--enable-trace-replay", "--enforce-eager",
    "--exclude-tools-when-tool-choice-none", "--fail-on-environ-validation", "--fully-sharded-loras", "--grpc",
    "--headless", "--help", "--interleave-mm-strings", "--jit-monitor-verbose", "--kv-cache-metrics",
    "--kv-sharing-fast-prefill", "--language-model-only", "--log-error-stack",
    "--long-prefill-token-threshold-adaptive", "--mm-device-do-normalize", "--mm-encoder-only", "--numa-bind",
    "--ray-workers-use-nsight", "--return-sampling-mask", "--return-tokens-as-token-ids",
    "--scheduler-reserve-full-isl", "--skip-mm-profiling", "--skip-tokenizer-init",
    "--sleep-mode-offload-cudagraph", "--specialize-active-lora", "--swa-bounded-replay", "--tokens-only",
    "--trust-remote-code", "--trust-request-chat-template", "--trust-request-mm-kwargs", "--use-fp64-gumbel",
    "--use-replayssm", "--use-tqdm-on-load",
    "--checkpoint-prepare-on-startup", "--enable-extensible-kv-cache", "--enable-lora-embedding-modules",
    "--monokernel", "--shuffle-safetensors-files",
    "--enable-prefill-hold", "--enable-prompt-token-ids", "--mm-encoder-fp8-scale-save-every-wrap",
    "--release-weight-page-cache",
    "-dpe", "-dph", "-dpm", "-ep", "-h",
})  # fmt: skip
"""Flags without a value. So are their `--no-` forms and, in vLLM 0.36, the forms with enable and disable swapped."""

NON_NEGATABLE_FLAGS = frozenset({
    "--aggregate-engine-logging", "--data-parallel-multi-port-external-lb", "--disable-log-stats", "--grpc",
    "--headless", "--help",
})  # fmt: skip
"""Boolean flags without a `--no-` form."""

INVERTED_BOOLEAN_FLAGS = frozenset(
    name.replace(*swap) for swap in (("--enable-", "--disable-"), ("--disable-", "--enable-")) for name in BOOLEAN_FLAGS
)

MULTI_VALUE_FLAGS = frozenset({
    "--allowed-media-domains", "--collect-detailed-traces", "--cpu-offload-params", "--cudagraph-capture-sizes",
    "--ignore-patterns", "--kv-cache-dtype-skip-layers", "--logits-processors", "--lora-modules",
    "--lora-target-modules", "--numa-bind-cpus", "--numa-bind-nodes", "--offload-params", "--served-model-name",
    "--masked-token-ids", "--sleep-preserve-parameter-names",
})  # fmt: skip
"""Flags that take one or more values, up to the next flag."""

OPTIONAL_VALUE_FLAGS = frozenset({"--hf-token"})

SINGLE_VALUE_FLAGS = frozenset({"--disable-a", "--kv-cache-dtype", "--long-prefill-token-threshold", "-dp"})
"""Flags that take one value although they are prefixes of flags above."""

ATTACHED_VALUE_FLAGS = ("-O", "-n", "-q", "-r")
"""Flags whose value may follow without a space."""


def flag_arity(flag: str) -> tuple[int, int]:
    """Return the minimum and maximum number of values of `flag`, which may be abbreviated."""
    name = flag.replace("_", "-")

    def matches(*tables: frozenset[str]) -> bool:
        return any(candidate.startswith(name) for table in tables for candidate in table)

    if name in SINGLE_VALUE_FLAGS:
        return 1, 1
    has_attached_value = name[:2] in ATTACHED_VALUE_FLAGS and name[2:3].isalnum()
    if name.startswith("--no-") or has_attached_value or matches(BOOLEAN_FLAGS, INVERTED_BOOLEAN_FLAGS):
        return 0, 0
    if matches(MULTI_VALUE_FLAGS):
        return 1, sys.maxsize
    return (0, 1) if matches(OPTIONAL_VALUE_FLAGS) else (1, 1)
