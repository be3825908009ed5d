"""Turn vLLM flags into the validated configuration that ranks and the front end share."""

import io
import logging
import math
import os
import traceback
from argparse import Namespace
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from difflib import get_close_matches
from functools import partial
from typing import Any

import structlog
import torch
from vllm import envs
from vllm.config import VllmConfig
from vllm.engine.arg_utils import AsyncEngineArgs
from vllm.model_executor.models import registry
from vllm.platforms import current_platform
from vllm.usage.usage_lib import UsageContext
from vllm.utils.argparse_utils import FlexibleArgumentParser

from elastic_daemon import patches
from elastic_daemon.checkpoint.size.tp_sizes import valid_tp_sizes
from elastic_daemon.controller.placement import PlacementError, evenly_shared, slots_per_rank
from elastic_daemon.errors import ConfigError, StartError
from elastic_daemon.settings.early_flags import expand_config_flag
from elastic_daemon.settings.model_location import check_model_location
from elastic_daemon.settings.resolve import to_flag
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.vllm_flags import (
    REASON_DAEMON_FLAG,
    find_ignored_flags,
    find_misplaced_security_flags,
    find_unsupported_flags,
)
from elastic_daemon.telemetry.trace_settings import resolve_traces_endpoint
from elastic_daemon.vllm_compat import amx
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.checkpoint.download import use_cache_if_hub_down
from elastic_daemon.vllm_compat.checkpoint.identity import set_revision
from elastic_daemon.vllm_compat.config import (
    batch_invariance,
    cuda_graphs,
    defaults,
    feature_checks,
    memory_check,
    multimodal,
    speculative,
    tensor_parallel,
)
from elastic_daemon.vllm_compat.config.flag_warnings import warn_ignored, warn_replaced
from elastic_daemon.vllm_compat.config.server_flags import validate_server_flags
from elastic_daemon.vllm_compat.error_messages import hub_cache_hint, summarize_error, summarize_message
from elastic_daemon.vllm_compat.imports.gpuless import RANK_ONLY_ARGS, is_gpuless
from elastic_daemon.vllm_compat.kv_transfer import connectors
from elastic_daemon.vllm_compat.lora import LoRAAdapter, load_lora_adapters
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor
from elastic_daemon.vllm_compat.run_in_fork import run_in_fork
from elastic_daemon.vllm_compat.transient_errors import classify_startup_error, is_transient
from elastic_daemon.vllm_compat.versions import check_version

log = structlog.get_logger(__name__)


CPU_KV_CACHE_BYTES = 256 << 20
"""The default for a CPU rank. vLLM's own default would give each rank most of the node's memory."""

SHARED_GPU_KV_CACHE_BYTES = 1 << 30
"""The default for a rank that shares its GPU, where free memory cannot be measured while other ranks allocate."""

AUTO_MAX_MODEL_LEN = -1

TESTED_QUANT_FORMATS = frozenset(
    {"auto_awq", "auto_gptq", "compressed-tensors", "deepseek_v4_fp8", "fp8", "gpt_oss_mxfp4", "modelopt_fp4", "mxfp4"}
)
"""The quantization methods whose experts have been moved on a GPU."""

DP_SYNC_INTERVAL = 4
"""The default of `--dp-sync-interval`. A rank that joins or leaves waits up to this many steps; vLLM's default is 16.
Each sync costs a CPU all-reduce of eight numbers."""

WORKER_CLASSES = {
    "cpu": "elastic_daemon.rank.worker.cpu.ElasticCPUWorker",
    "cuda": "elastic_daemon.rank.worker.gpu.ElasticGPUWorker",
}


