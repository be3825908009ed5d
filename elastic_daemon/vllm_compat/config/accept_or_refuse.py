"""Where a configuration is accepted or refused: all checks of `serve`, in the order in which they run.

A refusal is a `ConfigError`, and the command exits with status 2. This module is stage 3, which decides about vLLM's
flags, the model and the expert slots. The other stages run in other processes: the command and the supervisor never
import vLLM, and only a rank has the weights. Paths are below `elastic_daemon/`.

1. The command checks the daemon's own settings.
   - The command line, with vLLM's multi-node flags: `cli/entrypoint.py`, `cli/commands/`, `cluster/certificates.py`.
   - Sources, keys and certificates: `SettingsSources.load` in `settings/`. Ranges and conflicts: `settings/schema.py`.
     A reload repeats both: `head/supervisor/reload.py`.
2. The master process and the supervisor check what they need to run.
   - Ray, addresses and the hosts key: `head/master/startup.py` calls `cluster/ray/`, `api/listeners.py`, `wire/tls.py`
     and `node/interfaces.py`.
   - The keep-alive timeout: `api/limits.py`. Access to Kubernetes: `cluster/kubernetes/`.
3. The zygote imports vLLM (`node/zygote/imports.py`), and runs `build_deployment` below.
   - The platform: `_check_platform`, with `vllm_compat/versions.py`.
   - The flags: `_validate_flags`. Those that are refused by their value alone, such as pipeline parallelism, are in
     `settings/vllm_flags.py`.
   - Files in S3 can be downloaded: `vllm_compat/checkpoint/s3_cache.py`, `vllm_compat/checkpoint/s3_client.py`.
   - The model and its features. Larger features have their own modules: `vllm_compat/config/`,
     `vllm_compat/kv_transfer/`, `vllm_compat/lora.py`, `vllm_compat/amx.py`.
   - `--survive-losses` becomes expert slots: `resolve_expert_slots`.
   - The step size is reduced if the default cannot fit: `vllm_compat/config/memory_check.py`.
4. The zygote tries the result, in `configure_model` of `node/zygote/model.py`.
   - The front end can start: `frontend/dry_run.py`, `frontend/middleware/direct_routes.py`.
   - Every patch has its target: `patches/registry.py`.
   - `--revision` can be honored: `vllm_compat/checkpoint/pinning.py`.
   - The checkpoint is complete: `vllm_compat/checkpoint/completeness.py`.
5. The supervisor checks what depends on the model's size.
   - The slots suffice at the autoscaler's minimum: `head/supervisor/start_policy.py`.
   - The KV pool fits in memory: `node/kv_pool/`.
   - The node's GPUs are known: `head/supervisor/links/head_node.py`.
   - A worker node (`cluster/agent.py`) runs stages 3 and 4 itself, and joins only if its result equals the head's:
     `controller/nodes/admission.py`.
6. Each rank loads the model, and refuses one that it could not recover.
   - The experts can move and be reloaded: `rank/experts/initial_load.py`, `rank/experts/moe_layers.py`,
     `rank/experts/checkpoint.py`.
   - Features work with these layers: `patches/moe.py`, `rank/lora/`, `rank/worker/`, `rank/tensor_parallel/`.
   - The KV cache is large enough: `rank/process.py`.
   - A step runs, and an expert survives a move and a reload: `rank/experts/verify.py`, `rank/experts/slots.py`.

Before the first group forms, the controller ends a start with a partly replaced checkpoint: `checkpoint/versions.py`.

A LoRA adapter that is loaded later passes its checks of stages 3 and 6, through `head/supervisor/adapters/`.
"""

import logging
import math
import os
from argparse import Namespace
from collections.abc import Sequence
from functools import partial

import structlog
from vllm import envs
from vllm.config import EngramConfig, EPLBConfig, ModelConfig, VllmConfig
from vllm.platforms import current_platform

