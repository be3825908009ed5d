"""LoRA adapters for the bundled model, in the layout that PEFT writes."""

import json
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from elastic_daemon.settings.schema import BUNDLED_MODEL

ATTENTION = ("q_proj", "k_proj", "v_proj", "o_proj")
PREFIX = "base_model.model."


def write_adapter(directory: Path, seed: int, modules: Sequence[str] = ATTENTION, rank: int = 8, **config: Any) -> Path:
    """Write an adapter with random weights, large enough to change most outputs. `config` overrides its settings."""
    model = json.loads((BUNDLED_MODEL / "config.json").read_text())
    hidden, head = model["hidden_size"], model["head_dim"]
    queries, keys = head * model["num_attention_heads"], head * model["num_key_value_heads"]
    layers = {
        "q_proj": ("self_attn.q_proj", hidden, queries),
        "k_proj": ("self_attn.k_proj", hidden, keys),
        "v_proj": ("self_attn.v_proj", hidden, keys),
        "o_proj": ("self_attn.o_proj", queries, hidden),
        "gate": ("mlp.gate", hidden, model["num_experts"]),
        "down_proj": ("mlp.experts.3.down_proj", model["moe_intermediate_size"], hidden),
    }
    outer = {"lm_head": (hidden, model["vocab_size"]), "model.embed_tokens": (model["vocab_size"], hidden)}
    sizes = {
        f"model.layers.{number}.{name}": (inputs, outputs)
        for number in range(model["num_hidden_layers"])
        for name, inputs, outputs in (layers[one] for one in modules if one not in outer)
    }
    sizes |= {name: size for name, size in outer.items() if name in modules}
    return write_adapter_for_layers(directory, sizes, seed, rank, **({"target_modules": list(modules)} | config))


def write_adapter_for_layers(directory, sizes, seed=0, rank=8, **config):
    """Write an adapter for any model. `sizes` maps each adapted layer to its input and output size."""
    import torch
    from safetensors.torch import save_file

    random = torch.Generator().manual_seed(seed)
    tensors = {}
    for name, (inputs, outputs) in sizes.items():
        tensors[f"{PREFIX}{name}.lora_A.weight"] = torch.randn(rank, inputs, generator=random) / inputs**0.5
        tensors[f"{PREFIX}{name}.lora_B.weight"] = torch.randn(outputs, rank, generator=random) / rank**0.5
    directory.mkdir(parents=True)
    save_file(tensors, directory / "adapter_model.safetensors")
    defaults = {"peft_type": "LORA", "r": rank, "lora_alpha": rank, "target_modules": "all-linear", "bias": "none"}
    (directory / "adapter_config.json").write_text(json.dumps(defaults | config))
    return directory


def merge_adapter(adapter: Path, directory: Path, model: Path = BUNDLED_MODEL) -> Path:
    """Write a model with the adapter merged into its weights: the reference for the adapter's output."""
    from safetensors.torch import load_file, save_file

    shutil.copytree(model, directory)
    weights, added = load_file(directory / "model.safetensors"), load_file(adapter / "adapter_model.safetensors")
    config = json.loads((adapter / "adapter_config.json").read_text())
    for name, lora_a in added.items():
        if ".lora_A." in name:
            target = name.removeprefix(PREFIX).replace("lora_A.", "")
            delta = added[name.replace("lora_A", "lora_B")] @ lora_a
            delta = delta.T if "embed_tokens" in target else delta
            weights[target] = weights[target] + config["lora_alpha"] / config["r"] * delta
    save_file(weights, directory / "model.safetensors", metadata={"format": "pt"})
    return directory
