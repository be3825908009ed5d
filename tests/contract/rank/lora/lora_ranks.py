"""Serves adapters for all dense layers, with and without tensor parallelism: `python -m ... DIR FAMILY:TP_SIZE...`.

Prints one JSON line per argument, with the adaptable (`dense`) and custom-sharded (`split`) layers; a single process's
output for each rank's prompts with adapters (`one`) and without (`plain`); each shard's output in a group of two ranks
(`together`); and the startup error for an adapter of the `split` layers (`refused`). A failure is reported as `error`.
"""

import json
import os
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file

from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.rank.distributed.store_client import connect_store
from elastic_daemon.rank.experts import initial_load
from elastic_daemon.rank.lora import manager
from elastic_daemon.rank.lora.target_layers import LayerShape, LoRATargets
from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.contract.models.family_ranks import Fork, checkpoint
from tests.contract.rank.tensor_parallel.tp_ranks import (
    BUNDLED,
    RANKS,
    Outputs,
    Shard,
    generate,
    print_results,
    prompts,
    store_process,
)
from tests.support.lora_adapters import PREFIX

ADAPTERS = ("first", "second")
PROMPT_ADAPTERS = (*ADAPTERS, None)
"""The prompts of a step use different adapters, and the last uses none."""
REJECTED_ADAPTER = "split"
LORA_RANK = 4
LORA_FLAGS = ("--enable-lora", "--max-loras", str(len(ADAPTERS)))


def adapter_flags(model: str, names: Sequence[str] = ADAPTERS) -> tuple[str, ...]:
    return (*LORA_FLAGS, "--lora-modules", *(f"{name}={model}-{name}" for name in names))


def write_adapter(directory: Path, layers: Mapping[str, LayerShape | None], generator: torch.Generator) -> None:
    tensors = {}
    for name, shape in layers.items():
        assert shape is not None, name
        stem = f"{PREFIX}{name}"
        lora_a = torch.randn(LORA_RANK, shape.in_features, generator=generator) / shape.in_features**0.5
        lora_b = torch.randn(shape.out_features, LORA_RANK, generator=generator) * 0.1
        # Each half of the inputs feeds separate outputs, so that TP sums are exact, as in `families.add_exactly`.
        lora_a[::2, shape.in_features // 2 :] = lora_a[1::2, : shape.in_features // 2] = 0
        lora_b[::2, ::2] = lora_b[1::2, 1::2] = 0
        tensors |= {f"{stem}.lora_A.weight": lora_a, f"{stem}.lora_B.weight": lora_b}
    directory.mkdir()
    save_file(tensors, directory / "adapter_model.safetensors")
    config = {
        "peft_type": "LORA",
        "r": LORA_RANK,
        "lora_alpha": LORA_RANK,
        "target_modules": "all-linear",
        "bias": "none",
    }
    (directory / "adapter_config.json").write_text(json.dumps(config))


def write_adapters(model: str, scratch: Path, rendezvous: Any, shards: int) -> dict[str, list[str]]:
    """Write adapters for all layers that are adaptable with this many shards."""
    seen: list[LoRATargets] = []
    validate = initial_load.validate_adapters

    def record_and_validate(config: Any, loaded: torch.nn.Module) -> None:
        seen.append(manager._find_lora_targets(config, loaded))
        validate(config, loaded)

    initial_load.validate_adapters = record_and_validate
    Shard(model, scratch, connect_store(rendezvous), 0, 0, shards, LORA_FLAGS)
    (layers,) = seen
    generator = torch.Generator().manual_seed(3)
    for adapter in ADAPTERS:
        write_adapter(Path(f"{model}-{adapter}"), layers.dense, generator)
    if layers.custom_sharded:
        write_adapter(
            Path(f"{model}-{REJECTED_ADAPTER}"), dict.fromkeys(layers.custom_sharded, LayerShape(8, 8)), generator
        )
    return {"dense": sorted(layers.dense), "split": sorted(layers.custom_sharded)}


def serve(model: str, scratch: Path, rendezvous: Any, rank: int, shard: int, shards: int) -> list[Outputs]:
    process = Shard(model, scratch, connect_store(rendezvous), rank, shard, shards, adapter_flags(model))
    checks = process.start_checks()
    process.await_others(RANKS * shards)
    process.join(2, tuple(range(RANKS)))
    outputs = generate(process.core, prompts(rank), adapters=PROMPT_ADAPTERS)
    checks.assert_clean()
    if rank == shard == 0:
        checks.assert_finds_flipped_bits()
    return [outputs]


def start_refused(model: str, scratch: Path, rendezvous: Any, shards: int) -> None:
    Shard(model, scratch, connect_store(rendezvous), 0, 0, shards, adapter_flags(model, [REJECTED_ADAPTER]))


def serve_alone(model: str, scratch: Path, rendezvous: Any) -> dict[str, list[Outputs]]:
    process = Shard(model, scratch, connect_store(rendezvous), 0, 0, 1, adapter_flags(model))
    process.join(1, (0,))
    return {
        name: [generate(process.core, prompts(rank), adapters=adapters) for rank in range(RANKS)]
        for name, adapters in (("one", PROMPT_ADAPTERS), ("plain", (None,)))
    }


def run_family(family: str, shards: int, scratch: Path) -> dict[str, Any]:
    model = str(scratch / family)
    if family == BUNDLED:
        os.symlink(BUNDLED_MODEL, model)
    else:
        Fork(checkpoint, model, scratch / "checkpoint.log").answer()
    FenceWord(scratch / "fence", writer=True)
    with store_process() as rendezvous:
        return _run_ranks(model, shards, {"scratch": scratch, "rendezvous": rendezvous})


def _run_ranks(model: str, shards: int, kwargs: dict[str, Any]) -> dict[str, Any]:
    scratch = kwargs["scratch"]
    report = Fork(partial(write_adapters, shards=shards, **kwargs), model, scratch / "layers.log").answer()
    if report.get("split"):
        refused = Fork(partial(start_refused, shards=shards, **kwargs), model, scratch / "refused.log").answer()
        report["refused"] = refused["error"]
    if "error" not in report:
        report |= Fork(partial(serve_alone, **kwargs), model, scratch / "one.log").answer()
    if "error" not in report:
        forks = [
            Fork(
                partial(serve, rank=rank, shard=shard, shards=shards, **kwargs), model, scratch / f"{rank}-{shard}.log"
            )
            for rank in range(RANKS)
            for shard in range(shards)
        ]
        report["together"] = [fork.answer() for fork in forks]
    return report


main = partial(print_results, run_family)

if __name__ == "__main__":
    main(*sys.argv[1:])