from elastic_daemon.controller.placement import PlacementError, evenly_shared, slots_per_rank
from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.model_location import check_model_location
from elastic_daemon.settings.resolve import to_flag
from elastic_daemon.settings.tested_models import TESTED_QUANT_FORMATS
from elastic_daemon.settings.vllm_flags import (
    ALL2ALL_BACKEND,
    IMPLIED_FLAGS,
    REASON_DAEMON_FLAG,
    SETTING_FLAGS,
    find_ignored_flags,
    find_misplaced_security_flags,
    find_unsupported_flags,
)
from elastic_daemon.vllm_compat import amx, versions
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.checkpoint.pinning import check_revision, set_revision
from elastic_daemon.vllm_compat.checkpoint.s3_cache import S3Cache
from elastic_daemon.vllm_compat.config import (
    batch_invariance,
    build,
    cuda_graphs,
    defaults,
    feature_overrides,
    memory_check,
    multimodal,
    speculative,
    tensor_parallel,
)
from elastic_daemon.vllm_compat.config.build import Deployment, parse_vllm_flags
from elastic_daemon.vllm_compat.config.flag_warnings import warn_ignored, warn_replaced
from elastic_daemon.vllm_compat.config.server_flags import validate_server_flags
from elastic_daemon.vllm_compat.error_messages import summarize_error
from elastic_daemon.vllm_compat.imports.gpuless import RANK_ONLY_ARGS, is_gpuless
from elastic_daemon.vllm_compat.kv_transfer import connectors
from elastic_daemon.vllm_compat.lora import load_lora_adapters

log = structlog.get_logger(__name__)

AUTO_MAX_MODEL_LEN = -1

STATEFUL_LAYER_TYPES = frozenset({"conv", "hybrid", "hybrid_sliding", "linear_attention", "mamba"})
"""The transformers layer types that keep per-sequence state besides keys and values."""

CUSTOM_TRANSFER_REASON = "the daemon uses its own expert transfer, which survives the loss of a peer"
IGNORED_EPLB_OPTIONS = {
    "policy": "the daemon uses its own policy, which keeps replicas for recovery",
    "communicator": CUSTOM_TRANSFER_REASON,
    "enable_migration_batching": CUSTOM_TRANSFER_REASON,
}


def build_deployment(
    arguments: Sequence[str],
    ranks: int,
    survive_losses: int,
    device: str,
    ranks_per_gpu: int = 1,
    max_ranks: int | None = None,
    *,
    experimental: bool = False,
    single_node: bool = True,
    commit: str = "",
    s3_cache: S3Cache | None = None,
) -> Deployment:
    """Parse vLLM flags, refuse what cannot be served correctly, and size the expert slots for `ranks`.

    `max_ranks` is the largest size that the group may grow to. `experimental` accepts untested features. `commit` pins
    a model on the Hub or in S3.

    Raises:
        ConfigError: with one line that names the flag or model and the fix.
        StartError: the model or an adapter is temporarily unavailable.
    """
    max_ranks = max_ranks or ranks
    _check_platform(device)

    # The flags, before vLLM validates them.
    args = parse_vllm_flags(arguments)
    engine_args_class = defaults.select_engine_args_class(args, ranks)
    _validate_flags(args, ranks, device)
    build.apply_defaults(args, device, ranks_per_gpu)
    _check_max_model_len(args)
    redundant, tp_size = args.eplb_config.num_redundant_experts, args.tensor_parallel_size
    # A single process that never gets a peer moves no experts, so it keeps all of vLLM's fast paths.
    single_process = max_ranks == 1 and not redundant and tp_size == 1
    _adjust_feature_args(args, device, single_process=single_process, experimental=experimental)

    location = args.model
    check_revision(args)
    if not (s3_cache or S3Cache()).localize(args, commit) and commit:
        set_revision(args, commit)

    # vLLM's own validation, which reads the model's config.json.
    jit_warmup = args.kernel_config.enable_jit_warmup
    config = build.create_engine_config(args, engine_args_class)
    args.model = location  # for messages and /v1/models

    # The model and its features.
    _check_model_type(args, config)
    check_supported_features(config, single_process=single_process)
    feature_overrides.keep_hybrid_kv_cache_for_conv(config)
    feature_overrides.replay_whole_context(config)
    untested_format = _check_quantization(config, device, experimental=experimental)
    speculative.check_speculative_config(config, max_ranks, experimental=experimental)
    defaults.fit_batch_to_max_model_len(config)
    connectors.install_kv_connector(config, device)
    adapters = load_lora_adapters(args, config.lora_config, config.model_config)
    tensor_parallel.check_tp_config(config, max_ranks, experimental=experimental)
    multimodal.configure_multimodal(config)
    batch_invariance.configure_batch_invariance(config, device)
    if device == "cpu":
        amx.check_amx_config(config)

    # The expert slots, and the GPUs.
    experts = config.model_config.get_num_experts()
    slots = evenly_shared(resolve_expert_slots(experts, ranks, survive_losses, redundant), tp_size)
    if not is_gpuless():
        get_memory = partial(build.get_device_memory, config, ranks_per_gpu)
        min_tokens = memory_check.get_min_step_tokens(args, config)
        if tokens := memory_check.check_memory(config, ranks, survive_losses, slots, get_memory, min_tokens):
            # Start over, because vLLM derives graph sizes and other limits from the step size.
            return build_deployment(
                (*arguments, "--max-num-batched-tokens", str(tokens)), ranks, survive_losses, device, ranks_per_gpu,
                max_ranks, experimental=experimental, single_node=single_node, commit=commit, s3_cache=s3_cache,
            )  # fmt: skip
    if device == "cuda" and not is_gpuless():
        check_library_versions(config, ranks_per_gpu)
        if max_ranks > 1:
            feature_overrides.warn_about_fault_isolation(config, ranks_per_gpu)

    # Accepted: make it an elastic group.
    build.apply_elastic_config(config, ranks, max_ranks, slots * ranks - experts, device)
    if not single_process:
        config.parallel_config.enable_eplb = True  # Set after validation, because vLLM refuses EPLB on CPU.
    if not single_process and device == "cuda":
        cuda_graphs.configure_cuda_graphs(config, single_node=single_node)
        if args.enforce_eager:
            # vLLM skips the warm-up in eager mode, so all ranks would wait while a new rank loads its kernels.
            config.kernel_config.enable_jit_warmup = jit_warmup
    name = args.served_model_name[0] if args.served_model_name else args.model
    per_gpu = 0 if device == "cpu" else ranks_per_gpu
    servers = defaults.resolve_api_server_count(args, config, ranks)
    return Deployment(args, config, name, experts, slots, per_gpu, tp_size, adapters, untested_format, servers)


