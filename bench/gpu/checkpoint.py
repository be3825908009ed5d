"""A checkpoint with random weights in the shape of Qwen3-30B-A3B, for speed and not for text.

Needs torch and safetensors, and nothing else of this project: it can be made while the rest is being installed. Expert
weights of a layer take 1.2 GB in bfloat16, a layer a file.
"""

from __future__ import annotations

import argparse
import json
import math
import shutil
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

BUNDLED_MODEL = Path(__file__).parents[2] / "elastic_daemon" / "models" / "tiny_moe"
"""Whose tokenizer it gets, with a word for each further token."""

WRITER_THREADS = 4


@dataclass(frozen=True)
class ModelShape:
    """Sizes of a Qwen3 model with experts. `expert`: width of one."""

    layers: int = 48
    hidden: int = 2048
    experts: int = 128
    chosen: int = 8
    expert: int = 768
    heads: int = 32
    kv_heads: int = 4
    head: int = 128
    vocabulary: int = 151936

    def hf_config(self, dtype: str) -> dict[str, Any]:
        return {
            "dtype": dtype,
            "hidden_size": self.hidden,
            "num_hidden_layers": self.layers,
            "num_experts": self.experts,
            "num_experts_per_tok": self.chosen,
            "moe_intermediate_size": self.expert,
            "intermediate_size": 3 * self.hidden,
            "num_attention_heads": self.heads,
            "num_key_value_heads": self.kv_heads,
            "head_dim": self.head,
            "vocab_size": self.vocabulary,
            "max_position_embeddings": 32768,
        }


def generate_weight_files(shape: ModelShape, dtype: str, seed: int) -> Iterator[tuple[str, dict[str, Any]]]:
    """Name and tensors of each file, one after the other: the next one is made when it is asked for."""
    import torch

    device = "cuda" if torch.cuda.is_available() else "cpu"
    generator = torch.Generator(device).manual_seed(seed)

    def drawn(*size: int, scale: float | None = None) -> torch.Tensor:
        numbers = torch.randn(*size, generator=generator, device=device)
        return (numbers * (scale or 1 / math.sqrt(size[-1]))).to(getattr(torch, dtype)).cpu()

    def ones(size: int) -> torch.Tensor:
        return torch.ones(size, dtype=getattr(torch, dtype))

    yield (
        "outer.safetensors",
        {
            "model.embed_tokens.weight": drawn(shape.vocabulary, shape.hidden, scale=1.0),
            "lm_head.weight": drawn(shape.vocabulary, shape.hidden, scale=4 / math.sqrt(shape.hidden)),
            "model.norm.weight": ones(shape.hidden),
        },
    )
    for number in range(shape.layers):
        tensors = {
            "input_layernorm": ones(shape.hidden),
            "post_attention_layernorm": ones(shape.hidden),
            "self_attn.q_proj": drawn(shape.heads * shape.head, shape.hidden),
            "self_attn.k_proj": drawn(shape.kv_heads * shape.head, shape.hidden),
            "self_attn.v_proj": drawn(shape.kv_heads * shape.head, shape.hidden),
            "self_attn.o_proj": drawn(shape.hidden, shape.heads * shape.head),
            "self_attn.q_norm": ones(shape.head),
            "self_attn.k_norm": ones(shape.head),
            "mlp.gate": drawn(shape.experts, shape.hidden),
        }
        inwards = drawn(shape.experts, 2, shape.expert, shape.hidden)
        outwards = drawn(shape.experts, shape.hidden, shape.expert)
        for expert in range(shape.experts):
            name = f"mlp.experts.{expert}"
            tensors[f"{name}.gate_proj"] = inwards[expert, 0].clone()
            tensors[f"{name}.up_proj"] = inwards[expert, 1].clone()
            tensors[f"{name}.down_proj"] = outwards[expert].clone()
        layer = {f"model.layers.{number}.{name}.weight": tensor for name, tensor in tensors.items()}
        yield f"layer-{number:03d}.safetensors", layer


def extend_tokenizer(base: Mapping[str, Any], vocab_size: int) -> dict[str, Any]:
    """The same, with a word of its own for each token that it has none for."""
    words = dict(base["model"]["vocab"])
    known = set(words.values())
    words |= {f" t{number}": number for number in range(vocab_size) if number not in known}
    return {**base, "model": {**base["model"], "vocab": words}}


def write_checkpoint(target: Path, shape: ModelShape, dtype: str = "bfloat16", seed: int = 5) -> int:
    """Write the checkpoint. Returns its bytes. Raises OSError."""
    from safetensors.torch import save_file

    target.mkdir(parents=True, exist_ok=True)
    where: dict[str, str] = {}
    total = 0
    with ThreadPoolExecutor(WRITER_THREADS) as writers:
        writing = []
        for name, tensors in generate_weight_files(shape, dtype, seed):
            where |= dict.fromkeys(tensors, name)
            total += sum(tensor.nbytes for tensor in tensors.values())
            writing.append(writers.submit(save_file, tensors, target / name, {"format": "pt"}))
            if len(writing) > WRITER_THREADS:  # or all layers would be in memory
                writing.pop(0).result()
        for one in writing:
            one.result()
    for file in BUNDLED_MODEL.iterdir():
        if file.name not in ("config.json", "model.safetensors", "README.md", "tokenizer.json"):
            shutil.copyfile(file, target / file.name)
    words = extend_tokenizer(json.loads((BUNDLED_MODEL / "tokenizer.json").read_text()), shape.vocabulary)
    (target / "tokenizer.json").write_text(json.dumps(words))
    config = json.loads((BUNDLED_MODEL / "config.json").read_text()) | shape.hf_config(dtype)
    (target / "config.json").write_text(json.dumps(config, indent=2) + "\n")
    index = {"metadata": {"total_size": total}, "weight_map": where}
    (target / "model.safetensors.index.json").write_text(json.dumps(index))
    return total


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench.gpu.checkpoint", description=__doc__)
    parser.add_argument("target", type=Path, metavar="DIR", help="where to")
    for name, default in vars(ModelShape()).items():
        parser.add_argument(f"--{name.replace('_', '-')}", type=int, default=default, metavar="N", help="(%(default)s)")
    parser.add_argument("--dtype", default="bfloat16", help="default: %(default)s")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    chosen = vars(make_parser().parse_args(arguments))
    began, target, dtype = time.monotonic(), chosen.pop("target"), chosen.pop("dtype")
    try:
        size = write_checkpoint(target, ModelShape(**chosen), dtype)
    except OSError as error:
        make_parser().error(str(error))
    print(f"{target}: {size / 1e9:.1f} GB in {time.monotonic() - began:.0f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
