"""How many words after a flag of vLLM are its value: what tells MODEL from one, anywhere on a command line. Pure.

vLLM's parser knows it too, but takes many seconds to import. tests/contract/vllm_compat/config/test_vllm_arity.py
compares the two.

Which vLLM flags can work under this daemon. The tables are the documentation: `docs/flags.md` is written from them.

Flags of vLLM's engine that are not listed pass through unchanged. Those of its server are all listed, since the daemon
has a server of its own: it honours them, refuses them, or has nothing that they could concern.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

DAEMON_FLAGS = frozenset(
    {
        "data_parallel_size",
        "host",
        "port",
        "api_key",
        "ssl_keyfile",
        "ssl_certfile",
        "ssl_ca_certs",
        "ssl_cert_reqs",
        "ssl_ciphers",
        "enable_ssl_refresh",
        "log_level",
        "shutdown_timeout",
    }
)
"""vLLM flags that the daemon reads itself and hands on where they matter."""

SECURITY_FLAGS = frozenset({"api_key", "ssl_keyfile", "ssl_certfile", "ssl_ca_certs", "ssl_cert_reqs", "ssl_ciphers"})
"""Those of them that keep others out. None is ignored: it counts in `engine_flags` too, and is refused abbreviated."""

REASON_DAEMON_FLAG = "the daemon reads this itself: write it out after `serve`, or set it outside of the flags for vLLM"


@dataclass(frozen=True)
class UnsupportedFlag:
    """`flag` is refused when its parsed value is not one of `allowed`."""

    flag: str
    reason: str
    allowed: tuple[Any, ...] = (None, False)

    @property
    def option(self) -> str:
        return "--" + self.flag.replace("_", "-")

    def applies(self, value: Any) -> bool:
        return value not in self.allowed


REASON_NO_ROUTE = "only the routes of OpenAI's and Anthropic's APIs are served"
REASON_DP_SUPERVISOR = "the daemon ends no server that a probe finds unhealthy: it replaces ranks"
REASON_EXPERT_LORA = "adapters of experts are not served: what they add to an expert would not move with it"
REASON_EXTERNAL_LB = "it says where a balancer finds the daemon (docs/hosts.md), but not in a second file"
REASON_MULTI_NODE = "it says that there are several hosts (docs/hosts.md), but not in a second file"
REASON_NODE_ROLE = "it says which host this is (docs/hosts.md), but not in a second file"
REASON_HEADER_LIMITS = "the daemon has limits of its own for headers"

SUPPORTED_SERVER_FLAGS = frozenset(
    {
        "allow_credentials",
        "allowed_headers",
        "allowed_methods",
        "allowed_origins",
        "anthropic_disabled_thinking_effort",
        "api_server_count",
        "chat_template",
        "chat_template_content_format",
        "cohere_format",
        "default_chat_template_kwargs",
        "disable_fastapi_docs",
        "enable_auto_tool_choice",
        "enable_force_include_usage",
        "enable_log_deltas",
        "enable_log_outputs",
        "enable_offline_docs",
        "enable_per_request_metrics",
        "enable_prompt_token_ids",
        "enable_prompt_tokens_details",
        "enable_request_id_headers",
        "enable_server_load_tracking",
        "enable_tokenizer_info_endpoint",
        "exclude_tools_when_tool_choice_none",
        "fingerprint_mode",
        "fingerprint_value",
        "log_error_stack",
        "lora_modules",
        "max_log_len",
        "max_tokenize_tokens",
        "reasoning_effort_map",
        "response_role",
        "return_tokens_as_token_ids",
        "root_path",
        "sse_keep_alive_interval",
        "tool_call_parser",
        "tool_parser_plugin",
        "tool_server",
        "tool_strict_level",
        "trust_request_chat_template",
        "trust_request_mm_kwargs",
    }
)
"""Flags of vLLM's server that mean the same here."""