def _check_platform(device: str) -> None:
    """Check the vLLM version, the device and the environment, and prepare this process to be forked."""
    versions.check_version()
    if not current_platform.device_type:
        raise ConfigError(f"--device {device}: vLLM found no device; check that `nvidia-smi` lists GPUs")
    if current_platform.device_type != device:
        raise ConfigError(
            f"--device {device}: the installed vLLM runs on {current_platform.device_type} on this machine; install "
            f"the build for {device}, or change --device"
        )
    versions.check_version(device)
    if device == "cuda" and not is_gpuless():
        build.avoid_cuda_init()
        defaults.pin_triton_cache_dir()
    defaults.drop_runner_choice()
    _validate_vllm_env()


def _validate_vllm_env() -> None:
    """Parse vLLM's environment variables now. vLLM reads some only after loading, and does not name an invalid one."""
    for name in sorted(os.environ.keys() & dir(envs)):
        try:
            getattr(envs, name)
        except ValueError as error:
            hint = "; use 1 or 0" if os.environ[name].lower() in ("true", "false") else ""
            raise ConfigError(f"{name}: vLLM cannot read its value ({summarize_error(error)}){hint}") from error
    level_is_used = envs.VLLM_CONFIGURE_LOGGING and not envs.VLLM_LOGGING_CONFIG_PATH
    if level_is_used and envs.VLLM_LOGGING_LEVEL not in logging.getLevelNamesMapping():
        raise ConfigError("VLLM_LOGGING_LEVEL: expected debug, info, warning, error or critical")


def _validate_flags(args: Namespace, ranks: int, device: str) -> None:
    """Refuse unsupported flags, and reset ignored ones so that vLLM does not act on them."""
    if args.model_tag is not None:
        raise ConfigError(f"unexpected argument {args.model_tag!r} among the vLLM flags: no flag takes it")
    default_values = vars(parse_vllm_flags([]))
    if misplaced := find_misplaced_security_flags(vars(args), default_values):
        raise ConfigError(f"{', '.join(misplaced)}: {REASON_DAEMON_FLAG}")
    if args.data_parallel_size_local == ranks:
        args.data_parallel_size_local = None  # All ranks are local, which is the default.
    if args.all2all_backend == ALL2ALL_BACKEND:
        args.all2all_backend = default_values["all2all_backend"]  # It asks for what ranks always use.
    args.skip_tokenizer_init = args.skip_tokenizer_init or args.tokens_only
    args.disable_uvicorn_access_log |= args.uvicorn_log_level in ("warning", "error", "critical")
    ignored = find_ignored_flags(vars(args), default_values)
    for name in (*ignored, *IMPLIED_FLAGS, *SETTING_FLAGS, "device_ids"):  # the command has applied the last two
        vars(args).pop(name, None)
        if name in default_values:
            setattr(args, name, default_values[name])
    if problems := find_unsupported_flags(vars(args), device):
        raise ConfigError("; ".join(problems))
    if args.distributed_executor_backend == "ray":
        args.distributed_executor_backend = None
        warn_replaced("--distributed-executor-backend ray", "mp", "a rank's workers are processes on one node")
    for name, reason in ignored.items():
        warn_ignored(to_flag(name), reason)
    for name in ("enable_eplb", "enable_expert_parallel"):
        if getattr(args, name) is False:
            warn_ignored(to_flag(f"no_{name}"), "experts must be able to move between ranks")
    validate_server_flags(args)
    check_model_location(args.model)


