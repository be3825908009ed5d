"""Whether the weights and the steps of a rank fit its GPUs, said before minutes are spent on loading."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import structlog

from elastic_daemon.model_size import ModelSize, read_model_size
from elastic_daemon.model_size.estimate import load_text_config
from elastic_daemon.model_size.moe_workspace import MAX_WORKSPACE_FRACTION, MoeWorkspace
from elastic_daemon.placement import evenly_shared, slots_per_rank

if TYPE_CHECKING:
    from vllm.config import VllmConfig

log = structlog.get_logger(__name__)

GIB = 1 << 30


def warn_if_memory_short(
    config: VllmConfig, ranks: int, survive_losses: int, slots: int, get_usable_bytes: Callable[[], float]
) -> None:
    """`get_usable_bytes`: says how many bytes a rank may use of each of its GPUs, one of which may not answer. Says
    nothing of a model whose size is not known."""
    shards = config.parallel_config.tensor_parallel_size
    model = config.model_config
    if model.hf_config_path not in (None, model.model) or callable(model.hf_overrides):
        return
    try:
        directory = _find_config_dir(model)
        size = read_model_size(directory, overrides=model.hf_overrides)
        scratch, room = (
            MoeWorkspace.from_config(load_text_config(directory, model.hf_overrides), ranks),
            get_usable_bytes(),
        )
    except Exception as error:  # of any kind: an estimate keeps no model from being served
        log.debug("size_unknown", reason=str(error))
        return
    if (needed := size.bytes_with(slots) / shards) > room:
        log.warning(
            "weights_too_large",
            reason=f"they take {needed / GIB:.0f} GiB of each GPU, where {room / GIB:.0f} GiB can be used",
            hint=suggest_lower_redundancy(size, ranks, survive_losses, shards, room),
        )
    elif scratch is not None:
        _warn_if_batch_too_large(config, scratch, ranks, room - needed)


def _warn_if_batch_too_large(config: VllmConfig, scratch: MoeWorkspace, ranks: int, free_bytes: float) -> None:
    """`left`: by the weights, and by a KV cache of a given size."""
    tokens = config.scheduler_config.max_num_batched_tokens
    if fewer := scratch.reduce_tokens_to_fit(
        tokens, free_bytes if config.cache_config.kv_cache_memory_bytes else MAX_WORKSPACE_FRACTION * free_bytes
    ):
        log.warning(
            "steps_too_large",
            reason=f"expert kernels take about {scratch.bytes_for(tokens) / GIB:.1f} GiB of each GPU for {ranks} x "
            f"{tokens} tokens, where {free_bytes / GIB:.1f} GiB are left",
            hint=f"--max-num-batched-tokens {fewer} takes {scratch.bytes_for(fewer) / GIB:.1f} GiB",
        )


def suggest_lower_redundancy(
    size: ModelSize, ranks: int, survive_losses: int, tp_size: int, usable_bytes: float
) -> str:
    """With how much less redundancy."""
    for losses in range(min(survive_losses, ranks) - 1, -1, -1):
        slots = evenly_shared(slots_per_rank(size.experts, ranks, losses), tp_size)
        if (needed := size.bytes_with(slots) / tp_size) <= usable_bytes:
            return f"--survive-losses {losses} takes {needed / GIB:.0f} GiB"
    return "it takes more GPUs, or larger ones: see `elastic-daemon plan`"


def _find_config_dir(model: Any) -> Path:
    """Of the configuration that vLLM has read, perhaps in the cache of the hub."""
    if (directory := Path(model.model)).is_dir():
        return directory
    from huggingface_hub import try_to_load_from_cache

    found = try_to_load_from_cache(model.model, "config.json", revision=model.revision)
    return Path(found).parent if isinstance(found, str) else directory