REASON_NO_COORDINATOR = "the daemon takes the place of vLLM's coordinator"
REASON_DBO = "it overlaps half-batches with an exchange of tokens that is not used here"
REASON_NUMA = "ranks move among GPUs, so that --numa-bind gives each the node that the kernel names for its GPU"
REASON_PREFILL_HOLD = "ranks do not hold prompts back for each other"
REASON_MM_CACHE = "each request carries its pictures, so that any rank can take it over"
REASON_TIMEOUTS = "the daemon's groups have deadlines of their own: give --start-timeout for a slow start"

IGNORED_FLAGS = {
    "cohere_is_reasoning_model": REASON_NO_ROUTE,
    "data_parallel_supervisor_port": "only with --data-parallel-multi-port-external-lb",
    "dp_supervisor_probe_failure_threshold": REASON_DP_SUPERVISOR,
    "dp_supervisor_probe_interval_s": REASON_DP_SUPERVISOR,
    "dp_supervisor_probe_timeout_s": REASON_DP_SUPERVISOR,
    "data_parallel_multi_port_external_lb": REASON_EXTERNAL_LB,
    "elastic_ep_max_dp_size": "the daemon scales by itself: give --max-ranks",
    "enable_scale_out": REASON_NO_ROUTE,
    "grpc_port": REASON_NO_ROUTE,
    "tokens_only": "its routes are not served; all that it does is to leave the tokenizer out",
    "h11_max_incomplete_event_size": REASON_HEADER_LIMITS,
    "h11_max_header_count": REASON_HEADER_LIMITS,
    "disable_access_log_for_endpoints": "no access log is written",
    "disable_uvicorn_access_log": "no access log is written",
    "uvicorn_log_level": "the server logs warnings and errors",
    "aggregate_engine_logging": "ranks come and go, so that statistics are logged for each of them",
    "jit_monitor_mode": "all survivors of a loss may need a new kernel, and would end for it; the log tells of each",
    "enable_flash_late_interaction": "pooling models are not served",
    "enable_dbo": REASON_DBO,
    "dbo_decode_token_threshold": REASON_DBO,
    "dbo_prefill_token_threshold": REASON_DBO,
    "dbo_schedule": REASON_DBO,
    "ubatch_size": REASON_DBO,
    "enable_ep_weight_filter": "it goes by vLLM's placement of experts, and a rank loads those of its own slots",
    "numa_bind_cpus": REASON_NUMA,
    "numa_bind_nodes": REASON_NUMA,
    "data_parallel_coordinator_startup_timeout_seconds": REASON_NO_COORDINATOR,
    "watchdog_config": "the daemon's own watchdog finds a rank that stands still",
    "fully_sharded_loras": "each process of a rank computes with whole adapters what its part of a layer needs",
    "mm_processor_cache_type": REASON_MM_CACHE,
    "mm_shm_cache_max_object_size_mb": REASON_MM_CACHE,
    "mm_tensor_ipc": REASON_MM_CACHE,
    "max_lora_cls_labels": "pooling models are not served",
    "all2all_backend": "ranks exchange tokens in a way that survives the loss of a peer",
    "all2all_timeout_seconds": "the daemon's own watchdog finds a rank that stands still",
    "distributed_timeout_seconds": REASON_TIMEOUTS,
    "cpu_distributed_timeout_seconds": REASON_TIMEOUTS,
    "enable_prefill_hold": REASON_PREFILL_HOLD,
    "prefill_hold_max_wait": REASON_PREFILL_HOLD,
    "prefill_hold_ttft_weight": REASON_PREFILL_HOLD,
    "release_weight_page_cache": "a recovery may read the checkpoint again, and a rank that comes back does",
    "endpoint_plugin_stop_timeout": REASON_NO_ROUTE,
    "profiler_config": "the routes that start and stop a profile are not served",
    "weight_transfer_config": "the routes that change weights are not served: a recovery would bring the old ones back",
    "data_parallel_address": "the ranks of a host meet on loopback",
    "data_parallel_rpc_port": "the ranks of a host meet on a port that the daemon picks",
    "master_addr": "the ranks of a host meet on loopback",
    "master_port": "the ranks of a host meet on a port that the daemon picks",
}
"""Flags that change nothing here, and why. The log names those that are given."""