def _check_max_model_len(args: Namespace) -> None:
    if args.max_model_len == AUTO_MAX_MODEL_LEN and args.kv_cache_memory_bytes is None:
        raise ConfigError(
            "--max-model-len auto: each rank would derive it from its own free memory, so a request could be too long "
            "for the rank that replays it; give a number, or set --kv-cache-memory-bytes to make all ranks equal"
        )


def _adjust_feature_args(args: Namespace, device: str, *, single_process: bool, experimental: bool) -> None:
    """Make the changes that must precede vLLM's own validation."""
    connectors.adjust_kv_transfer_args(args, device, experimental=experimental)
    tensor_parallel.adjust_tp_args(args)
    feature_overrides.replace_unsupported_moe_backends(args)
    check_eplb_config(args.eplb_config, single_process=single_process)
    check_engram_config(args.engram_config)
    if not single_process:
        feature_overrides.force_fp8_quant_kernel(args.compilation_config)
        if not args.enforce_eager and args.tensor_parallel_size == 1:
            cuda_graphs.ensure_piecewise_graphs(args.compilation_config)
        elif not args.enforce_eager:
            cuda_graphs.configure_tp_graphs(args.compilation_config)
    if is_gpuless():
        vars(args).update(item for item in vars(parse_vllm_flags([])).items() if item[0] in RANK_ONLY_ARGS)


def check_eplb_config(eplb_config: EPLBConfig, *, single_process: bool) -> None:
    """Refuse or ignore `--eplb-config` options before vLLM validates them."""
    for option, reason in IGNORED_EPLB_OPTIONS.items():
        if getattr(eplb_config, option) not in (None, False, "default"):
            warn_ignored(f"--eplb-config {option}", reason)
    if VLLM.get_option(eplb_config, "draft_num_redundant_experts") is not None:
        eplb_config.draft_num_redundant_experts = None  # vLLM would refuse it, because EPLB is not enabled yet.
        reason = "the draft model has as many expert slots as the target model"
        warn_ignored("--eplb-config draft_num_redundant_experts", reason)
    if VLLM.get_option(eplb_config, "initial_placement") is not None:
        raise ConfigError(
            "--eplb-config initial_placement is not supported: the daemon places experts so that they survive a loss; "
            "remove it"
        )
    if not single_process and not VLLM.get_option(eplb_config, "rebalance"):
        raise ConfigError(
            "--eplb-config rebalance false is not supported: experts could not move after a loss; set a very large "
            "step_interval to stop them from moving otherwise"
        )


def check_engram_config(engram: EngramConfig | None) -> None:
    """Refuse a shared Engram table before vLLM's validation, which would complain about the number of ranks instead."""
    if engram is not None and engram.dp_shared_memory:
        raise ConfigError(
            "--engram-config dp_shared_memory is not supported: only the initial ranks could share the table, not "
            "ranks that join later; remove it to give each rank its own"
        )


def _check_model_type(args: Namespace, config: VllmConfig) -> None:
    model = config.model_config
    if model.runner_type != "generate":
        raise ConfigError(f"{args.model} is a {model.runner_type} model; only generative models are supported")
    if args.mm_encoder_only:
        if model.multimodal_config is not None:
            raise ConfigError("--mm-encoder-only is not supported: an encoder has no experts and generates no tokens")
        warn_ignored("--mm-encoder-only", "the model has no encoder")
    if not model.is_moe or model.get_num_experts() < 2:
        raise ConfigError(f"{args.model} is a dense model; only Mixture-of-Experts models are supported")


