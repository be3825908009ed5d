"""An adapter of a checkpoint, and that checkpoint with the adapter added to it: `python -m ... DIR FAMILY:1...`.

Prints a line of JSON for each that was `asked` for: what a rank says with the adapter (`adapted`), and what one says
that has the sum of both as its model (`merged`).
"""

from __future__ import annotations

import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from safetensors.torch import load_file

from elastic_daemon.host.fence_word import FenceWord
from elastic_daemon.rank.groups.store_client import connect_store
from tests.adapters import merge, write_adapter_of
from tests.contract.families import FAMILIES, write
from tests.contract.family_ranks import Fork
from tests.contract.sharded_ranks import Process, Said, generate, prompts, store_apart, tell

VARIANTS = {"gemma4": {"attention_k_eq_v": True}}
"""Where published checkpoints are harder to adapt than the tiny one."""
NAME = "adapter"


def write_all(model: str) -> None:
    """The adapter changes all matrices in the layers of the checkpoint, but those of experts."""
    path = Path(model)
    family = FAMILIES[path.name]
    FAMILIES[path.name] = replace(family, own=family.own | VARIANTS.get(path.name, {}))
    sizes = {
        name.removesuffix(".weight"): weight.shape[::-1]
        for name, weight in load_file(write(path.name, path) / "model.safetensors").items()
        if weight.dim() == 2 and ".layers." in name and ".experts." not in name
    }
    merge(write_adapter_of(path.with_name(NAME), sizes, lora_alpha=1), path.parent / "merged" / path.name, path)


def said(model: str, scratch: Path, place: Any, adapted: bool) -> Said:
    flags = ("--enable-lora", "--lora-modules", f"{NAME}={scratch / NAME}") if adapted else ()
    process = Process(model, scratch, connect_store(place), 0, 0, 1, flags)
    process.join(1 + adapted, (0,))
    return generate(process.core, prompts(1), 4, [NAME if adapted else None])


def answers(family: str, _: int, scratch: Path) -> dict[str, Any]:
    Fork(write_all, str(scratch / family), scratch / "checkpoint.log").answer()
    FenceWord(scratch / "fence", writer=True)
    with store_apart() as place:
        forks = {
            name: Fork(
                partial(said, scratch=scratch, place=place, adapted=name == "adapted"),
                str(directory / family),
                scratch / f"{name}.log",
            )
            for name, directory in (("adapted", scratch), ("merged", scratch / "merged"))
        }
        return {name: fork.answer() for name, fork in forks.items()}


main = partial(tell, answers)

if __name__ == "__main__":
    main(*sys.argv[1:])
