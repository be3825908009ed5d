"""Tiny draft models for speculative decoding.

`python -m tests.contract.models.draft_models METHOD DIRECTORY` writes what the method needs and prints its flags.
"""

import json
import shutil
import sys
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file
from transformers import Qwen3Config, Qwen3ForCausalLM

from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.contract.models.families import write

EMBEDDING_RMS = 1.0
"""The RMS of the embeddings, relative to what the layers add. At 1 the next token depends mostly on the last one, which
is all that the MTP layer sees, so many of its drafts are accepted and many are not."""


def add_prediction_layer(directory: Path) -> Path:
    """Add an MTP layer to a checkpoint: a copy of the last layer that sees only the previous token's embedding."""
    config = json.loads((directory / "config.json").read_text())
    (path,) = directory.glob("*.safetensors")
    tensors = load_file(path)
    layers, width = config["num_hidden_layers"], config["hidden_size"]
    last, new = f"model.layers.{layers - 1}.", f"model.layers.{layers}."
    tensors |= {
        new + name.removeprefix(last): tensor.clone() for name, tensor in tensors.items() if name.startswith(last)
    }
    embedded = tensors["model.embed_tokens.weight"]
    embedded *= EMBEDDING_RMS / embedded.pow(2).mean().sqrt()
    tensors[new + "eh_proj.weight"] = torch.cat([torch.eye(width), torch.zeros(width, width)], dim=1)
    tensors[new + "enorm.weight"] = torch.full((width,), EMBEDDING_RMS)
    tensors[new + "hnorm.weight"] = torch.ones(width)
    tensors[new + "shared_head.norm.weight"] = tensors["model.norm.weight"].clone()
    tensors[new + "shared_head.head.weight"] = tensors["lm_head.weight"].clone()
    tensors[new + "embed_tokens.weight"] = embedded.clone()
    save_file(tensors, path, {"format": "pt"})
    (directory / "config.json").write_text(json.dumps(config | {"num_nextn_predict_layers": 1}))
    return directory


def write_eagle_head(directory: Path, target: Path) -> Path:
    """Write a one-layer EAGLE-3 head with random weights for the model in `target`."""
    target_config = json.loads((target / "config.json").read_text())
    width, inner, vocabulary = target_config["hidden_size"], 64, target_config["vocab_size"]
    config = {"architectures": ["LlamaForCausalLMEagle3"], "model_type": "llama", "num_hidden_layers": 1}
    config |= {"hidden_size": width, "intermediate_size": inner, "num_attention_heads": 4, "num_key_value_heads": 4}
    config |= {"vocab_size": vocabulary, "draft_vocab_size": vocabulary, "max_position_embeddings": 2048}
    config |= {"rms_norm_eps": 1e-6, "tie_word_embeddings": False, "torch_dtype": "float32"}
    config |= {"eagle_aux_hidden_state_layer_ids": [1, 2, 3]}
    shapes = {
        "fc": (width, 3 * width),
        "lm_head": (vocabulary, width),
        "norm": (width,),
        "midlayer.hidden_norm": (width,),
        "midlayer.input_layernorm": (width,),
        "midlayer.post_attention_layernorm": (width,),
        "midlayer.self_attn.q_proj": (width, 2 * width),
        "midlayer.self_attn.k_proj": (width, 2 * width),
        "midlayer.self_attn.v_proj": (width, 2 * width),
        "midlayer.self_attn.o_proj": (width, width),
        "midlayer.mlp.gate_proj": (inner, width),
        "midlayer.mlp.up_proj": (inner, width),
        "midlayer.mlp.down_proj": (width, inner),
    }
    random = torch.Generator().manual_seed(7)
    weights = {f"{name}.weight": torch.randn(shape, generator=random) * 0.05 for name, shape in shapes.items()}
    directory.mkdir(parents=True)
    save_file(weights, directory / "model.safetensors", {"format": "pt"})
    (directory / "config.json").write_text(json.dumps(config))
    return directory


def write_wider(directory: Path) -> Path:
    """Write the bundled model with experts that are twice as large but compute the same."""
    shutil.copytree(BUNDLED_MODEL, directory)
    tensors = load_file(path := directory / "model.safetensors")
    for name, tensor in tensors.items():
        if ".experts." in name:  # Zeros come first, so loading only half the bytes gives wrong results.
            tensors[name] = torch.cat([torch.zeros_like(tensor), tensor], dim=int("down_proj" in name))
    save_file(tensors, path, {"format": "pt"})
    config = json.loads((directory / "config.json").read_text())
    config["moe_intermediate_size"] *= 2
    (directory / "config.json").write_text(json.dumps(config))
    return directory


def write_dense(directory: Path) -> Path:
    """Write a deep dense model with random weights and the bundled model's vocabulary."""
    target_config = json.loads((BUNDLED_MODEL / "config.json").read_text())
    sizes = {"hidden_size": 512, "intermediate_size": 1536, "num_hidden_layers": 28, "head_dim": 64}
    sizes |= {"num_attention_heads": 8, "num_key_value_heads": 2}
    sizes |= {name: target_config[name] for name in ("vocab_size", "max_position_embeddings")}
    Qwen3ForCausalLM(Qwen3Config(**sizes)).save_pretrained(directory)
    return directory


def drafting_flags(method: str, directory: Path) -> tuple[str, ...]:
    """Write a draft model and return the flags that draft two tokens with it.

    The target is the bundled model, except for `mtp`. `wider` and `dense` are `draft_model` with larger experts than
    the target's, and with a much larger dense model.
    """
    speculative, model_flags = {"method": method, "num_speculative_tokens": 2}, ()
    if method == "mtp":
        model_flags = ("--model", str(add_prediction_layer(write("glm4_moe", directory))), "--dtype", "float32")
    elif method == "wider":
        speculative |= {"method": "draft_model", "model": str(write_wider(directory))}
    elif method == "dense":
        speculative |= {"method": "draft_model", "model": str(write_dense(directory))}
    elif method == "ngram":
        speculative["prompt_lookup_max"] = 2
    else:
        speculative["model"] = str(write_eagle_head(directory, BUNDLED_MODEL) if method == "eagle3" else BUNDLED_MODEL)
    return (*model_flags, "--speculative-config", json.dumps(speculative))


if __name__ == "__main__":
    print(json.dumps(drafting_flags(sys.argv[1], Path(sys.argv[2]))))
