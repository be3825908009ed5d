"""Warn, before minutes are spent on loading, if a rank's weights or MoE workspace will not fit on its GPUs."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import structlog

from elastic_daemon.checkpoint.size.estimate import ModelSize, load_text_config, read_model_size
from elastic_daemon.checkpoint.size.moe_workspace import MAX_WORKSPACE_FRACTION, MoeWorkspace
from elastic_daemon.controller.placement import evenly_shared, slots_per_rank

if TYPE_CHECKING:
    from vllm.config import VllmConfig

log = structlog.get_logger(__name__)

GIB = 1 << 30


def warn_if_memory_short(
    config: VllmConfig, ranks: int, survive_losses: int, slots: int, get_usable_bytes: Callable[[], float]
) -> None:
    """Log a warning if the estimate exceeds `get_usable_bytes()` per GPU. Stay silent if either value is unknown."""
    tp_size = config.parallel_config.tensor_parallel_size
    model = config.model_config
    if model.hf_config_path not in (None, model.model) or callable(model.hf_overrides):
        return
    try:
        directory = _find_config_dir(model)
        size = read_model_size(directory, overrides=model.hf_overrides)
        workspace = MoeWorkspace.from_config(load_text_config(directory, model.hf_overrides), ranks)
        usable = get_usable_bytes()
    except Exception as error:  # A failed estimate must never keep a model from being served.
        log.debug("size_unknown", reason=str(error))
        return
    if (needed := size.bytes_with(slots) / tp_size) > usable:
        log.warning(
            "weights_too_large",
            reason=f"the weights need {needed / GIB:.0f} GiB per GPU, but {usable / GIB:.0f} GiB are usable",
            hint=suggest_lower_redundancy(size, ranks, survive_losses, tp_size, usable),
        )
    elif workspace is not None:
        _warn_if_batch_too_large(config, workspace, ranks, usable - needed)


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
