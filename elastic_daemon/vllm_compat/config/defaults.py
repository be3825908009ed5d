"""Defaults that differ from vLLM's, and tolerance for flags that newer vLLM versions have removed."""

import functools
import json
import os
from argparse import SUPPRESS, Action, ArgumentParser, Namespace
from types import SimpleNamespace
from typing import Any, Final

from vllm import envs
from vllm.config import ParallelConfig, SchedulerConfig, VllmConfig
from vllm.engine.arg_utils import AsyncEngineArgs

from elastic_daemon.settings.resolve import to_flag
from elastic_daemon.vllm_compat.config.flag_warnings import warn_ignored, warn_replaced
from elastic_daemon.vllm_compat.config.multimodal import decodes_video_on_gpu
from elastic_daemon.vllm_compat.imports.gpuless import is_gpuless
from elastic_daemon.vllm_compat.kv_transfer.connectors import uses_remote_kv

CPUS_PER_API_SERVER = 4
"""The default number of API servers leaves CPU cores for the ranks and the front end."""

MAX_DEFAULT_BATCH_TOKENS = 16384
"""vLLM's default of `--max-num-batched-tokens` on the largest GPUs."""

TRITON_CACHE_ENV = "TRITON_CACHE_DIR"
V2_RUNNER_ENV = "VLLM_USE_V2_MODEL_RUNNER"

# Published commands and existing units still use these removed options, so they are ignored rather than refused.
REMOVED_PASSES: Final = {"fuse_minimax_qk_norm": "the model always does this in this version of vLLM"}
NO_CASCADE_REASON: Final = "this version of vLLM has no cascade attention"
REMOVED_FLAGS: Final = {
    "--disable-cascade-attn": (0, NO_CASCADE_REASON),
    "--no-disable-cascade-attn": (0, NO_CASCADE_REASON),
    "--mamba-cache-mode": (1, "this version of vLLM derives it from --enable-prefix-caching"),
}
"""Each flag's number of arguments, and why it has no effect."""


