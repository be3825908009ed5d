"""Parse vLLM's flags and build the configuration that ranks and the front end share.

`accept_or_refuse.py` calls these steps, between its checks.
"""

import io
import os
import traceback
from argparse import Namespace
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from difflib import get_close_matches
from functools import partial
from typing import Any

import torch
from vllm.config import VllmConfig
from vllm.engine.arg_utils import AsyncEngineArgs
from vllm.model_executor.models import registry
from vllm.platforms import current_platform
from vllm.usage.usage_lib import UsageContext
from vllm.utils.argparse_utils import FlexibleArgumentParser

from elastic_daemon import patches
from elastic_daemon.checkpoint.size.tp_sizes import valid_tp_sizes
from elastic_daemon.errors import ConfigError, StartError
from elastic_daemon.settings.early_flags import expand_config_flag
from elastic_daemon.settings.resolve import to_flag
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.vllm_flags import ALL2ALL_BACKEND, REASON_DAEMON_FLAG
from elastic_daemon.telemetry.trace_settings import resolve_traces_endpoint
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.checkpoint.download import use_cache_if_hub_down
from elastic_daemon.vllm_compat.config import defaults, multimodal
from elastic_daemon.vllm_compat.config.flag_warnings import warn_ignored
from elastic_daemon.vllm_compat.error_messages import hub_cache_hint, summarize_error, summarize_message
from elastic_daemon.vllm_compat.lora import LoRAAdapter
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor
from elastic_daemon.vllm_compat.run_in_fork import run_in_fork
from elastic_daemon.vllm_compat.transient_errors import classify_startup_error, is_transient

CPU_KV_CACHE_BYTES = 256 << 20
"""The default for a CPU rank. vLLM's own default would give each rank most of the node's memory."""

SHARED_GPU_KV_CACHE_BYTES = 1 << 30
"""The default for a rank that shares its GPU, where free memory cannot be measured while other ranks allocate."""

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


def apply_defaults(args: Namespace, device: str, ranks_per_gpu: int) -> None:
    args.use_tqdm_on_load = False  # Every rank would draw a progress bar in the log.
    args.otlp_traces_endpoint = args.otlp_traces_endpoint or resolve_traces_endpoint(os.environ)
    VLLM.set_memory_defaults(args)
    VLLM.allow_per_rank_loras()
    if device == "cpu":
        args.kv_cache_memory_bytes = args.kv_cache_memory_bytes or CPU_KV_CACHE_BYTES
        args.enforce_eager = True
        if args.async_scheduling:
            args.async_scheduling = None
            warn_ignored("--async-scheduling", "vLLM's CPU backend schedules synchronously")
    elif ranks_per_gpu > 1:
        args.kv_cache_memory_bytes = args.kv_cache_memory_bytes or SHARED_GPU_KV_CACHE_BYTES
        args.gpu_memory_utilization /= ranks_per_gpu


def create_engine_config(args: Namespace, engine_args_class: type[AsyncEngineArgs]) -> VllmConfig:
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


def avoid_cuda_init() -> None:
    """Answer compute capability queries from NVML. FlashInfer would initialize CUDA on import, which breaks forks."""

    def capability(device: Any = None) -> tuple[int, int]:
        index = device if isinstance(device, int) else torch.device(device or "cuda").index
        result = current_platform.get_device_capability(index or 0)
        return (result.major, result.minor) if result is not None else (0, 0)

    patches.apply("cuda.device_capability", torch.cuda, get_device_capability=capability)
    major, minor = capability()
    if major:  # CuTe DSL queries the driver unless this is set. From Hopper on, it targets the "a" variant.
        os.environ.setdefault("CUTE_DSL_ARCH", f"sm_{major}{minor}{'a' if major >= 9 else ''}")


def get_device_memory(config: VllmConfig, ranks_per_gpu: int) -> tuple[float, float]:
    """Return a rank's share of its device's memory, and the usable part. A fixed-size KV cache is not part of that."""
    cache, total = config.cache_config, current_platform.get_device_total_memory()
    share = total / ranks_per_gpu
    if cache.kv_cache_memory_bytes:  # vLLM then ignores --gpu-memory-utilization
        return share, share - cache.kv_cache_memory_bytes
    return share, total * cache.gpu_memory_utilization


def parse_vllm_flags(arguments: Sequence[str]) -> Namespace:
    """Parse with vLLM's parser and the daemon's defaults. Raise ConfigError with the parser's message."""
    parser = VLLM.make_arg_parser(FlexibleArgumentParser(prog="elastic-daemon serve"))
    parser.set_defaults(dp_sync_interval=DP_SYNC_INTERVAL, enable_eplb=None, enable_expert_parallel=None)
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
    if misplaced := [flag for flag in unknown if flag in map(to_flag, Settings.model_fields)]:
        return f"; {misplaced[0]}: {REASON_DAEMON_FLAG}"
    close = [near[0] for flag in unknown if flag not in known and (near := get_close_matches(flag, known, 1, 0.8))]
    return f"; did you mean {' and '.join(close)}?" if close else ""


def apply_elastic_config(config: VllmConfig, ranks: int, max_ranks: int, redundant: int, device: str) -> None:
    # Set after validation, or vLLM would reserve ports for groups that the daemon builds itself.
    parallel = config.parallel_config
    parallel.data_parallel_size = ranks
    parallel.elastic_ep_max_dp_size = max_ranks
    parallel.enable_expert_parallel = True
    VLLM.on_expert_parallel_enabled(parallel)
    parallel.eplb_config.num_redundant_experts = redundant
    parallel.eplb_config.communicator = "torch_nccl"  # Never created: the daemon's communicator replaces it.
    parallel.all2all_backend = ALL2ALL_BACKEND
    parallel.disable_nccl_for_dp_synchronization = True
    parallel.worker_cls = WORKER_CLASSES[device]
    parallel.distributed_executor_backend = LocalExecutor
    scheduler = "ElasticAsyncScheduler" if config.scheduler_config.async_scheduling else "ElasticScheduler"
    config.scheduler_config.scheduler_cls = f"elastic_daemon.rank.engine.scheduler.{scheduler}"