FLAG_PREREQUISITES = {
    "enable_log_outputs": "enable_log_requests",
    "enable_mixed_moe_lora_format": "enable_lora",
    "enable_moe_shared_loras": "enable_lora",
    "enable_tower_connector_lora": "enable_lora",
}
"""Flag -> the one without which it changes nothing, and is not refused."""

UNSUPPORTED_FLAGS = (
    UnsupportedFlag("pipeline_parallel_size", "pipeline stages cannot be regrouped after a loss", (1,)),
    UnsupportedFlag(
        "prefill_context_parallel_size", "context parallel groups span ranks and cannot be regrouped yet", (1,)
    ),
    UnsupportedFlag(
        "decode_context_parallel_size", "context parallel groups span ranks and cannot be regrouped yet", (1,)
    ),
    UnsupportedFlag("ec_transfer_config", "encoder disaggregation keeps state outside the rank", (None,)),
    UnsupportedFlag("enable_sleep_mode", "a sleeping rank cannot answer a fence"),
    UnsupportedFlag("checkpoint_prepare_on_startup", "a rank that is prepared for a checkpoint cannot answer a fence"),
    UnsupportedFlag("data_parallel_external_lb", REASON_EXTERNAL_LB),
    UnsupportedFlag("data_parallel_hybrid_lb", REASON_EXTERNAL_LB),
    UnsupportedFlag("data_parallel_rank", REASON_NODE_ROLE, (None, 0)),
    UnsupportedFlag("data_parallel_start_rank", REASON_NODE_ROLE, (None, 0)),
    UnsupportedFlag("data_parallel_size_local", REASON_MULTI_NODE, (None,)),
    UnsupportedFlag("data_parallel_backend", "the daemon starts the ranks itself", ("mp",)),
    UnsupportedFlag("nnodes", "each further host has an agent: docs/hosts.md", (1,)),
    UnsupportedFlag("headless_client_handshake_address", "the daemon starts front end and ranks itself", (None,)),
    UnsupportedFlag("headless", REASON_NODE_ROLE),
    UnsupportedFlag(
        "enable_elastic_ep", "vLLM's own elastic scaling needs Ray and aborts requests; this daemon replaces it"
    ),
    UnsupportedFlag("enable_fault_tolerance", "vLLM's own fault tolerance aborts requests; this daemon replaces it"),
    UnsupportedFlag("distributed_executor_backend", "core and worker of a rank share one process", (None, "uni", "mp")),
    UnsupportedFlag("enable_extensible_kv_cache", "it leaves no memory for the group that follows a loss"),
    UnsupportedFlag("worker_cls", "the daemon brings its own worker", ("auto",)),
    UnsupportedFlag("scheduler_cls", "the daemon brings its own scheduler", (None,)),
    UnsupportedFlag(
        "monokernel", "such kernels go past the expert layers, and could not leave an exchange after a loss"
    ),
    UnsupportedFlag(
        "async_scheduling_depth", "steps that are planned further ahead are not proven to be taken back", (2,)
    ),
    UnsupportedFlag(
        "additional_config", "its switches for single models are not proven; some have flags of their own", (None, {})
    ),
    UnsupportedFlag("model_share_config", "experts move, so that the slots of one server are not another's", (None,)),
    UnsupportedFlag("default_mm_loras", "adapters are chosen by the name of the model in a request only", (None,)),
    UnsupportedFlag("enable_tower_connector_lora", "adapters of the parts that read pictures are not tried"),
    UnsupportedFlag("enable_mixed_moe_lora_format", REASON_EXPERT_LORA),
    UnsupportedFlag("enable_moe_shared_loras", REASON_EXPERT_LORA),
    UnsupportedFlag("enable_return_routed_experts", "the record of a void step cannot be taken back yet"),
    UnsupportedFlag("enable_mm_embeds", "embeddings in place of pictures are not tried"),
    UnsupportedFlag("middleware", "it would run outside the daemon's access rules", ([],)),
    UnsupportedFlag("uds", "the supervisor owns the listening socket", (None,)),
    UnsupportedFlag("mm_tensor_refs_config", REASON_NO_ROUTE, (None,)),
    UnsupportedFlag("grpc", REASON_NO_ROUTE),
)

