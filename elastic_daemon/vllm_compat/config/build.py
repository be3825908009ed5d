"""From vLLM flags to a configuration for ranks and front end.

vLLM looks at the class of a model in a process of its own, since a look may start the GPU. Here it is a fork.
"""

from __future__ import annotations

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
from typing import Any, TypeVar

import structlog
import torch
from vllm import envs
from vllm.config import VllmConfig
from vllm.model_executor.models import registry
from vllm.platforms import current_platform
from vllm.usage.usage_lib import UsageContext
from vllm.utils.argparse_utils import FlexibleArgumentParser

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError, StartError
from elastic_daemon.model_size.tp_sizes import valid_tp_sizes
from elastic_daemon.placement import PlacementError, evenly_shared, slots_per_rank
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
from elastic_daemon.vllm_compat import multimodal as pictures
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.checkpoint.download import use_cache_if_hub_down
from elastic_daemon.vllm_compat.checkpoint.identity import set_revision
from elastic_daemon.vllm_compat.config import batch_invariance, tensor_parallel
from elastic_daemon.vllm_compat.config import defaults as retired_options
from elastic_daemon.vllm_compat.config import defaults as whole_requests
from elastic_daemon.vllm_compat.config import feature_checks as expert_kernels
from elastic_daemon.vllm_compat.config import feature_checks as implied
from elastic_daemon.vllm_compat.config import feature_checks as survivors
from elastic_daemon.vllm_compat.config import memory_check as memory_forecast
from elastic_daemon.vllm_compat.config import speculative as speculation
from elastic_daemon.vllm_compat.config.cuda_graphs import (
    configure_cuda_graphs,
    configure_tp_graphs,
    ensure_piecewise_graphs,
)
from elastic_daemon.vllm_compat.config.defaults import (
    pin_triton_cache_dir,
    resolve_api_server_count,
    select_engine_args_class,
)
from elastic_daemon.vllm_compat.config.server_flags import validate_server_flags
from elastic_daemon.vllm_compat.error_messages import hub_cache_hint, summarize_error, summarize_message
from elastic_daemon.vllm_compat.kv_transfer import connectors as kv_connectors
from elastic_daemon.vllm_compat.lora import LoRAAdapter, load_lora_adapters
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor
from elastic_daemon.vllm_compat.run_in_fork import run_in_fork
from elastic_daemon.vllm_compat.transient_errors import classify_startup_error, is_transient
from elastic_daemon.vllm_compat.versions import V0_35, check_version, check_version_tested

T = TypeVar("T")


@contextmanager
def inspect_models_in_fork() -> Iterator[None]:
    """Meanwhile. This process must not have used a GPU.

    Raises StartError at the end if a fork could not be made, was killed or ran short of something. vLLM swallows that,
    and blames the model or takes another class for it.
    """
    mishaps: list[Exception] = []

    def look(body: Callable[[], T]) -> T:
        try:
            return run_in_fork(partial(_run_and_classify_errors, body), "looked at the model")
        except (OSError, RuntimeError, StartError) as error:
            mishaps.append(error)
            raise

    try:
        with patches.applied("config.inspect_in_fork", registry, _run_in_subprocess=look):
            yield
    finally:
        if mishaps:
            raise StartError(f"vLLM cannot look at the model now: {summarize_error(mishaps[0])}") from mishaps[0]


def _run_and_classify_errors(fn: Callable[[], T]) -> T:
    """In the fork, since what an error was raised from stays there."""
    try:
        return fn()
    except Exception as error:
        if is_transient(error):
            raise StartError(summarize_error(error)) from error
        raise ConfigError(traceback.format_exc()) from error


log = structlog.get_logger(__name__)

CPU_KV_CACHE_BYTES = 256 << 20
"""Default KV cache of a CPU rank. vLLM's own default takes most of the machine's memory, for each rank."""

SHARED_GPU_KV_CACHE_BYTES = 1 << 30
"""Default KV cache of a rank that shares its GPU: what is free cannot be measured while others allocate."""

AUTO_MAX_MODEL_LEN = -1
"""What vLLM makes of `--max-model-len auto`."""