def resolve_api_server_count(args: Namespace, config: VllmConfig, ranks: int) -> int:
    """Return `--api-server-count`, which defaults to one per rank on GPUs, or 1 if a feature needs a single server.

    On CPU the default is 1: the ranks need the cores, and one server keeps up with them.
    """
    requested: int | None = args.api_server_count
    if requested is None:
        on_gpus = config.device_config.device_type != "cpu"
        count = min(ranks, len(os.sched_getaffinity(0)) // CPUS_PER_API_SERVER) if on_gpus else 1
    else:
        count = requested
    if count > 1 and (reason := _single_server_reason(args, config)) is not None:
        if requested is not None:
            warn_replaced(f"--api-server-count {requested}", 1, reason)
        return 1
    return max(1, count)


def _single_server_reason(args: Namespace, config: VllmConfig) -> str | None:
    if args.enable_server_load_tracking:
        return "--enable-server-load-tracking counts the requests of one process"
    if envs.VLLM_ENABLE_RESPONSES_API_STORE:
        return "VLLM_ENABLE_RESPONSES_API_STORE stores responses in one process"
    if uses_remote_kv(config.kv_transfer_config):
        return "one process must track which remote KV blocks have been read"
    if config.observability_config.otlp_traces_endpoint is not None:
        return "one process assembles the request traces"
    if decodes_video_on_gpu(config):
        return "ranks reserve GPU memory for only one process that decodes video"
    return None


def pin_triton_cache_dir() -> None:
    """Set Triton's cache directory to its default, unless the user has set it.

    If the variable is unset, torch sets it when it compiles a model but not when it loads a compiled one. The first
    restarted rank would then recompile all kernels, some of them while clients wait.
    """
    if TRITON_CACHE_ENV not in os.environ:
        from triton import knobs  # vLLM's CPU build does not install Triton.

        os.environ[TRITON_CACHE_ENV] = knobs.cache.dir


class _SmallBatchEngineArgs(AsyncEngineArgs):
    def get_batch_defaults(self, world_size: int) -> tuple[dict[Any, int], dict[Any, int]]:
        default_tokens, default_seqs = super().get_batch_defaults(world_size)
        tokens = max(SchedulerConfig.DEFAULT_MAX_NUM_BATCHED_TOKENS_FOR_BATCHED_DP, self.max_num_seqs or 0)
        return dict.fromkeys(default_tokens, tokens), default_seqs


class _GpulessEngineArgs(AsyncEngineArgs):
    def get_batch_defaults(self, world_size: int) -> tuple[dict[Any, int], dict[Any, int]]:
        """Return placeholders that pass vLLM's validation with any flags that pass it on some GPU."""
        tokens, seqs = super().get_batch_defaults(world_size)
        min_seqs = self.max_num_active_seqs or 0
        return dict.fromkeys(tokens, MAX_DEFAULT_BATCH_TOKENS), {key: max(n, min_seqs) for key, n in seqs.items()}


def select_engine_args_class(args: Namespace, ranks: int) -> type[AsyncEngineArgs]:
    """Keep the small default batch that some all-to-all backends imply, although the daemon replaces the backend.

    Commands for those backends rarely set `--max-num-batched-tokens`. With the usual default, steps would be 32
    times as large, and take memory from the KV cache. Call this before `args.all2all_backend` is reset.
    """
    if is_gpuless():
        return _GpulessEngineArgs
    stock = SimpleNamespace(all2all_backend=args.all2all_backend, enable_expert_parallel=True, data_parallel_size=ranks)
    return _SmallBatchEngineArgs if ParallelConfig.use_batched_dp_moe.fget(stock) else AsyncEngineArgs


def fit_batch_to_max_model_len(config: VllmConfig) -> None:
    """Without chunked prefill, raise the token budget so that the longest replayed request fits in one step.

    vLLM 0.32 checks only `--max-num-batched-tokens` and ignores draft tokens and `--max-num-scheduled-tokens`.
    A request that fits in no step would block the queue forever.
    """
    scheduler, speculative = config.scheduler_config, config.speculative_config
    if scheduler.enable_chunked_prefill:
        return
    longest = config.model_config.max_model_len - 1  # With one more token, the request is finished.
    drafts = 0 if speculative is None else speculative.max_num_new_slots_for_drafting
    for name, minimum in (("max_num_scheduled_tokens", longest), ("max_num_batched_tokens", longest + drafts)):
        if (value := getattr(scheduler, name)) is not None and value < minimum:
            reason = "without chunked prefill, the longest request and its draft tokens must fit in one step"
            warn_replaced(f"{to_flag(name)} {value}", minimum, reason)
            setattr(scheduler, name, minimum)
            config._set_compile_ranges()  # The last range ends at the token budget.


class _RemovedFlagAction(Action):
    def __call__(self, *_: Any, **__: Any) -> None:
        warn_ignored(self.option_strings[0], self.const)


def drop_runner_choice() -> None:
    """Unset the variable that selects a model runner. vLLM 0.36 would refuse to start with it."""
    if os.environ.pop(V2_RUNNER_ENV, None) is not None:
        warn_ignored(V2_RUNNER_ENV, "the daemon has one model runner for each device")


def accept_removed_flags(parser: ArgumentParser) -> None:
    """Make vLLM's parser accept and ignore the removed flags and compilation passes."""
    for flag, (nargs, reason) in REMOVED_FLAGS.items():
        if flag not in parser._option_string_actions:
            parser.add_argument(
                flag, action=_RemovedFlagAction, nargs=nargs, const=reason, default=SUPPRESS, help=SUPPRESS
            )
    action = parser._option_string_actions["--compilation-config"]
    convert: Any = action.type

    @functools.wraps(convert)
    def convert_without_removed(text: str) -> Any:
        return convert(_strip_removed_passes(text))

    action.type = convert_without_removed


def _strip_removed_passes(text: str) -> str:
    try:
        config = json.loads(text)
        passes = config["pass_config"]
        removed = [name for name in REMOVED_PASSES if name in passes]
    except (ValueError, KeyError, TypeError):
        return text  # vLLM reports invalid values itself.
    for name in removed:
        del passes[name]
        warn_ignored(f"--compilation-config pass_config.{name}", REMOVED_PASSES[name])
    return json.dumps(config) if removed else text