UNSUPPORTED_BY_DEVICE = {
    "cpu": (
        UnsupportedFlag("async_scheduling", "vLLM's CPU backend schedules synchronously"),
        UnsupportedFlag("quantization", "expert repair of quantized weights is not proven on CPU", (None,)),
    ),
    "cuda": (
        UnsupportedFlag(
            "device_ids", "the daemon gives ranks their GPUs: name them in CUDA_VISIBLE_DEVICES", (None, [0])
        ),
    ),
}
"""What cannot work on one device, by the value of `--device`."""

UNSUPPORTED_LOAD_FORMATS = {"dummy": "replicas of one expert would get different random weights"}

KV_OFFLOAD_DOC = "docs/features/kv-offloading.md"

PARTLY_SUPPORTED_FLAGS = {
    "kv_transfer_config": "a connector whose blocks cannot be taken back after a fault, or that other servers use: "
    + KV_OFFLOAD_DOC,
    "kv_offloading_backend": "lmcache: it keeps blocks in another process",
    "aux_output_config": "enable_return_routed_experts: as the flag of that name",
    "offload_group_size": "above 0, unless a rank is alone for good: steps would fetch the experts of the start",
    "engram_config": "embedding_across_dp, peer_group_size: a lost rank would take its part of the table along",
    "attention_config": "hisparse_config: what a cut step has written to host memory would stay there",
    "eplb_config": "initial_placement, and rebalance false: the daemon places experts, and moves them after a loss",
    "mm_encoder_only": "with a model that has an encoder: such a server has no experts, and says nothing",
    "video_pruning_rate": "above 0: a request that goes on behind a pruned video would have wrong positions",
}
"""Flags that `elastic_daemon/vllm_compat/` judges by what they lead to."""

SINCE_0_35 = frozenset(
    {
        "async_scheduling_depth",
        "checkpoint_prepare_on_startup",
        "data_parallel_coordinator_startup_timeout_seconds",
        "dbo_schedule",
        "enable_extensible_kv_cache",
        "enable_lora_embedding_modules",
        "headless_client_handshake_address",
        "masked_token_ids",
        "max_tokenize_tokens",
        "mm_tensor_refs_config",
        "monokernel",
        "reasoning_effort_map",
        "shuffle_safetensors_files",
        "watchdog_config",
    }
)
"""Those in these tables, and in that of `vllm_arity`, which vLLM 0.32 does not have."""

SINCE_0_36 = frozenset(
    {
        "all2all_timeout_seconds",
        "enable_prefill_hold",
        "enable_prompt_token_ids",
        "endpoint_plugin_stop_timeout",
        "mm_encoder_fp8_scale_save_every_wrap",
        "model_share_config",
        "prefill_hold_max_wait",
        "prefill_hold_ttft_weight",
        "release_weight_page_cache",
    }
)
"""Those that 0.35 does not have either."""


def extract_security_flags(argv: Sequence[str]) -> tuple[tuple[str, ...], dict[str, list[str]]]:
    """A command line for vLLM without the flags of `SECURITY_FLAGS`, and the values of each. Its last mention
    counts."""
    rest: list[str] = []
    taken: dict[str, list[str]] = {}
    values = rest
    for word in argv:
        flag, equals, value = word.partition("=")
        if flag.startswith("--") and (name := flag[2:].replace("-", "_")) in SECURITY_FLAGS:
            taken[name] = [value] if equals else []
            values = rest if equals else taken[name]
            continue
        if word.startswith("-"):
            values = rest
        values.append(word)
    return tuple(rest), taken


