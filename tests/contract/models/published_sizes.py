"""The GPU memory that each published command needs, computed as `elastic-daemon plan` does."""

import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from elastic_daemon.checkpoint.size.estimate import ModelSize, read_model_size
from elastic_daemon.cli.plan.redundancy import GIB, MEMORY_UTILIZATION
from elastic_daemon.controller.placement import survivable_losses
from elastic_daemon.vllm_compat.config.accept_or_refuse import resolve_expert_slots
from elastic_daemon.vllm_compat.config.build import parse_vllm_flags
from tests.contract.models.published_commands import Published
from tests.contract.models.published_models import MODELS

WEIGHTS_SHARE: Final = MEMORY_UTILIZATION - 0.05
"""The share of GPU memory for weights. The rest is for the KV cache and activations."""

GPUS: Final = {"H100": 81559 << 20, "H200": 143771 << 20, "B200": 183359 << 20}
"""Bytes, as `nvidia-smi` shows them."""


@dataclass(frozen=True)
class Sized:
    """`losses` is the number of survivable losses, and `weight_bytes` is per GPU."""

    ranks: int
    shards: int
    slots: int
    losses: int
    weight_bytes: float

    @property
    def smallest_gpu(self) -> str | None:
        """The smallest GPU that leaves memory for a KV cache."""
        return next((name for name, size in GPUS.items() if self.weight_bytes <= size * WEIGHTS_SHARE), None)


def size_of(published: Published, losses: int | None = None) -> Sized:
    """Size a command. `losses` overrides `--survive-losses`."""
    settings = published.settings()
    args = parse_vllm_flags(settings.vllm_flags)
    model, ranks, shards = model_size(published.model_id), settings.data_parallel_size, args.tensor_parallel_size
    wanted = settings.losses_to_survive if losses is None else losses
    redundant = args.eplb_config.num_redundant_experts if losses is None else 0
    slots = -(-resolve_expert_slots(model.experts, ranks, wanted, redundant) // shards) * shards
    weights = model.bytes_with(slots) / shards
    return Sized(ranks, shards, slots, survivable_losses(model.experts, ranks, slots), weights)


def model_size(model_id: str) -> ModelSize:
    with tempfile.TemporaryDirectory() as directory:
        return read_model_size(MODELS[model_id].write(Path(directory)))


def in_words(published: Published) -> str:
    """Return the table cells for weights per GPU, survivable losses and the smallest GPU."""
    if not published.outcome().startswith("passes"):
        return "| |"
    sized = size_of(published)
    fits = sized.smallest_gpu
    if fits is None:
        fits = f"{size_of(published, 0).smallest_gpu or 'none'}, with `--survive-losses 0`"
    losses = sized.losses if sized.ranks > 1 else "one rank"
    return f"{sized.weight_bytes / GIB:.0f} GiB | {losses} | {fits}"