@dataclass(frozen=True)
class Deployment:
    """A validated deployment: the vLLM config, and the facts about it that the supervisor needs."""

    args: Namespace
    config: VllmConfig
    model: str
    experts: int
    slots: int
    ranks_per_gpu: int
    """0 without GPUs."""
    tp_size: int = 1
    adapters: tuple[LoRAAdapter, ...] = field(default=(), repr=False)
    untested_quantization: str = ""
    """The quantization method, if moving experts is untested with it."""
    api_server_count: int = 1

    @property
    def valid_tp_sizes(self) -> tuple[int, ...]:
        """The TP sizes at which a single rank can run."""
        sizes = valid_tp_sizes(self.config.model_config.hf_text_config.to_dict(), self.tp_size)
        return tuple(size for size in sizes if self.slots % size == 0)

    def device_index(self, rank: int, shard: int = 0) -> int:
        """Return the index of a process's GPU, for when its UUID is unknown."""
        return (rank * self.tp_size + shard) // self.ranks_per_gpu if self.ranks_per_gpu else 0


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
) -> Deployment:
    """Parse vLLM flags, refuse what cannot be served correctly, and size the expert slots for `ranks`.

    `max_ranks` is the largest size that the group may grow to. `experimental` accepts untested features. `commit` pins
    a Hub model.

    Raises:
        ConfigError: with one line that names the flag or model and the fix.
        StartError: the model or an adapter is temporarily unavailable.
    """
    max_ranks = max_ranks or ranks
    _check_platform(device)
    args = parse_vllm_flags(arguments)
    engine_args_class = defaults.select_engine_args_class(args, ranks)
    _validate_flags(args, ranks, device)
    if commit:
        set_revision(args, commit)
    _apply_defaults(args, device, ranks_per_gpu)

    redundant, tp_size = args.eplb_config.num_redundant_experts, args.tensor_parallel_size
    # A single process that never gets a peer moves no experts, so it keeps all of vLLM's fast paths.
    single_process = max_ranks == 1 and not redundant and tp_size == 1
    _adjust_feature_args(args, device, single_process=single_process, experimental=experimental)
    jit_warmup = args.kernel_config.enable_jit_warmup
    config = _create_engine_config(args, engine_args_class)

    _check_model_type(args, config)
    feature_checks.check_supported_features(config, single_process=single_process)
    feature_checks.keep_hybrid_kv_cache_for_conv(config)
    feature_checks.replay_whole_context(config)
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

    experts = config.model_config.get_num_experts()
    slots = evenly_shared(resolve_expert_slots(experts, ranks, survive_losses, redundant), tp_size)
    if device == "cuda" and not is_gpuless():
        feature_checks.check_library_versions(config, ranks_per_gpu)
        get_usable_bytes = partial(_usable_gpu_bytes, config, ranks_per_gpu)
        memory_check.warn_if_memory_short(config, ranks, survive_losses, slots, get_usable_bytes)
        if max_ranks > 1:
            feature_checks.warn_about_fault_isolation(config, ranks_per_gpu)
    _apply_elastic_config(config, ranks, max_ranks, slots * ranks - experts, device)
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
    check_version()
    if not current_platform.device_type:
        raise ConfigError(f"--device {device}: vLLM found no device; check that `nvidia-smi` lists GPUs")
    if current_platform.device_type != device:
        raise ConfigError(
            f"--device {device}: the installed vLLM runs on {current_platform.device_type} on this machine; install "
            f"the build for {device}, or change --device"
        )
    check_version(device)
    if device == "cuda" and not is_gpuless():
        _avoid_cuda_init()
        defaults.pin_triton_cache_dir()
    defaults.drop_runner_choice()
    _validate_vllm_env()


def _validate_flags(args: Namespace, ranks: int, device: str) -> None:
    """Refuse unsupported flags, and reset ignored ones so that vLLM does not act on them."""
    if args.model_tag is not None:
        raise ConfigError(f"unexpected argument {args.model_tag!r} among the vLLM flags: no flag takes it")
    default_values = vars(parse_vllm_flags([]))
    if misplaced := find_misplaced_security_flags(vars(args), default_values):
        raise ConfigError(f"{', '.join(misplaced)}: {REASON_DAEMON_FLAG}")
    if args.data_parallel_size_local == ranks:
        args.data_parallel_size_local = None  # All ranks are local, which is the default.
    args.skip_tokenizer_init = args.skip_tokenizer_init or args.tokens_only
    ignored = find_ignored_flags(vars(args), default_values)
    for name in ignored:
        delattr(args, name)
    vars(args).update((name, default_values[name]) for name in ignored if name in default_values)
    if problems := find_unsupported_flags(vars(args), device):
        raise ConfigError("; ".join(problems))
    for name, reason in ignored.items():
        warn_ignored(to_flag(name), reason)
    validate_server_flags(args)
    check_model_location(args.model)


