"""Adapters of all dense layers in ranks of some processes, and in one process: `python -m ... DIR FAMILY:PROCESSES...`.

Prints a line of JSON for each that was `asked` for: which layers the adapters change (`dense`) and which they may not
(`split`), what one process says to the prompts of each rank with adapters (`one`) and without (`plain`), and what each
process of two ranks says to those of its own (`together`). Or the `error` of the first process that had one.
`refused`: what a start with an adapter of the `split` layers ends with, if there are any.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file

from elastic_daemon.process.fence_word import FenceWord
from elastic_daemon.rank.distributed.store_client import connect_store
from elastic_daemon.rank.experts import initial_load
from elastic_daemon.rank.lora import manager
from elastic_daemon.rank.lora.target_layers import LayerShape, LoRATargets
from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.contract.models.family_ranks import Fork, checkpoint
from tests.contract.rank.tensor_parallel.tp_ranks import (
    BUNDLED,
    RANKS,
    Process,
    Said,
    generate,
    prompts,
    store_apart,
    tell,
)
from tests.support.lora_adapters import PREFIX

ADAPTERS = ("first", "second")
TURNS = (*ADAPTERS, None)
"""Prompts of a step have different ones, and the last one has none."""
REFUSED = "split"
RANK = 4
ENABLE = ("--enable-lora", "--max-loras", str(len(ADAPTERS)))


def adapted(model: str, names: Sequence[str] = ADAPTERS) -> tuple[str, ...]:
    return (*ENABLE, "--lora-modules", *(f"{name}={model}-{name}" for name in names))


def write(directory: Path, layers: Mapping[str, LayerShape | None], random: torch.Generator) -> None:
    tensors = {}
    for name, size in layers.items():
        assert size is not None, name
        stem = f"{PREFIX}{name}"
        first = torch.randn(RANK, size.in_features, generator=random) / size.in_features**0.5
        second = torch.randn(size.out_features, RANK, generator=random) * 0.1
        # Processes that have half of the inputs each add zeros to a number, as in `families.add_exactly`.
        first[::2, size.in_features // 2 :] = first[1::2, : size.in_features // 2] = 0
        second[::2, ::2] = second[1::2, 1::2] = 0
        tensors |= {f"{stem}.lora_A.weight": first, f"{stem}.lora_B.weight": second}
    directory.mkdir()
    save_file(tensors, directory / "adapter_model.safetensors")
    config = {"peft_type": "LORA", "r": RANK, "lora_alpha": RANK, "target_modules": "all-linear", "bias": "none"}
    (directory / "adapter_config.json").write_text(json.dumps(config))


def write_adapters(model: str, scratch: Path, place: Any, shards: int) -> dict[str, list[str]]:
    """For all layers that a rank of `shards` processes lets adapters change."""
    seen: list[LoRATargets] = []
    require_fit = initial_load.validate_adapters

    def look(config: Any, loaded: torch.nn.Module) -> None:
        seen.append(manager._find_lora_targets(config, loaded))
        require_fit(config, loaded)

    initial_load.validate_adapters = look
    Process(model, scratch, connect_store(place), 0, 0, shards, ENABLE)
    (layers,) = seen
    random = torch.Generator().manual_seed(3)
    for adapter in ADAPTERS:
        write(Path(f"{model}-{adapter}"), layers.dense, random)
    if layers.custom_sharded:
        write(Path(f"{model}-{REFUSED}"), dict.fromkeys(layers.custom_sharded, LayerShape(8, 8)), random)
    return {"dense": sorted(layers.dense), "split": sorted(layers.custom_sharded)}


def serve(model: str, scratch: Path, place: Any, rank: int, shard: int, shards: int) -> list[Said]:
    process = Process(model, scratch, connect_store(place), rank, shard, shards, adapted(model))
    process.await_others(RANKS * shards)
    process.join(2, tuple(range(RANKS)))
    return [generate(process.core, prompts(rank), adapters=TURNS)]


def start_refused(model: str, scratch: Path, place: Any, shards: int) -> None:
    Process(model, scratch, connect_store(place), 0, 0, shards, adapted(model, [REFUSED]))


def serve_alone(model: str, scratch: Path, place: Any) -> dict[str, list[Said]]:
    process = Process(model, scratch, connect_store(place), 0, 0, 1, adapted(model))
    process.join(1, (0,))
    return {
        name: [generate(process.core, prompts(rank), adapters=turns) for rank in range(RANKS)]
        for name, turns in (("one", TURNS), ("plain", (None,)))
    }


def answers(family: str, shards: int, scratch: Path) -> dict[str, Any]:
    model = str(scratch / family)
    if family == BUNDLED:
        os.symlink(BUNDLED_MODEL, model)
    else:
        Fork(checkpoint, model, scratch / "checkpoint.log").answer()
    FenceWord(scratch / "fence", writer=True)
    with store_apart() as place:
        return _answers_of_ranks(model, shards, {"scratch": scratch, "place": place})


def _answers_of_ranks(model: str, shards: int, start: dict[str, Any]) -> dict[str, Any]:
    scratch = start["scratch"]
    found = Fork(partial(write_adapters, shards=shards, **start), model, scratch / "layers.log").answer()
    if found.get("split"):
        refused = Fork(partial(start_refused, shards=shards, **start), model, scratch / "refused.log").answer()
        found["refused"] = refused["error"]
    if "error" not in found:
        found |= Fork(partial(serve_alone, **start), model, scratch / "one.log").answer()
    if "error" not in found:
        forks = [
            Fork(partial(serve, rank=rank, shard=shard, shards=shards, **start), model, scratch / f"{rank}-{shard}.log")
            for rank in range(RANKS)
            for shard in range(shards)
        ]
        found["together"] = [fork.answer() for fork in forks]
    return found


main = partial(tell, answers)

if __name__ == "__main__":
    main(*sys.argv[1:])