def find_misplaced_security_flags(values: Mapping[str, Any], defaults: Mapping[str, Any]) -> list[str]:
    """Flags of `SECURITY_FLAGS` that went to vLLM's parser, as an abbreviation does."""
    return sorted("--" + name.replace("_", "-") for name in SECURITY_FLAGS if values.get(name) != defaults.get(name))


def find_ignored_flags(values: Mapping[str, Any], defaults: Mapping[str, Any]) -> dict[str, str]:
    """Flag name -> why it changes nothing, of those that are given."""
    alone = {
        name: f"only with --{other.replace('_', '-')}"
        for name, other in FLAG_PREREQUISITES.items()
        if not values.get(other)
    }
    reasons = IGNORED_FLAGS | alone | dict.fromkeys(sorted(DAEMON_FLAGS - SECURITY_FLAGS), REASON_DAEMON_FLAG)
    return {name: why for name, why in reasons.items() if values.get(name) != defaults.get(name)}


def find_unsupported_flags(values: Mapping[str, Any], device: str) -> list[str]:
    """One sentence for each flag whose value cannot work here. `values`: flag name (underscores) -> parsed value."""
    table = UNSUPPORTED_FLAGS + UNSUPPORTED_BY_DEVICE.get(device, ())
    found = [
        f"{refusal.option} {values[refusal.flag]!r} is not supported: {refusal.reason}"
        for refusal in table
        if refusal.flag in values and refusal.applies(values[refusal.flag])
    ]
    if reason := UNSUPPORTED_LOAD_FORMATS.get(str(values.get("load_format"))):
        found.append(f"--load-format {values['load_format']} is not supported: {reason}")
    return found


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
"""They take none, and neither do their forms with `--no-`, nor those with `--disable-` in place of `--enable-`, or the
other way round, that vLLM 0.35 has."""

NON_NEGATABLE_FLAGS = frozenset({
    "--aggregate-engine-logging", "--data-parallel-multi-port-external-lb", "--disable-log-stats", "--grpc",
    "--headless", "--help",
})  # fmt: skip
"""Switches that have no form with `--no-`."""

INVERTED_BOOLEAN_FLAGS = frozenset(
    name.replace(*turn) for turn in (("--enable-", "--disable-"), ("--disable-", "--enable-")) for name in BOOLEAN_FLAGS
)

MULTI_VALUE_FLAGS = frozenset({
    "--allowed-media-domains", "--collect-detailed-traces", "--cpu-offload-params", "--cudagraph-capture-sizes",
    "--ignore-patterns", "--kv-cache-dtype-skip-layers", "--logits-processors", "--lora-modules",
    "--lora-target-modules", "--numa-bind-cpus", "--numa-bind-nodes", "--offload-params", "--served-model-name",
    "--masked-token-ids", "--sleep-preserve-parameter-names",
})  # fmt: skip
"""They take one word, and all that follow up to the next flag."""

OPTIONAL_VALUE_FLAGS = frozenset({"--hf-token"})

SINGLE_VALUE_FLAGS = frozenset({"--disable-a", "--kv-cache-dtype", "--long-prefill-token-threshold", "-dp"})
"""They take one, though names above begin like them."""

ATTACHED_VALUE_FLAGS = ("-O", "-n", "-q", "-r")
"""Their value may follow without a space."""


def flag_arity(flag: str) -> tuple[int, int]:
    """The fewest and the most words after `flag`, which may be short for one: vLLM's parser takes abbreviations."""
    name = flag.replace("_", "-")

    def begins(flags: frozenset[str]) -> bool:
        return any(it.startswith(name) for it in flags)

    if name in SINGLE_VALUE_FLAGS:
        return 1, 1
    if (
        name.startswith("--no-")
        or begins(BOOLEAN_FLAGS)
        or begins(INVERTED_BOOLEAN_FLAGS)
        or (name[:2] in ATTACHED_VALUE_FLAGS and name[2:3].isalnum())
    ):
        return 0, 0
    if begins(MULTI_VALUE_FLAGS):
        return 1, sys.maxsize
    return (0, 1) if begins(OPTIONAL_VALUE_FLAGS) else (1, 1)