TESTED_QUANT_FORMATS = frozenset(
    {"auto_awq", "auto_gptq", "compressed-tensors", "fp8", "gpt_oss_mxfp4", "modelopt_fp4", "mxfp4"}
)
"""What vLLM calls the formats of weights whose experts `bench.gpu.formats` has moved on a GPU."""
SCALED_DOWN_QUANT_FORMATS = frozenset({"deepseek_v4_fp8"})
"""Those that only a twin of a published model has."""

DP_SYNC_INTERVAL = 4
"""Steps between two agreements of the engines where `--dp-sync-interval` is not given; vLLM's 16 would keep a rank that
is to join or leave waiting for as many. One costs an all-reduce of eight numbers among hosts."""

WORKER_CLASSES = {
    "cpu": "elastic_daemon.rank.worker.cpu.ElasticCPUWorker",
    "cuda": "elastic_daemon.rank.worker.gpu.ElasticGPUWorker",
}


@dataclass(frozen=True)
class Deployment:
    """A validated deployment: what the supervisor needs to know about a model without importing vLLM."""

    args: Namespace
    config: VllmConfig
    model: str
    experts: int
    slots: int
    ranks_per_gpu: int
    """0 without GPUs."""
    tp_size: int = 1
    """Processes of each rank."""
    adapters: tuple[LoRAAdapter, ...] = field(default=(), repr=False)
    untested_quantization: str = ""
    """Their format, if nobody has proven that experts in it can move."""
    api_server_count: int = 1
    """Processes that speak with clients."""

    @property
    def valid_tp_sizes(self) -> tuple[int, ...]:
        """Over so many GPUs a rank that is alone can be split."""
        possible = valid_tp_sizes(self.config.model_config.hf_text_config.to_dict(), self.tp_size)
        return tuple(width for width in possible if self.slots % width == 0)

    def device_index(self, rank: int, shard: int = 0) -> int:
        """Index of a process's device, among those that all see, where its GPU is not known by UUID."""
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
    """Parse vLLM flags, refuse what cannot work, and size the expert slots for `ranks`; `max_ranks` may come to serve.
    `experimental`: do not refuse what is only not proven. `single_node`: all ranks are on this one. `commit`: of a
    model of the hub, in place of its branch.

    Raises:
        ConfigError: with one line that names the flag or model and what to do.
        StartError: the model or an adapter cannot be had now, for a reason that may pass.
    """
    check_version(device)
    if not current_platform.device_type:
        raise ConfigError(f"--device {device}: vLLM finds nothing to compute on: see whether `nvidia-smi` lists GPUs")
    if current_platform.device_type != device:
        raise ConfigError(
            f"--device {device}: the vLLM in this environment, or this machine, serves on "
            f"{current_platform.device_type}; install the build for {device}, or change --device"
        )
    if device == "cuda":
        check_version_tested(experimental=experimental)
        _avoid_cuda_init()
        pin_triton_cache_dir()
    retired_options.drop_removed_env_vars()
    _validate_vllm_env()
    args = parse_vllm_flags(arguments)
    if args.model_tag is not None:
        raise ConfigError(f"unexpected argument {args.model_tag!r} among the flags for vLLM: no flag takes it")
    defaults = vars(parse_vllm_flags([]))
    if ours := find_misplaced_security_flags(vars(args), defaults):
        raise ConfigError(f"{', '.join(ours)}: {REASON_DAEMON_FLAG}")
    if args.data_parallel_size_local == ranks:
        args.data_parallel_size_local = None  # all of them are local
    arguments_of_engine = select_engine_args_class(args, ranks)
    args.skip_tokenizer_init = args.skip_tokenizer_init or args.tokens_only
    idle = find_ignored_flags(vars(args), defaults)
    for name in idle:  # else vLLM would act on them
        delattr(args, name)
    vars(args).update((name, defaults[name]) for name in idle if name in defaults)
    if problems := find_unsupported_flags(vars(args), device):
        raise ConfigError("; ".join(problems))
    for name, why in idle.items():
        log.warning("flag_without_effect", flag=to_flag(name), reason=why)
    validate_server_flags(args)
    check_model_location(args.model)
    if commit:
        set_revision(args, commit)
    args.use_tqdm_on_load = False  # four progress bars at once, in a log
    args.otlp_traces_endpoint = args.otlp_traces_endpoint or resolve_traces_endpoint(os.environ)
    VLLM.set_memory_defaults(args)
    VLLM.allow_per_rank_loras()
    if device == "cpu":
        args.kv_cache_memory_bytes = args.kv_cache_memory_bytes or CPU_KV_CACHE_BYTES
    elif ranks_per_gpu > 1:
        args.kv_cache_memory_bytes = args.kv_cache_memory_bytes or SHARED_GPU_KV_CACHE_BYTES
        args.gpu_memory_utilization /= ranks_per_gpu
    if args.max_model_len == AUTO_MAX_MODEL_LEN and args.kv_cache_memory_bytes is None:
        raise ConfigError(
            "--max-model-len auto: each rank would fit it to its own free memory, and a request could be too long for "
            "the rank that takes it over; give a number, or --kv-cache-memory-bytes, which makes all ranks equal"
        )
    if device == "cpu":
        args.enforce_eager = True
    kv_connectors.adjust_kv_transfer_args(args, device, experimental=experimental)
    speculation.adjust_speculative_args(args, device)
    tensor_parallel.adjust_tp_args(args, device)
    expert_kernels.replace_unsupported_moe_backends(args)
    redundant = args.eplb_config.num_redundant_experts
    shards = args.tensor_parallel_size
    alone = (max_ranks or ranks) == 1 and not redundant and shards == 1
    implied.check_eplb_config(args.eplb_config, single_process=alone)
    implied.check_engram_config(args.engram_config)
    if not alone:
        implied.force_fp8_quant_kernel(args.compilation_config)
    if not args.enforce_eager and not alone:
        keep_graphs = ensure_piecewise_graphs if shards == 1 else configure_tp_graphs
        keep_graphs(args.compilation_config)
    warms_up = args.kernel_config.enable_jit_warmup
    args.eplb_config.num_redundant_experts = 0  # vLLM checks it against balancing that it believes CPUs cannot do
    args.enable_eplb = args.enable_expert_parallel = False  # always on here, likewise
    try:
        with inspect_models_in_fork():
            engine_args = arguments_of_engine.from_cli_args(args)
            use_cache_if_hub_down(args)  # only now, or vLLM would have put a directory in place of the repository
            config = engine_args.create_engine_config(UsageContext.OPENAI_API_SERVER)
    except StartError:
        raise
    except Exception as error:  # by vLLM, transformers, pydantic, of any kind
        said = summarize_error(error)
        hint = pictures.torchvision_hint(said) or ("" if os.path.exists(args.model) else hub_cache_hint(said))
        raise classify_startup_error(error)(f"model {args.model} cannot be served: {said}{hint}") from error
    if (runner := config.model_config.runner_type) != "generate":
        raise ConfigError(f"{args.model} is a {runner} model, and only the routes of generating models are served")
    if args.mm_encoder_only:
        if config.model_config.multimodal_config is not None:
            raise ConfigError("--mm-encoder-only is not supported: such a server has no experts, and says nothing")
        log.warning("flag_without_effect", flag="--mm-encoder-only", reason="the model has no encoder")
    experts = config.model_config.get_num_experts()
    if not config.model_config.is_moe or experts < 2:
        raise ConfigError(f"{args.model} is a dense model to vLLM: without experts there is nothing to shrink")
    implied.check_supported_features(config, single_process=alone)
    implied.keep_hybrid_kv_cache_for_conv(config)
    unproven = _untested_quantization(config, device)
    if unproven and not experimental:
        others = f"a checkpoint in one of {', '.join(sorted(TESTED_QUANT_FORMATS))}"
        instead = f"vLLM {V0_35}, with which it is" if unproven in SCALED_DOWN_QUANT_FORMATS else others
        raise ConfigError(
            f"the model's weights are quantized ({unproven}) in a format that is not proven on GPUs: use {instead}, or "
            "take this one as it is with --experimental"
        )
    speculation.check_speculative_config(config, max_ranks or ranks, experimental=experimental)
    whole_requests.fit_batch_to_max_model_len(config)
    kv_connectors.install_kv_connector(config, device)
    adapters = load_lora_adapters(args, config.lora_config, config.model_config)
    tensor_parallel.check_tp_config(config, max_ranks or ranks, experimental=experimental)
    pictures.configure_multimodal(config)
    batch_invariance.configure_batch_invariance(config, device)
    if device == "cpu":
        amx.check_amx_config(config)
    slots = evenly_shared(resolve_expert_slots(experts, ranks, survive_losses, redundant), shards)
    if device == "cuda":
        memory_forecast.warn_if_memory_short(
            config, ranks, survive_losses, slots, partial(_usable_gpu_bytes, config, ranks_per_gpu)
        )
        if (max_ranks or ranks) > 1:
            survivors.warn_about_fault_isolation(config, ranks_per_gpu)
    _apply_elastic_config(config, ranks, max_ranks or ranks, slots * ranks - experts, device)
    if not alone:
        _enable_eplb(config, single_node=single_node)
        if device == "cuda" and args.enforce_eager:
            # vLLM leaves the warm-up out then. All ranks would wait while one that has joined loads its kernels.
            config.kernel_config.enable_jit_warmup = warms_up
    name = args.served_model_name[0] if args.served_model_name else args.model
    own_gpus = 0 if device == "cpu" else ranks_per_gpu
    servers = resolve_api_server_count(args, config, ranks)
    return Deployment(args, config, name, experts, slots, own_gpus, shards, adapters, unproven, servers)