def _apply_defaults(args: Namespace, device: str, ranks_per_gpu: int) -> None:
    args.use_tqdm_on_load = False  # Every rank would draw a progress bar in the log.
    args.otlp_traces_endpoint = args.otlp_traces_endpoint or resolve_traces_endpoint(os.environ)
    VLLM.set_memory_defaults(args)
    VLLM.allow_per_rank_loras()
    if device == "cpu":
        args.kv_cache_memory_bytes = args.kv_cache_memory_bytes or CPU_KV_CACHE_BYTES
        args.enforce_eager = True
    elif ranks_per_gpu > 1:
        args.kv_cache_memory_bytes = args.kv_cache_memory_bytes or SHARED_GPU_KV_CACHE_BYTES
        args.gpu_memory_utilization /= ranks_per_gpu
    if args.max_model_len == AUTO_MAX_MODEL_LEN and args.kv_cache_memory_bytes is None:
        raise ConfigError(
            "--max-model-len auto: each rank would derive it from its own free memory, so a request could be too long "
            "for the rank that replays it; give a number, or set --kv-cache-memory-bytes to make all ranks equal"
        )


def _adjust_feature_args(args: Namespace, device: str, *, single_process: bool, experimental: bool) -> None:
    """Make the changes that must precede vLLM's own validation."""
    connectors.adjust_kv_transfer_args(args, device, experimental=experimental)
    tensor_parallel.adjust_tp_args(args, device)
    feature_checks.replace_unsupported_moe_backends(args)
    feature_checks.check_eplb_config(args.eplb_config, single_process=single_process)
    feature_checks.check_engram_config(args.engram_config)
    if not single_process:
        feature_checks.force_fp8_quant_kernel(args.compilation_config)
        if not args.enforce_eager and args.tensor_parallel_size == 1:
            cuda_graphs.ensure_piecewise_graphs(args.compilation_config)
        elif not args.enforce_eager:
            cuda_graphs.configure_tp_graphs(args.compilation_config)
    if is_gpuless():
        vars(args).update(item for item in vars(parse_vllm_flags([])).items() if item[0] in RANK_ONLY_ARGS)


def _create_engine_config(args: Namespace, engine_args_class: type[AsyncEngineArgs]) -> VllmConfig:
    # vLLM's validation refuses EPLB on CPU, so expert parallelism is enabled afterwards.
    args.eplb_config.num_redundant_experts = 0
    args.enable_eplb = args.enable_expert_parallel = False
    try:
        with inspect_models_in_fork():
            engine_args = engine_args_class.from_cli_args(args)
            use_cache_if_hub_down(args)  # Any earlier, and vLLM would replace the repository with a directory.
            return engine_args.create_engine_config(UsageContext.OPENAI_API_SERVER)
    except StartError:
        raise
    except Exception as error:  # vLLM, transformers and pydantic raise many types.
        summary = summarize_error(error)
        hint = multimodal.torchvision_hint(summary) or ("" if os.path.exists(args.model) else hub_cache_hint(summary))
        raise classify_startup_error(error)(f"model {args.model} cannot be served: {summary}{hint}") from error


@contextmanager
def inspect_models_in_fork() -> Iterator[None]:
    """Make vLLM inspect model classes in a fork instead of a new interpreter. CUDA must not be initialized yet.

    Raises StartError on exit if a fork failed, was killed or ran out of resources. vLLM swallows such errors, and then
    blames the model or falls back to another class.
    """
    failures: list[Exception] = []

    def inspect[T](fn: Callable[[], T]) -> T:
        try:
            return run_in_fork(partial(_run_and_classify_errors, fn), "inspects the model")
        except (OSError, RuntimeError, StartError) as error:
            failures.append(error)
            raise

    try:
        with patches.applied("config.inspect_in_fork", registry, _run_in_subprocess=inspect):
            yield
    finally:
        if failures:
            raise StartError(f"vLLM could not inspect the model: {summarize_error(failures[0])}") from failures[0]


def _run_and_classify_errors[T](fn: Callable[[], T]) -> T:
    """Classify errors inside the fork, because their causes are lost in pickling."""
    try:
        return fn()
    except Exception as error:
        if is_transient(error):
            raise StartError(summarize_error(error)) from error
        raise ConfigError(traceback.format_exc()) from error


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


