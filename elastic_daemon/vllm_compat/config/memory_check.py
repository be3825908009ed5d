"""Estimate, before minutes are spent on loading, whether a rank's weights, steps and one context fit in its memory."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import structlog

from elastic_daemon.checkpoint.size.capacity import GIB, Workload, choose_capacity, estimate_capacity
from elastic_daemon.checkpoint.size.estimate import ModelSize, load_text_config, read_model_size
from elastic_daemon.checkpoint.size.moe_workspace import MAX_WORKSPACE_FRACTION, MoeWorkspace
from elastic_daemon.controller.placement import evenly_shared, slots_per_rank
from elastic_daemon.vllm_compat.config.flag_warnings import warn_replaced

if TYPE_CHECKING:
    from vllm.config import VllmConfig

log = structlog.get_logger(__name__)


def check_memory(
    config: VllmConfig,
    ranks: int,
    survive_losses: int,
    slots: int,
    get_memory: Callable[[], tuple[float, float]],
    min_step_tokens: int | None = None,
) -> int | None:
    """Return the step size of `plan` if the configured one cannot fit, and otherwise warn about what will not fit.

    `get_memory` returns the total and the usable bytes per GPU. Without `min_step_tokens`, the step size must stay.
    """
    tp_size, tokens = config.parallel_config.tensor_parallel_size, config.scheduler_config.max_num_batched_tokens
    model = config.model_config
    if model.hf_config_path not in (None, model.model) or callable(model.hf_overrides):
        return None
    try:
        directory = _find_config_dir(model)
        size = read_model_size(directory, overrides=model.hf_overrides)
        workload = _read_workload(config, load_text_config(directory, model.hf_overrides), ranks)
        total, usable = get_memory()
    except Exception as error:  # A failed estimate must never keep a model from being served.
        log.debug("size_unknown", reason=str(error))
        return None
    if (needed := size.bytes_with(slots) / tp_size) > usable:
        log.warning(
            "weights_too_large",
            reason=f"the weights need {needed / GIB:.0f} GiB per GPU, but {usable / GIB:.0f} GiB are usable",
            hint=suggest_lower_redundancy(size, ranks, survive_losses, tp_size, usable),
        )
        return None
    capacity = estimate_capacity(usable - needed, total, workload, workload.max_model_len, tokens)
    if not capacity.fits:
        planned = choose_capacity(usable - needed, total, workload, ranks)
        left = f"{tokens} tokens per step leave about {capacity.kv_cache_bytes / GIB:.1f} GiB per GPU"
        reason = f"{left}, too little for a context of {model.max_model_len} tokens"
        if min_step_tokens is not None and (fewer := max(planned.batched_tokens, min_step_tokens)) < tokens:
            warn_replaced(f"--max-num-batched-tokens {tokens}", fewer, reason)
            return fewer
        if planned.fits:
            log.warning("steps_too_large", reason=reason, hint=f"--max-num-batched-tokens {planned.batched_tokens}")
        else:
            log.warning("weights_too_large", reason=reason, hint="see `elastic-daemon plan` for what fits")
    elif workload.workspace is not None:
        _warn_if_batch_too_large(config, workload.workspace, ranks, usable - needed)
    return None


def get_min_step_tokens(args: Namespace, config: VllmConfig) -> int | None:
    """Return the smallest step that the other flags allow, or None if the user or the inputs determine the size."""
    splits_inputs = config.scheduler_config.enable_chunked_prefill and not args.disable_chunked_mm_input
    if args.max_num_batched_tokens is not None or not splits_inputs:
        return None
    flags = ("max_num_seqs", "max_num_active_seqs", "max_num_scheduled_tokens")
    return max(getattr(args, name, None) or 1 for name in flags)


def _read_workload(config: VllmConfig, text_config: dict[str, Any], ranks: int) -> Workload:
    cache, shards = config.cache_config, config.parallel_config.tensor_parallel_size
    value_bytes = {"auto": None, "bfloat16": 2, "float16": 2}.get(cache.cache_dtype, 1)
    workload = Workload.from_config(text_config, ranks, shards, value_bytes, config.model_config.max_model_len)
    return replace(workload, kv_cache=None) if cache.kv_cache_memory_bytes else workload  # no step changes that size


def _warn_if_batch_too_large(config: VllmConfig, workspace: MoeWorkspace, ranks: int, free_bytes: float) -> None:
    """`free_bytes` is what remains after the weights and a fixed-size KV cache."""
    tokens = config.scheduler_config.max_num_batched_tokens
    budget = free_bytes if config.cache_config.kv_cache_memory_bytes else MAX_WORKSPACE_FRACTION * free_bytes
    if fewer := workspace.reduce_tokens_to_fit(tokens, budget):
        log.warning(
            "steps_too_large",
            reason=f"the MoE workspace needs about {workspace.bytes_for(tokens) / GIB:.1f} GiB per GPU for {ranks} x "
            f"{tokens} tokens, but {free_bytes / GIB:.1f} GiB are free",
            hint=f"--max-num-batched-tokens {fewer} needs {workspace.bytes_for(fewer) / GIB:.1f} GiB",
        )


def suggest_lower_redundancy(
    size: ModelSize, ranks: int, survive_losses: int, tp_size: int, usable_bytes: float
) -> str:
    """Suggest the largest `--survive-losses` that fits."""
    for losses in range(min(survive_losses, ranks) - 1, -1, -1):
        slots = evenly_shared(slots_per_rank(size.experts, ranks, losses), tp_size)
        if (needed := size.bytes_with(slots) / tp_size) <= usable_bytes:
            return f"--survive-losses {losses} needs {needed / GIB:.0f} GiB"
    return "use more or larger GPUs: see `elastic-daemon plan`"


def _find_config_dir(model: Any) -> Path:
    """Return the directory of the model's config.json, which may be in the Hub cache."""
    if (directory := Path(model.model)).is_dir():
        return directory
    from huggingface_hub import try_to_load_from_cache

    path = try_to_load_from_cache(model.model, "config.json", revision=model.revision)
    return Path(path).parent if isinstance(path, str) else directory
