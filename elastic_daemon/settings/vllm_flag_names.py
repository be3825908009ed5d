"""The flags of all supported vLLM versions by type, for reading a settings file without importing vLLM.

tests/contract/vllm_compat/config/test_vllm_arity.py checks the tables against vLLM's parser.
"""

from elastic_daemon.settings.vllm_flags import BOOLEAN_FLAGS, INVERTED_BOOLEAN_FLAGS, NON_NEGATABLE_FLAGS


def _flags(names: str) -> frozenset[str]:
    return frozenset(f"--{name}" for name in names.split())


NUMBER_FLAGS = _flags("""
    all2all-timeout-seconds api-server-count async-scheduling-depth block-size cache-aware-admission-threshold
    cache-aware-admission-window cp-kv-cache-interleave-size cpu-distributed-timeout-seconds cpu-offload-gb
    cudagraph-capture-sizes data-parallel-coordinator-startup-timeout-seconds data-parallel-rank data-parallel-rpc-port
    data-parallel-size data-parallel-size-local data-parallel-start-rank data-parallel-supervisor-port
    dbo-decode-token-threshold dbo-prefill-token-threshold dcp-kv-cache-interleave-size decode-context-parallel-size
    device-memory-utilization distributed-timeout-seconds dp-supervisor-probe-failure-threshold
    dp-supervisor-probe-interval-s dp-supervisor-probe-timeout-s dp-sync-interval elastic-ep-max-dp-size
    encoder-cache-size endpoint-plugin-stop-timeout gpu-memory-utilization grpc-port h11-max-header-count
    h11-max-incomplete-event-size kv-cache-memory-bytes kv-cache-metrics-sample kv-offloading-size
    long-prefill-token-threshold mamba-block-size mamba-cache-philox-rounds masked-token-ids master-port
    max-async-kv-loads-per-step max-cpu-loras max-cudagraph-capture-size max-expert-lora-rank max-log-len max-logprobs
    max-lora-cls-labels max-lora-rank max-loras max-model-len max-num-active-seqs max-num-batched-tokens
    max-num-inflight-kv-loads max-num-queued-reqs max-num-queued-tokens max-num-scheduled-tokens max-num-seqs
    max-parallel-loading-workers max-tokenize-tokens mm-encoder-fp8-scale-save-margin mm-ipc-gpu-memory-gb
    mm-processor-cache-gb mm-shm-cache-max-object-size-mb nnodes node-rank num-gpu-blocks-override numa-bind-nodes
    offload-group-size offload-num-in-group offload-prefetch-step pipeline-parallel-size port pp-microbatch-min-tokens
    prefill-context-parallel-size prefill-hold-max-wait prefill-hold-ttft-weight prefill-schedule-interval
    prefix-cache-retention-interval prefix-match-unit renderer-num-workers replayssm-buffer-len
    safetensors-prefetch-block-size safetensors-prefetch-num-threads seed shutdown-timeout spec-tokens
    sse-keep-alive-interval ssl-cert-reqs stream-interval tensor-parallel-size ubatch-size video-pruning-rate watermark
""")
"""Flags that take numbers."""

TEXT_FLAGS = _flags("""
    allowed-local-media-path allowed-media-domains api-key attention-backend chat-template code-revision cohere-format
    config cpu-offload-params data-parallel-address data-parallel-backend disable-access-log-for-endpoints download-dir
    fingerprint-value generation-config headless-client-handshake-address hf-config-path hf-token host ignore-patterns
    io-processor-plugin kv-cache-dtype-skip-layers load-format log-config-file logits-processors lora-modules
    lora-target-modules mamba-backend mamba-prefill-backend master-addr middleware mm-encoder-attn-backend
    mm-encoder-fp8-scale-path mm-encoder-fp8-scale-save-path mm-shm-cache-buffer-name model numa-bind-cpus
    offload-params optimization-level otlp-traces-endpoint quantization reasoning-parser reasoning-parser-plugin
    response-role revision root-path scheduler-cls served-model-name show-hidden-metrics-for-version sleep-mode-backend
    sleep-preserve-parameter-names spec-model ssl-ca-certs ssl-certfile ssl-ciphers ssl-keyfile tokenizer
    tokenizer-revision tool-parser-plugin tool-server uds worker-cls worker-extension-cls
""")
"""Flags that take any text."""

STRUCTURED_FLAGS = _flags("""
    additional-config all2all-backend allowed-headers allowed-methods allowed-origins anthropic-disabled-thinking-effort
    attention-config aux-output-config chat-template-content-format collect-detailed-traces compilation-config
    config-format convert custom-histogram-buckets dbo-schedule dcp-comm-backend default-chat-template-kwargs
    default-mm-loras device-ids diffusion-config distributed-executor-backend dtype ec-events-config ec-manager-config
    ec-transfer-config engram-config eplb-config expert-placement-strategy fault-tolerance-config fingerprint-mode
    gdn-prefill-backend hf-overrides ir-op-priority jit-monitor-mode kda-decode-backend kda-prefill-backend
    kernel-config kv-cache-dtype kv-events-config kv-offloading-backend kv-transfer-config limit-mm-per-prompt
    linear-backend log-level logging-config logprobs-mode lora-dtype lora-split-k-reduction mamba-cache-dtype
    mamba-cache-mode mamba-ssm-cache-dtype mamba-ssu-algorithm media-io-kwargs mm-encoder-attn-dtype mm-encoder-tp-mode
    mm-hasher-algorithm mm-processor-cache-type mm-processor-device mm-processor-kwargs mm-tensor-ipc
    mm-tensor-refs-config model-class-overrides model-impl model-loader-extra-config model-share-config moe-backend
    offload-backend override-generation-config per-request-spec-decode-metrics performance-mode pooler-config
    prefix-caching-hash-algo profiler-config pt-load-map-location quantization-config reasoning-config
    reasoning-effort-map runner safetensors-load-strategy scheduling-policy sparse-indexer-topk-backend spec-method
    speculative-config structured-outputs-config tokenizer-mode tool-call-parser tool-strict-level uvicorn-log-level
    video-pruning-method watchdog-config watermark-config weight-transfer-config
""")
"""Flags that take JSON, one of several choices, or a syntax of their own."""

_SWITCHES = {flag for flag in BOOLEAN_FLAGS | INVERTED_BOOLEAN_FLAGS if flag.startswith("--")}
_NEGATED = {f"--no-{flag[2:]}" for flag in _SWITCHES - NON_NEGATABLE_FLAGS}

ALL_FLAGS = NUMBER_FLAGS | TEXT_FLAGS | STRUCTURED_FLAGS | _SWITCHES | _NEGATED


def is_vllm_flag(name: str) -> bool:
    """Return whether a key such as `max_model_len` or `eplb_config.window_size` names or abbreviates a flag."""
    return bool(_matching_flags(name))


def find_flag(name: str) -> str | None:
    """Return the flag that a key names, or None if it is unknown or an ambiguous abbreviation."""
    matches = _matching_flags(name)
    return matches[0] if len(matches) == 1 else None


def _matching_flags(name: str) -> list[str]:
    prefix = "--" + name.partition(".")[0].replace("_", "-")
    return [prefix] if prefix in ALL_FLAGS else [flag for flag in ALL_FLAGS if flag.startswith(prefix)]
