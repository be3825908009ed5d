"""Options that vLLM has given up because it now always does what they asked for.

Commands that are published for older versions have them still, and so do units that were written for these.

Without chunked prefill a request is read in one step, and one that has moved with its answer so far.

Before 0.36 vLLM only asks that `--max-num-batched-tokens` holds the longest. But some ways to draft take a part of each
step, and `--max-num-scheduled-tokens` may be less. A request that no step has room for would block the queue for good.

Some of vLLM's ways to exchange tokens come with small steps. The daemon has its own way, and keeps the steps.

Commands with such a backend are mostly for many GPUs, and say nothing of `--max-num-batched-tokens`. With the usual
default their expert kernels would take 32 times the scratch memory: 30 GB of each GPU for DeepSeek-V3 on 16.

Where Triton keeps what it has compiled, so that a rank which starts again finds it there.

How many processes speak with clients.
"""

from __future__ import annotations

import functools
import json
import os
from argparse import SUPPRESS, Action, ArgumentParser, Namespace
from types import SimpleNamespace
from typing import Any, Final

import structlog
from vllm import envs
from vllm.config import ParallelConfig, SchedulerConfig, VllmConfig
from vllm.engine.arg_utils import AsyncEngineArgs

from elastic_daemon.settings.resolve import to_flag
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.speculative import V2_RUNNER_ENV
from elastic_daemon.vllm_compat.kv_transfer.connectors import uses_remote_kv

log = structlog.get_logger(__name__)

CPUS_PER_API_SERVER = 4
"""That a host has for each, unless more are asked for: ranks and the front end need some too."""