def _validate_vllm_env() -> None:
    """vLLM would not name the one that it cannot read, and reads some only after all weights are loaded."""
    for name in sorted(os.environ.keys() & dir(envs)):
        try:
            getattr(envs, name)
        except ValueError as error:
            hint = "; a switch is 1 or 0" if os.environ[name].lower() in ("true", "false") else ""
            raise ConfigError(f"{name}: vLLM cannot read its value ({summarize_error(error)}){hint}") from error
    heeded = envs.VLLM_CONFIGURE_LOGGING and not envs.VLLM_LOGGING_CONFIG_PATH
    if heeded and envs.VLLM_LOGGING_LEVEL not in logging.getLevelNamesMapping():
        raise ConfigError("VLLM_LOGGING_LEVEL: expected debug, info, warning, error or critical")


def _avoid_cuda_init() -> None:
    """FlashInfer asks CUDA what each GPU can do as soon as it is imported, and forks could not use the GPUs then. The
    driver's library knows it, too."""

    def capability(device: Any = None) -> tuple[int, int]:
        index = device if isinstance(device, int) else torch.device(device or "cuda").index
        found = current_platform.get_device_capability(index or 0)
        return (found.major, found.minor) if found is not None else (0, 0)

    patches.apply("cuda.device_capability", torch.cuda, get_device_capability=capability)
    major, minor = capability()
    if major:  # CuTe DSL asks the driver itself, unless it is told. From Hopper on it takes all that a chip has.
        os.environ.setdefault("CUTE_DSL_ARCH", f"sm_{major}{minor}{'a' if major >= 9 else ''}")


