"""Which vLLM flags can work under this daemon. The tables are the documentation: `docs/flags.md` is written from them.

Flags of vLLM's engine that are not listed pass through unchanged. Those of its server are all listed, since the daemon
has a server of its own: it honours them, refuses them, or has nothing that they could concern.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

OURS = frozenset(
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

GUARDING = frozenset({"api_key", "ssl_keyfile", "ssl_certfile", "ssl_ca_certs", "ssl_cert_reqs", "ssl_ciphers"})
"""Those of them that keep others out. None is ignored: it counts in `engine_flags` too, and is refused abbreviated."""

READ_HERE = "the daemon reads this itself: write it out after `serve`, or set it outside of the flags for vLLM"


@dataclass(frozen=True)
class Refusal:
    """`flag` is refused when its parsed value is not one of `allowed`."""

    flag: str
    reason: str
    allowed: tuple[Any, ...] = (None, False)

    @property
    def option(self) -> str:
        return "--" + self.flag.replace("_", "-")

    def applies(self, value: Any) -> bool:
        return value not in self.allowed


NO_SUCH_ROUTES = "only the routes of OpenAI's and Anthropic's APIs are served"
SUPERVISOR = "the daemon ends no server that a probe finds unhealthy: it replaces ranks"
ADAPTED_EXPERTS = "adapters of experts are not served: what they add to an expert would not move with it"
BALANCED = "it says where a balancer finds the daemon (docs/hosts.md), but not in a second file"
SEVERAL_HOSTS = "it says that there are several hosts (docs/hosts.md), but not in a second file"
WHICH_HOST = "it says which host this is (docs/hosts.md), but not in a second file"
OWN_LIMITS = "the daemon has limits of its own for headers"

HONOURED = frozenset(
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

NO_COORDINATOR = "the daemon takes the place of vLLM's coordinator"
HALF_BATCHES = "it overlaps half-batches with an exchange of tokens that is not used here"
OWN_NODE = "ranks move among GPUs, so that --numa-bind gives each the node that the kernel names for its GPU"
NO_HOLD = "ranks do not hold prompts back for each other"
OWN_PICTURES = "each request carries its pictures, so that any rank can take it over"
OWN_DEADLINES = "the daemon's groups have deadlines of their own: give --start-timeout for a slow start"

MOOT = {
    "cohere_is_reasoning_model": NO_SUCH_ROUTES,
    "data_parallel_supervisor_port": "only with --data-parallel-multi-port-external-lb",
    "dp_supervisor_probe_failure_threshold": SUPERVISOR,
    "dp_supervisor_probe_interval_s": SUPERVISOR,
    "dp_supervisor_probe_timeout_s": SUPERVISOR,
    "data_parallel_multi_port_external_lb": BALANCED,
    "elastic_ep_max_dp_size": "the daemon scales by itself: give --max-ranks",
    "enable_scale_out": NO_SUCH_ROUTES,
    "grpc_port": NO_SUCH_ROUTES,
    "tokens_only": "its routes are not served; all that it does is to leave the tokenizer out",
    "h11_max_incomplete_event_size": OWN_LIMITS,
    "h11_max_header_count": OWN_LIMITS,
    "disable_access_log_for_endpoints": "no access log is written",
    "disable_uvicorn_access_log": "no access log is written",
    "uvicorn_log_level": "the server logs warnings and errors",
    "aggregate_engine_logging": "ranks come and go, so that statistics are logged for each of them",
    "jit_monitor_mode": "all survivors of a loss may need a new kernel, and would end for it; the log tells of each",
    "enable_flash_late_interaction": "pooling models are not served",
    "enable_dbo": HALF_BATCHES,
    "dbo_decode_token_threshold": HALF_BATCHES,
    "dbo_prefill_token_threshold": HALF_BATCHES,
    "dbo_schedule": HALF_BATCHES,
    "ubatch_size": HALF_BATCHES,
    "enable_ep_weight_filter": "it goes by vLLM's placement of experts, and a rank loads those of its own slots",
    "numa_bind_cpus": OWN_NODE,
    "numa_bind_nodes": OWN_NODE,
    "data_parallel_coordinator_startup_timeout_seconds": NO_COORDINATOR,
    "watchdog_config": "the daemon's own watchdog finds a rank that stands still",
    "fully_sharded_loras": "each process of a rank computes with whole adapters what its part of a layer needs",
    "mm_processor_cache_type": OWN_PICTURES,
    "mm_shm_cache_max_object_size_mb": OWN_PICTURES,
    "mm_tensor_ipc": OWN_PICTURES,
    "max_lora_cls_labels": "pooling models are not served",
    "all2all_backend": "ranks exchange tokens in a way that survives the loss of a peer",
    "all2all_timeout_seconds": "the daemon's own watchdog finds a rank that stands still",
    "distributed_timeout_seconds": OWN_DEADLINES,
    "cpu_distributed_timeout_seconds": OWN_DEADLINES,
    "enable_prefill_hold": NO_HOLD,
    "prefill_hold_max_wait": NO_HOLD,
    "prefill_hold_ttft_weight": NO_HOLD,
    "release_weight_page_cache": "a recovery may read the checkpoint again, and a rank that comes back does",
    "endpoint_plugin_stop_timeout": NO_SUCH_ROUTES,
    "profiler_config": "the routes that start and stop a profile are not served",
    "weight_transfer_config": "the routes that change weights are not served: a recovery would bring the old ones back",
    "data_parallel_address": "the ranks of a host meet on loopback",
    "data_parallel_rpc_port": "the ranks of a host meet on a port that the daemon picks",
    "master_addr": "the ranks of a host meet on loopback",
    "master_port": "the ranks of a host meet on a port that the daemon picks",
}
"""Flags that change nothing here, and why. The log names those that are given."""

NEEDS = {
    "enable_log_outputs": "enable_log_requests",
    "enable_mixed_moe_lora_format": "enable_lora",
    "enable_moe_shared_loras": "enable_lora",
    "enable_tower_connector_lora": "enable_lora",
}
"""Flag -> the one without which it changes nothing, and is not refused."""

REFUSED = (
    Refusal("pipeline_parallel_size", "pipeline stages cannot be regrouped after a loss", (1,)),
    Refusal("prefill_context_parallel_size", "context parallel groups span ranks and cannot be regrouped yet", (1,)),
    Refusal("decode_context_parallel_size", "context parallel groups span ranks and cannot be regrouped yet", (1,)),
    Refusal("ec_transfer_config", "encoder disaggregation keeps state outside the rank", (None,)),
    Refusal("enable_sleep_mode", "a sleeping rank cannot answer a fence"),
    Refusal("checkpoint_prepare_on_startup", "a rank that is prepared for a checkpoint cannot answer a fence"),
    Refusal("data_parallel_external_lb", BALANCED),
    Refusal("data_parallel_hybrid_lb", BALANCED),
    Refusal("data_parallel_rank", WHICH_HOST, (None, 0)),
    Refusal("data_parallel_start_rank", WHICH_HOST, (None, 0)),
    Refusal("data_parallel_size_local", SEVERAL_HOSTS, (None,)),
    Refusal("data_parallel_backend", "the daemon starts the ranks itself", ("mp",)),
    Refusal("nnodes", "each further host has an agent: docs/hosts.md", (1,)),
    Refusal("headless_client_handshake_address", "the daemon starts front end and ranks itself", (None,)),
    Refusal("headless", WHICH_HOST),
    Refusal("enable_elastic_ep", "vLLM's own elastic scaling needs Ray and aborts requests; this daemon replaces it"),
    Refusal("enable_fault_tolerance", "vLLM's own fault tolerance aborts requests; this daemon replaces it"),
    Refusal("distributed_executor_backend", "core and worker of a rank share one process", (None, "uni", "mp")),
    Refusal("enable_extensible_kv_cache", "it leaves no memory for the group that follows a loss"),
    Refusal("worker_cls", "the daemon brings its own worker", ("auto",)),
    Refusal("scheduler_cls", "the daemon brings its own scheduler", (None,)),
    Refusal("monokernel", "such kernels go past the expert layers, and could not leave an exchange after a loss"),
    Refusal("async_scheduling_depth", "steps that are planned further ahead are not proven to be taken back", (2,)),
    Refusal(
        "additional_config", "its switches for single models are not proven; some have flags of their own", (None, {})
    ),
    Refusal("model_share_config", "experts move, so that the slots of one server are not another's", (None,)),
    Refusal("default_mm_loras", "adapters are chosen by the name of the model in a request only", (None,)),
    Refusal("enable_tower_connector_lora", "adapters of the parts that read pictures are not tried"),
    Refusal("enable_mixed_moe_lora_format", ADAPTED_EXPERTS),
    Refusal("enable_moe_shared_loras", ADAPTED_EXPERTS),
    Refusal("enable_return_routed_experts", "the record of a void step cannot be taken back yet"),
    Refusal("enable_mm_embeds", "embeddings in place of pictures are not tried"),
    Refusal("middleware", "it would run outside the daemon's access rules", ([],)),
    Refusal("uds", "the supervisor owns the listening socket", (None,)),
    Refusal("mm_tensor_refs_config", NO_SUCH_ROUTES, (None,)),
    Refusal("grpc", NO_SUCH_ROUTES),
)

REFUSED_ON = {
    "cpu": (
        Refusal("async_scheduling", "vLLM's CPU backend schedules synchronously"),
        Refusal("quantization", "expert repair of quantized weights is not proven on CPU", (None,)),
    ),
    "cuda": (
        Refusal("device_ids", "the daemon gives ranks their GPUs: name them in CUDA_VISIBLE_DEVICES", (None, [0])),
    ),
}
"""What cannot work on one device, by the value of `--device`."""

REFUSED_LOAD_FORMATS = {"dummy": "replicas of one expert would get different random weights"}

OFFLOADING = "docs/features/kv-offloading.md"

REFUSED_IN_PART = {
    "kv_transfer_config": "a connector whose blocks cannot be taken back after a fault, or that other servers use: "
    + OFFLOADING,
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


def take_guarding(words: Sequence[str]) -> tuple[tuple[str, ...], dict[str, list[str]]]:
    """A command line for vLLM without the flags of `GUARDING`, and the values of each. Its last mention counts."""
    rest: list[str] = []
    taken: dict[str, list[str]] = {}
    values = rest
    for word in words:
        flag, equals, value = word.partition("=")
        if flag.startswith("--") and (name := flag[2:].replace("-", "_")) in GUARDING:
            taken[name] = [value] if equals else []
            values = rest if equals else taken[name]
            continue
        if word.startswith("-"):
            values = rest
        values.append(word)
    return tuple(rest), taken


def misplaced(values: Mapping[str, Any], defaults: Mapping[str, Any]) -> list[str]:
    """Flags of `GUARDING` that went to vLLM's parser, as an abbreviation does."""
    return sorted("--" + name.replace("_", "-") for name in GUARDING if values.get(name) != defaults.get(name))


def moot(values: Mapping[str, Any], defaults: Mapping[str, Any]) -> dict[str, str]:
    """Flag name -> why it changes nothing, of those that are given."""
    alone = {name: f"only with --{other.replace('_', '-')}" for name, other in NEEDS.items() if not values.get(other)}
    reasons = MOOT | alone | dict.fromkeys(sorted(OURS - GUARDING), READ_HERE)
    return {name: why for name, why in reasons.items() if values.get(name) != defaults.get(name)}


def refusals(values: Mapping[str, Any], device: str) -> list[str]:
    """One sentence for each flag whose value cannot work here. `values`: flag name (underscores) -> parsed value."""
    table = REFUSED + REFUSED_ON.get(device, ())
    found = [
        f"{refusal.option} {values[refusal.flag]!r} is not supported: {refusal.reason}"
        for refusal in table
        if refusal.flag in values and refusal.applies(values[refusal.flag])
    ]
    if reason := REFUSED_LOAD_FORMATS.get(str(values.get("load_format"))):
        found.append(f"--load-format {values['load_format']} is not supported: {reason}")
    return found