def _avoid_cuda_init() -> None:
    """Answer compute capability queries from NVML. FlashInfer would initialize CUDA on import, which breaks forks."""

    def capability(device: Any = None) -> tuple[int, int]:
        index = device if isinstance(device, int) else torch.device(device or "cuda").index
        result = current_platform.get_device_capability(index or 0)
        return (result.major, result.minor) if result is not None else (0, 0)

    patches.apply("cuda.device_capability", torch.cuda, get_device_capability=capability)
    major, minor = capability()
    if major:  # CuTe DSL queries the driver unless this is set. From Hopper on, it targets the "a" variant.
        os.environ.setdefault("CUTE_DSL_ARCH", f"sm_{major}{minor}{'a' if major >= 9 else ''}")


def _usable_gpu_bytes(config: VllmConfig, ranks_per_gpu: int) -> float:
    """Return the GPU memory available to one rank. A fixed-size KV cache ignores `--gpu-memory-utilization`."""
    cache, total = config.cache_config, current_platform.get_device_total_memory()
    if cache.kv_cache_memory_bytes:
        return total / ranks_per_gpu - cache.kv_cache_memory_bytes
    return total * cache.gpu_memory_utilization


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
        if ranks > 1 and slots * (ranks - 1) < experts:
            log.warning(
                "no_loss_survivable",
                reason=f"num_redundant_experts {redundant} leaves too few slots for the experts of a lost rank",
                hint=f"surviving one loss takes at least {slots_per_rank(experts, ranks, 1) * ranks - experts}",
            )
        return slots
    try:
        return slots_per_rank(experts, ranks, survive_losses)
    except PlacementError as error:
        raise ConfigError(f"--data-parallel-size {ranks} with --survive-losses {survive_losses}: {error}") from error


def parse_vllm_flags(arguments: Sequence[str]) -> Namespace:
    """Parse with vLLM's parser and the daemon's defaults. Raise ConfigError with the parser's message."""
    parser = VLLM.make_arg_parser(FlexibleArgumentParser(prog="elastic-daemon serve"))
    parser.set_defaults(dp_sync_interval=DP_SYNC_INTERVAL)
    defaults.accept_removed_flags(parser)
    expanded, messages = expand_config_flag(arguments), io.StringIO()
    try:
        with redirect_stderr(messages), redirect_stdout(messages):
            return parser.parse_args(list(expanded))
    except SystemExit as error:
        summary = summarize_message(messages.getvalue()) or "invalid flags"
        raise ConfigError(summary + _suggest_flag(summary, parser)) from error
    except Exception as error:  # The converters of individual flags raise many types.
        raise classify_startup_error(error)(summarize_error(error)) from error


def _suggest_flag(message: str, parser: FlexibleArgumentParser) -> str:
    """Suggest the daemon or vLLM flags that are closest to the unrecognized ones."""
    _, unrecognized, rest = message.partition("unrecognized arguments: ")
    if not unrecognized:
        return ""
    known = {*parser._option_string_actions, *map(to_flag, Settings.model_fields)}
    unknown = [word.partition("=")[0] for word in rest.split() if word.startswith("--")]
    close = [near[0] for flag in unknown if flag not in known and (near := get_close_matches(flag, known, 1, 0.8))]
    return f"; did you mean {' and '.join(close)}?" if close else ""


def _apply_elastic_config(config: VllmConfig, ranks: int, max_ranks: int, redundant: int, device: str) -> None:
    # Set after validation, or vLLM would reserve ports for groups that the daemon builds itself.
    parallel = config.parallel_config
    parallel.data_parallel_size = ranks
    parallel.elastic_ep_max_dp_size = max_ranks
    parallel.enable_expert_parallel = True
    VLLM.on_expert_parallel_enabled(parallel)
    parallel.eplb_config.num_redundant_experts = redundant
    parallel.eplb_config.communicator = "torch_nccl"  # Never created: the daemon's communicator replaces it.
    parallel.all2all_backend = "allgather_reducescatter"
    parallel.disable_nccl_for_dp_synchronization = True
    parallel.worker_cls = WORKER_CLASSES[device]
    parallel.distributed_executor_backend = LocalExecutor
    scheduler = "ElasticAsyncScheduler" if config.scheduler_config.async_scheduling else "ElasticScheduler"
    config.scheduler_config.scheduler_cls = f"elastic_daemon.rank.engine.scheduler.{scheduler}"