def _usable_gpu_bytes(config: VllmConfig, ranks_per_gpu: int) -> float:
    """Bytes that vLLM may use of a GPU for one rank. A KV cache of a given size takes no heed of the share."""
    cache, total = config.cache_config, current_platform.get_device_total_memory()
    if cache.kv_cache_memory_bytes:
        return total / ranks_per_gpu - cache.kv_cache_memory_bytes
    return total * cache.gpu_memory_utilization


def _enable_eplb(config: VllmConfig, *, single_node: bool) -> None:
    """Let experts move, and run their layers between graphs: what a rank needs that has peers, or may get some.

    One that never has any computes all by itself, in vLLM's own way: whole graphs, and no table to look experts up in.
    """
    # Set after validation: vLLM refuses load balancing on CPU.
    config.parallel_config.enable_eplb = True
    configure_cuda_graphs(config, single_node=single_node)


def _untested_quantization(config: VllmConfig, device: str) -> str:
    """What vLLM calls the format of the model's weights, if nobody has proven that experts in it can move.

    Raises ConfigError for weights that cannot be served.
    """
    if (method := config.model_config.quantization) is None:
        return ""
    if device == "cpu":
        raise ConfigError(
            f"the model's weights are quantized ({method}): that its experts can be repaired is not proven on CPU"
        )
    if config.model_config.model_arch_config.quantization_config is None:
        raise ConfigError(
            f"--quantization {method}: vLLM would quantize the weights while it loads them, and an expert that is "
            "loaded again might come out different; use a checkpoint that is quantized already"
        )
    return (
        ""
        if method in TESTED_QUANT_FORMATS or (method in SCALED_DOWN_QUANT_FORMATS and VLLM.scaled_down_models_tested)
        else method
    )


