"""Compares an adapter with the checkpoint that has it merged in: `python -m ... DIR FAMILY:1...`.

Prints one JSON line per argument, with a rank's output for the adapter (`adapted`) and the merged model (`merged`).
"""

import json
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from vllm.model_executor.models.qwen3_moe import Qwen3MoeAttention, Qwen3MoeSparseMoeBlock

from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.patches.overrides import override_attrs
from elastic_daemon.rank.distributed.store_client import connect_store
from tests.contract.models.families import FAMILIES, write
from tests.contract.models.family_ranks import Fork
from tests.contract.rank.tensor_parallel.tp_ranks import Outputs, Shard, generate, print_results, prompts, store_process
from tests.support.lora_adapters import merge_adapter, write_adapter_for_layers

VARIANTS = {"gemma4": {"attention_k_eq_v": True}}
"""Settings of published checkpoints that are harder to adapt than those of the tiny model."""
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
QWEN_COMPATIBLE = {"k2_half": K2_HORIZON | {"rope_head_dim": 16}, "k2_whole": K2_HORIZON | {"rope_head_dim": 32}}
"""Models that transformers lacks but that can load Qwen3 MoE's weights. With partial rotary embeddings, vLLM permutes
the rows of K2-Horizon."""
NAME = "adapter"


def scale_router(block: Any) -> None:
    """Scale the router's weight on load, like Muse Spark, which needs a GPU."""

    def load(param: torch.Tensor, loaded_weight: torch.Tensor) -> None:
        param.data.copy_(4 * loaded_weight)

    block.gate.weight.weight_loader = load


def bypass_layer(attention: Any, *, applies_adapters: bool = False) -> None:
    """Use a base weight directly, like Hunyuan V4 on some GPUs, or also apply its adapters, like Inkling 2."""

    def forward(positions: torch.Tensor, hidden_states: torch.Tensor) -> torch.Tensor:
        layer = attention.qkv_proj
        output = torch.nn.functional.linear(hidden_states, layer.weight)
        if applies_adapters and hasattr(layer, "base_layer"):
            output = layer._apply_lora_to_output(hidden_states, output)
        with override_attrs(layer, forward=lambda _: (output, None)):
            return type(attention).forward(attention, positions, hidden_states)

    attention.forward = forward
    attention.qkv_proj.quant_method.process_weights_after_loading = lambda _: None  # or the CPU path drops the weight


QUIRKS = {
    "scaled": (Qwen3MoeSparseMoeBlock, scale_router),
    "bypassed": (Qwen3MoeAttention, bypass_layer),
    "added": (Qwen3MoeAttention, partial(bypass_layer, applies_adapters=True)),
}
"""Qwen3 MoE with other models' behavior: a module class, and a change to apply to each instance."""


def patch_init(module_class: Any, change: Any) -> None:
    build = module_class.__init__

    def build_and_change(self: Any, *args: Any, **kwargs: Any) -> None:
        build(self, *args, **kwargs)
        change(self)

    module_class.__init__ = build_and_change


def write_all(model: str) -> None:
    """Write the checkpoint, an adapter for all non-expert matrices in its layers, and the merged checkpoint."""
    path = Path(model)
    family = FAMILIES[path.name]
    FAMILIES[path.name] = replace(family, own=family.own | VARIANTS.get(path.name, {}))
    config = write(path.name, path) / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | QWEN_COMPATIBLE.get(path.name, {})))
    sizes = {
        name.removesuffix(".weight"): weight.shape[::-1]
        for name, weight in load_file(path / "model.safetensors").items()
        if weight.dim() == 2 and ".layers." in name and ".experts." not in name
    }
    merge_adapter(
        write_adapter_for_layers(path.with_name(NAME), sizes, lora_alpha=1), path.parent / "merged" / path.name, path
    )


def run_model(model: str, scratch: Path, rendezvous: Any, adapted: bool) -> Outputs:
    flags = ("--enable-lora", "--lora-modules", f"{NAME}={scratch / NAME}") if adapted else ()
    if quirk := QUIRKS.get(Path(model).name):
        patch_init(*quirk)
    process = Shard(model, scratch, connect_store(rendezvous), 0, 0, 1, flags)
    if adapted:
        process.worker.verify_step()
    process.join(1 + adapted, (0,))
    return generate(process.core, prompts(1), 4, [NAME if adapted else None])


def run_family(family: str, _: int, scratch: Path) -> dict[str, Any]:
    if family in QWEN_COMPATIBLE | QUIRKS:
        FAMILIES[family] = FAMILIES["qwen3_moe"]
    Fork(write_all, str(scratch / family), scratch / "checkpoint.log").answer()
    FenceWord(scratch / "fence", writer=True)
    with store_process() as rendezvous:
        forks = {
            name: Fork(
                partial(run_model, scratch=scratch, rendezvous=rendezvous, adapted=name == "adapted"),
                str(directory / family),
                scratch / f"{name}.log",
            )
            for name, directory in (("adapted", scratch), ("merged", scratch / "merged"))
        }
        return {name: fork.answer() for name, fork in forks.items()}


main = partial(print_results, run_family)

if __name__ == "__main__":
    main(*sys.argv[1:])
