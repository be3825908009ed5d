"""Whether the weights and the steps of a rank fit its GPUs, said before minutes are spent on loading."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import structlog

from elastic_daemon.model_size import ModelSize, read_model_size
from elastic_daemon.model_size.reading import text_config
from elastic_daemon.model_size.scratch import SHARE, Scratch
from elastic_daemon.placement import evenly_shared, slots_per_rank

if TYPE_CHECKING:
    from vllm.config import VllmConfig

log = structlog.get_logger(__name__)

GIB = 1 << 30


def warn_of_memory(
    config: VllmConfig, ranks: int, survive_losses: int, slots: int, find_room: Callable[[], float]
) -> None:
    """`find_room`: says how many bytes a rank may use of each of its GPUs, one of which may not answer. Says nothing of
    a model whose size is not known."""
    shards = config.parallel_config.tensor_parallel_size
    model = config.model_config
    if model.hf_config_path not in (None, model.model) or callable(model.hf_overrides):
        return
    try:
        directory = _directory(model)
        size = read_model_size(directory, overrides=model.hf_overrides)
        scratch, room = Scratch.of(text_config(directory, model.hf_overrides), ranks), find_room()
    except Exception as error:  # of any kind: an estimate keeps no model from being served
        log.debug("size_unknown", reason=str(error))
        return
    if (needed := size.bytes_with(slots) / shards) > room:
        log.warning(
            "weights_too_large",
            reason=f"they take {needed / GIB:.0f} GiB of each GPU, where {room / GIB:.0f} GiB can be used",
            hint=what_fits(size, ranks, survive_losses, shards, room),
        )
    elif scratch is not None:
        _warn_of_steps(config, scratch, ranks, room - needed)


def _warn_of_steps(config: VllmConfig, scratch: Scratch, ranks: int, left: float) -> None:
    """`left`: by the weights, and by a KV cache of a given size."""
    tokens = config.scheduler_config.max_num_batched_tokens
    if fewer := scratch.fewer(tokens, left if config.cache_config.kv_cache_memory_bytes else SHARE * left):
        log.warning(
            "steps_too_large",
            reason=f"expert kernels take about {scratch.bytes_with(tokens) / GIB:.1f} GiB of each GPU for {ranks} x "
            f"{tokens} tokens, where {left / GIB:.1f} GiB are left",
            hint=f"--max-num-batched-tokens {fewer} takes {scratch.bytes_with(fewer) / GIB:.1f} GiB",
        )


def what_fits(size: ModelSize, ranks: int, survive_losses: int, shards: int, room: float) -> str:
    """With how much less redundancy."""
    for losses in range(min(survive_losses, ranks) - 1, -1, -1):
        slots = evenly_shared(slots_per_rank(size.experts, ranks, losses), shards)
        if (needed := size.bytes_with(slots) / shards) <= room:
            return f"--survive-losses {losses} takes {needed / GIB:.0f} GiB"
    return "it takes more GPUs, or larger ones: see `elastic-daemon plan`"


def _directory(model: Any) -> Path:
    """Of the configuration that vLLM has read, perhaps in the cache of the hub."""
    if (directory := Path(model.model)).is_dir():
        return directory
    from huggingface_hub import try_to_load_from_cache

    found = try_to_load_from_cache(model.model, "config.json", revision=model.revision)
    return Path(found).parent if isinstance(found, str) else directory