def resolve_expert_slots(experts: int, ranks: int, survive_losses: int, redundant: int) -> int:
    """Expert slots per rank: from the losses to survive, or from vLLM's number of redundant experts where it is set."""
    if redundant:
        slots = math.ceil((experts + redundant) / ranks)
        if (even := slots * ranks - experts) != redundant:
            log.warning(
                "flag_replaced",
                flag=f"--eplb-config num_redundant_experts {redundant}",
                instead=even,
                reason=f"{ranks} ranks have as many expert slots each",
            )
        if ranks > 1 and slots * (ranks - 1) < experts:
            log.warning(
                "no_loss_survivable",
                reason=f"num_redundant_experts {redundant} leaves the others no room for the experts of a lost rank",
                hint=f"{slots_per_rank(experts, ranks, 1) * ranks - experts} are the fewest that survive a loss",
            )
        return slots
    try:
        return slots_per_rank(experts, ranks, survive_losses)
    except PlacementError as error:
        raise ConfigError(f"--data-parallel-size {ranks} with --survive-losses {survive_losses}: {error}") from error


def parse_vllm_flags(arguments: Sequence[str]) -> Namespace:
    """vLLM's own flags, with our defaults where they differ. Raises ConfigError, with what its parser says."""
    parser = VLLM.make_arg_parser(FlexibleArgumentParser(prog="elastic-daemon serve"))
    parser.set_defaults(dp_sync_interval=DP_SYNC_INTERVAL)
    retired_options.accept_removed_flags(parser)
    messages = io.StringIO()
    try:
        with redirect_stderr(messages), redirect_stdout(messages):
            return parser.parse_args(list(arguments))
    except SystemExit as error:
        said = summarize_message(messages.getvalue()) or "bad flags"
        raise ConfigError(said + _suggest_flag(said, parser)) from error
    except Exception as error:  # the parsers of single flags raise what they like
        raise classify_startup_error(error)(summarize_error(error)) from error


def _suggest_flag(message: str, parser: FlexibleArgumentParser) -> str:
    """What an unknown flag is probably a slip for, be it one of the daemon's or of vLLM's."""
    _, unrecognized, rest = message.partition("unrecognized arguments: ")
    if not unrecognized:
        return ""
    known = {*parser._option_string_actions, *map(to_flag, Settings.model_fields)}
    unknown = [word.partition("=")[0] for word in rest.split() if word.startswith("--")]
    close = [near[0] for flag in unknown if flag not in known and (near := get_close_matches(flag, known, 1, 0.8))]
    return f"; did you mean {' and '.join(close)}?" if close else ""


def _apply_elastic_config(config: VllmConfig, ranks: int, max_ranks: int, redundant: int, device: str) -> None:
    # Set after validation: vLLM reserves ports for groups that the daemon builds.
    parallel = config.parallel_config
    parallel.data_parallel_size = ranks
    parallel.elastic_ep_max_dp_size = max_ranks
    parallel.enable_expert_parallel = True
    VLLM.on_expert_parallel_enabled(parallel)
    parallel.eplb_config.num_redundant_experts = redundant
    parallel.eplb_config.communicator = "torch_nccl"  # never made: ours takes its place
    parallel.all2all_backend = "allgather_reducescatter"
    parallel.disable_nccl_for_dp_synchronization = True  # what hosts agree on stays off the device
    parallel.worker_cls = WORKER_CLASSES[device]
    parallel.distributed_executor_backend = LocalExecutor
    kind = "ElasticAsyncScheduler" if config.scheduler_config.async_scheduling else "ElasticScheduler"
    config.scheduler_config.scheduler_cls = f"elastic_daemon.rank.engine.scheduler.{kind}"