def resolve_api_server_count(args: Namespace, config: VllmConfig, ranks: int) -> int:
    """As `--api-server-count` has it, else one for each rank on GPUs, where nothing needs a single one.

    On a CPU ranks take what processors there are, and one process is faster than they.
    """
    wanted: int | None = args.api_server_count
    if wanted is None:
        gpus = config.device_config.device_type != "cpu"
        count = min(ranks, len(os.sched_getaffinity(0)) // CPUS_PER_API_SERVER) if gpus else 1
    else:
        count = wanted
    if count > 1 and (reason := _single_server_reason(args, config)) is not None:
        if wanted is not None:
            log.warning("flag_replaced", flag=f"--api-server-count {wanted}", instead=1, reason=reason)
        return 1
    return max(1, count)


def _single_server_reason(args: Namespace, config: VllmConfig) -> str | None:
    """Why one process has to have all requests. None: it need not."""
    if args.enable_server_load_tracking:
        return "--enable-server-load-tracking counts the requests of one process"
    if envs.VLLM_ENABLE_RESPONSES_API_STORE:
        return "VLLM_ENABLE_RESPONSES_API_STORE keeps answers in one process"
    if uses_remote_kv(config.kv_transfer_config):
        return "one process has to know which blocks of other servers have been read"
    if config.observability_config.otlp_traces_endpoint is not None:
        return "one process puts the traces of requests together"
    media = config.model_config.multimodal_config
    if media is not None and (media.mm_ipc_gpu_memory_gb or media.use_gpu_video_backend()):
        return "ranks leave room on their GPUs for one process that decodes videos there"
    return None


TRITON_CACHE_ENV = "TRITON_CACHE_DIR"


def pin_triton_cache_dir() -> None:
    """Triton's own, unless the user has named another.

    Without the variable, torch sets it when it compiles a model, and not when it loads one that was compiled before.
    The first rank that came back would compile all kernels again, some of them while clients wait.
    """
    if TRITON_CACHE_ENV not in os.environ:
        from triton import knobs  # vLLM's build for CPUs comes without

        os.environ[TRITON_CACHE_ENV] = knobs.cache.dir


class _SmallBatchEngineArgs(AsyncEngineArgs):
    def get_batch_defaults(self, world_size: int) -> tuple[dict[Any, int], dict[Any, int]]:
        usual, requests = super().get_batch_defaults(world_size)
        tokens = max(SchedulerConfig.DEFAULT_MAX_NUM_BATCHED_TOKENS_FOR_BATCHED_DP, self.max_num_seqs or 0)
        return dict.fromkeys(usual, tokens), requests


def select_engine_args_class(args: Namespace, ranks: int) -> type[AsyncEngineArgs]:
    """What makes a configuration of these flags. `args` still has the backend that was given."""
    asked = SimpleNamespace(all2all_backend=args.all2all_backend, enable_expert_parallel=True, data_parallel_size=ranks)
    return _SmallBatchEngineArgs if ParallelConfig.use_batched_dp_moe.fget(asked) else AsyncEngineArgs


def fit_batch_to_max_model_len(config: VllmConfig) -> None:
    """Let steps be as large as the longest request needs them."""
    scheduler, speculative = config.scheduler_config, config.speculative_config
    if scheduler.enable_chunked_prefill:
        return
    longest = config.model_config.max_model_len - 1  # with one more it has ended
    drafts = 0 if speculative is None else speculative.max_num_new_slots_for_drafting
    for name, least in (("max_num_scheduled_tokens", longest), ("max_num_batched_tokens", longest + drafts)):
        if (given := getattr(scheduler, name)) is not None and given < least:
            log.warning(
                "flag_replaced",
                flag=f"{to_flag(name)} {given}",
                instead=least,
                reason="without chunked prefill the longest request, and its drafts, have to fit one step",
            )
            setattr(scheduler, name, least)
            config._set_compile_ranges()  # the last one ends with the largest step


REMOVED_PASSES: Final = {"fuse_minimax_qk_norm": "the model does that by itself in this version of vLLM"}
"""Of `--compilation-config pass_config`, and why each is needed no more."""

NO_CASCADE_REASON: Final = "this version of vLLM has no cascade attention"
REMOVED_FLAGS: Final = {
    "--disable-cascade-attn": (0, NO_CASCADE_REASON),
    "--no-disable-cascade-attn": (0, NO_CASCADE_REASON),
    "--mamba-cache-mode": (1, "in this version of vLLM that follows from --enable-prefix-caching"),
}
"""How many values each takes, and why it does nothing where vLLM lacks it."""


class _RemovedFlagAction(Action):
    def __call__(self, *_: Any, **__: Any) -> None:
        log.warning("flag_without_effect", flag=self.option_strings[0], reason=self.const)


def drop_removed_env_vars() -> None:
    """Those for which vLLM would refuse to start."""
    if not VLLM.has_runner_v1 and os.environ.pop(V2_RUNNER_ENV, None) is not None:
        log.warning("flag_without_effect", flag=V2_RUNNER_ENV, reason="this version of vLLM has one model runner")


def accept_removed_flags(parser: ArgumentParser) -> None:
    """Have the parser of vLLM's flags take them, however they are spelled."""
    for flag, (values, why) in REMOVED_FLAGS.items():
        if flag not in parser._option_string_actions:
            parser.add_argument(
                flag, action=_RemovedFlagAction, nargs=values, const=why, default=SUPPRESS, help=SUPPRESS
            )
    action = parser._option_string_actions["--compilation-config"]
    convert: Any = action.type

    @functools.wraps(convert)
    def without_retired(text: str) -> Any:
        return convert(_strip_removed_passes(text))

    action.type = without_retired


def _strip_removed_passes(text: str) -> str:
    try:
        config = json.loads(text)
        passes = config["pass_config"]
        retired = [name for name in REMOVED_PASSES if name in passes]
    except (ValueError, KeyError, TypeError):
        return text  # whatever it is, vLLM says what it thinks of it
    for name in retired:
        del passes[name]
        flag = f"--compilation-config pass_config.{name}"
        log.warning("flag_without_effect", flag=flag, reason=REMOVED_PASSES[name])
    return json.dumps(config) if retired else text