def check_supported_features(config: VllmConfig, *, single_process: bool) -> None:
    """Raise ConfigError for features that would give wrong output, immediately or after a loss."""
    if (scheduler := config.scheduler_config.scheduler_cls) is not None:
        raise ConfigError(
            f"{config.model_config.model} needs its own scheduler ({str(scheduler).rpartition('.')[2]}); the daemon's "
            "scheduler can roll back steps only for autoregressive models"
        )
    _reject_stateful_transformers_backend(config.model_config)
    if config.aux_output_config.enabled:
        raise ConfigError("--aux-output-config is not supported: the output of an aborted step cannot be rolled back")
    if config.attention_config.hisparse_config is not None:
        raise ConfigError(
            "--attention-config hisparse_config is not supported: an aborted step's writes would stay in host memory"
        )
    if single_process:
        return
    offload = config.offload_config
    if offload.offload_backend != "uva" and offload.prefetch.offload_group_size:
        raise ConfigError(
            "--offload-group-size is not supported when experts can move: each step would prefetch a slot's original "
            "expert from host memory; run `elastic-daemon plan` to see what fits on the GPUs"
        )
    for option in ("embedding_across_dp", "peer_group_size"):
        if config.engram_config is not None and VLLM.get_option(config.engram_config, option):
            raise ConfigError(
                f"--engram-config {option} is not supported: a lost rank's shard of the table could not be restored; "
                "remove it to give each rank the whole table"
            )


def _reject_stateful_transformers_backend(model: ModelConfig) -> None:
    """Refuse stateful layers on the transformers backend, which sees all tokens of a step as one sequence.

    A convolution would read the end of another client's prompt, and lose its own state between steps.
    """
    layer_types = STATEFUL_LAYER_TYPES.intersection(getattr(model.hf_text_config, "layer_types", None) or ())
    if layer_types and model.using_transformers_backend():
        raise ConfigError(
            f"{model.model} would run on the transformers backend, where its stateful layers ({min(layer_types)}) mix "
            "up the requests of a batch: use a vLLM with native support for it, without --model-impl transformers"
        )


def _check_quantization(config: VllmConfig, device: str, *, experimental: bool) -> str:
    """Refuse an untested quantization method, or return it if `experimental` permits it."""
    if (method := _untested_quantization(config, device)) and not experimental:
        tested = f"a checkpoint in one of {', '.join(sorted(TESTED_QUANT_FORMATS))}"
        raise ConfigError(
            f"the model's weights are quantized ({method}) in a format that is not tested on GPUs: use "
            f"{tested}, or add --experimental"
        )
    return method


def _untested_quantization(config: VllmConfig, device: str) -> str:
    """Return the quantization method if it is untested, and "" otherwise. Raise ConfigError if it cannot work."""
    if (method := config.model_config.quantization) is None:
        return ""
    if device == "cpu":
        raise ConfigError(f"the model's weights are quantized ({method}), and repairing them is not tested on CPU")
    if config.model_config.model_arch_config.quantization_config is None:
        raise ConfigError(
            f"--quantization {method}: vLLM would quantize the weights while loading, so a reloaded expert could "
            "differ from the original; use a pre-quantized checkpoint"
        )
    return "" if method in TESTED_QUANT_FORMATS else str(method)


def resolve_expert_slots(experts: int, ranks: int, survive_losses: int, redundant: int) -> int:
    """Return the expert slots per rank, from `num_redundant_experts` if it is set and from `survive_losses` if not."""
    if redundant:
        slots = math.ceil((experts + redundant) / ranks)
        if (rounded := slots * ranks - experts) != redundant:
            reason = f"all {ranks} ranks have the same number of expert slots"
            warn_replaced(f"--eplb-config num_redundant_experts {redundant}", rounded, reason)
        return slots
    try:
        return slots_per_rank(experts, ranks, survive_losses)
    except PlacementError as error:
        raise ConfigError(f"--data-parallel-size {ranks} with --survive-losses {survive_losses}: {error}") from error


def check_library_versions(config: VllmConfig, ranks_per_gpu: int) -> None:
    """Raise ConfigError for GPU features that need more than the oldest supported torch and its NCCL."""
    if ranks_per_gpu > 1:
        versions.require_nccl(versions.MIN_NCCL_FOR_SHARED_GPUS, "--ranks-per-gpu")
    if config.compilation_config.cudagraph_mm_encoder:
        versions.require_torch(versions.MIN_TORCH_FOR_ENCODER_GRAPHS, "--compilation-config cudagraph_mm_encoder")
