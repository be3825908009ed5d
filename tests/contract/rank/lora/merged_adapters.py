"""An adapter of a checkpoint, and that checkpoint with the adapter added to it: `python -m ... DIR FAMILY:1...`.

Prints a line of JSON for each that was `asked` for: what a rank says with the adapter (`adapted`), and what one says
that has the sum of both as its model (`merged`).
"""

from __future__ import annotations

import json
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from vllm.model_executor.models.qwen3_moe import Qwen3MoeAttention, Qwen3MoeSparseMoeBlock

from elastic_daemon.process.fence_word import FenceWord
from elastic_daemon.rank.distributed.store_client import connect_store
from elastic_daemon.vllm_compat.overrides import override_attrs
from tests.contract.models.families import FAMILIES, write
from tests.contract.models.family_ranks import Fork
from tests.contract.rank.tensor_parallel.tp_ranks import Process, Said, generate, prompts, store_apart, tell
from tests.support.lora_adapters import merge_adapter, write_adapter_for_layers

VARIANTS = {"gemma4": {"attention_k_eq_v": True}}
"""Where published checkpoints are harder to adapt than the tiny one."""
K2_HORIZON = {
    "architectures": ["K2HorizonForCausalLM"],
    "num_experts": 8,
    "num_shared_experts": 0,
    "mova_num_experts": 0,
    "moe_gate_bias": False,
    "router_score_func": "softmax",
    "router_scaling_factor": 1.0,
    "layernorm_num_groups": 1,
    "query_key_norm": False,
    "attention_gate_func": None,
}
AS_QWEN = {"k2_half": K2_HORIZON | {"rope_head_dim": 16}, "k2_whole": K2_HORIZON | {"rope_head_dim": 32}}
"""Models that transformers lacks, and that can load the weights of Qwen3 MoE. Where only a part of a head is turned by
position, vLLM reorders the rows of K2-Horizon."""
NAME = "adapter"


def scale_router(block: Any) -> None:
    """As Muse Spark does, which needs a GPU."""

    def load(param: torch.Tensor, loaded_weight: torch.Tensor) -> None:
        param.data.copy_(4 * loaded_weight)

    block.gate.weight.weight_loader = load


def pass_over(attention: Any, *, adds: bool = False) -> None:
    """As Hunyuan V4 does with kernels for some GPUs. `adds`: as Inkling 2 does."""

    def forward(positions: torch.Tensor, hidden_states: torch.Tensor) -> torch.Tensor:
        layer = attention.qkv_proj
        output = torch.nn.functional.linear(hidden_states, layer.weight)
        if adds and hasattr(layer, "base_layer"):
            output = layer._apply_lora_to_output(hidden_states, output)
        with override_attrs(layer, forward=lambda _: (output, None)):
            return type(attention).forward(attention, positions, hidden_states)

    attention.forward = forward
    attention.qkv_proj.quant_method.process_weights_after_loading = lambda _: None  # or a CPU drops the weight


HABITS = {
    "scaled": (Qwen3MoeSparseMoeBlock, scale_router),
    "passed_over": (Qwen3MoeAttention, pass_over),
    "added": (Qwen3MoeAttention, partial(pass_over, adds=True)),
}
"""Qwen3 MoE with those of other models: a part of it, and what is done to each when it is built."""


def take_habit(kind: Any, change: Any) -> None:
    build = kind.__init__

    def build_and_change(self: Any, *arguments: Any, **options: Any) -> None:
        build(self, *arguments, **options)
        change(self)

    kind.__init__ = build_and_change


def write_all(model: str) -> None:
    """The adapter changes all matrices in the layers of the checkpoint, but those of experts."""
    path = Path(model)
    family = FAMILIES[path.name]
    FAMILIES[path.name] = replace(family, own=family.own | VARIANTS.get(path.name, {}))
    config = write(path.name, path) / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | AS_QWEN.get(path.name, {})))
    sizes = {
        name.removesuffix(".weight"): weight.shape[::-1]
        for name, weight in load_file(path / "model.safetensors").items()
        if weight.dim() == 2 and ".layers." in name and ".experts." not in name
    }
    merge_adapter(
        write_adapter_for_layers(path.with_name(NAME), sizes, lora_alpha=1), path.parent / "merged" / path.name, path
    )


def said(model: str, scratch: Path, place: Any, adapted: bool) -> Said:
    flags = ("--enable-lora", "--lora-modules", f"{NAME}={scratch / NAME}") if adapted else ()
    if habit := HABITS.get(Path(model).name):
        take_habit(*habit)
    process = Process(model, scratch, connect_store(place), 0, 0, 1, flags)
    if adapted:
        process.worker.verify_step()
    process.join(1 + adapted, (0,))
    return generate(process.core, prompts(1), 4, [NAME if adapted else None])


def answers(family: str, _: int, scratch: Path) -> dict[str, Any]:
    if family in AS_QWEN | HABITS:
        FAMILIES[family] = FAMILIES["qwen3_moe"]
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
