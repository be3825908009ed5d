"""Write a checkpoint with random weights in the shape of Qwen3-30B-A3B, for speed measurements.

It needs only torch and safetensors, so it can run while the rest of the project is being installed. Each layer is one
file, with 1.2 GB of expert weights in bfloat16.
"""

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
WRITER_THREADS = 4


@dataclass(frozen=True)
class ModelShape:
    """The sizes of a Qwen3 MoE model. Each field is a flag of this command."""

    layers: int = 48
    hidden: int = 2048
    experts: int = 128
    chosen: int = 8  # experts per token
    expert: int = 768  # the intermediate size of an expert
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
    """Lazily yield the name and the tensors of each file."""
    import torch

    device = "cuda" if torch.cuda.is_available() else "cpu"
    generator = torch.Generator(device).manual_seed(seed)

    def randn(*size: int, scale: float | None = None) -> torch.Tensor:
        values = torch.randn(*size, generator=generator, device=device)
        return (values * (scale or 1 / math.sqrt(size[-1]))).to(getattr(torch, dtype)).cpu()

    def ones(size: int) -> torch.Tensor:
        return torch.ones(size, dtype=getattr(torch, dtype))

    tensors = {
        "model.embed_tokens.weight": randn(shape.vocabulary, shape.hidden, scale=1.0),
        "lm_head.weight": randn(shape.vocabulary, shape.hidden, scale=4 / math.sqrt(shape.hidden)),
        "model.norm.weight": ones(shape.hidden),
    }
    yield "outer.safetensors", tensors
    for index in range(shape.layers):
        tensors = {
            "input_layernorm": ones(shape.hidden),
            "post_attention_layernorm": ones(shape.hidden),
            "self_attn.q_proj": randn(shape.heads * shape.head, shape.hidden),
            "self_attn.k_proj": randn(shape.kv_heads * shape.head, shape.hidden),
            "self_attn.v_proj": randn(shape.kv_heads * shape.head, shape.hidden),
            "self_attn.o_proj": randn(shape.hidden, shape.heads * shape.head),
            "self_attn.q_norm": ones(shape.head),
            "self_attn.k_norm": ones(shape.head),
            "mlp.gate": randn(shape.experts, shape.hidden),
        }
        gate_up = randn(shape.experts, 2, shape.expert, shape.hidden)
        down = randn(shape.experts, shape.hidden, shape.expert)
        for expert in range(shape.experts):
            name = f"mlp.experts.{expert}"
            tensors[f"{name}.gate_proj"] = gate_up[expert, 0].clone()
            tensors[f"{name}.up_proj"] = gate_up[expert, 1].clone()
            tensors[f"{name}.down_proj"] = down[expert].clone()
        layer = {f"model.layers.{index}.{name}.weight": tensor for name, tensor in tensors.items()}
        yield f"layer-{index:03d}.safetensors", layer


def extend_tokenizer(base: Mapping[str, Any], vocab_size: int) -> dict[str, Any]:
    """Return the tokenizer definition `base` with a placeholder word for each unused token id."""
    vocab = dict(base["model"]["vocab"])
    used = set(vocab.values())
    vocab |= {f" t{token_id}": token_id for token_id in range(vocab_size) if token_id not in used}
    return {**base, "model": {**base["model"], "vocab": vocab}}


def copy_tokenizer_files(target: Path) -> None:
    """Create `target` with the bundled model's tokenizer and generation config."""
    target.mkdir(parents=True, exist_ok=True)
    for file in BUNDLED_MODEL.iterdir():
        if file.name not in ("config.json", "model.safetensors", "README.md"):
            shutil.copyfile(file, target / file.name)


def write_checkpoint(target: Path, shape: ModelShape, dtype: str = "bfloat16", seed: int = 5) -> int:
    """Write the checkpoint and return the size of its weights in bytes."""
    from safetensors.torch import save_file

    copy_tokenizer_files(target)
    weight_map: dict[str, str] = {}
    total = 0
    with ThreadPoolExecutor(WRITER_THREADS) as writers:
        pending = []
        for name, tensors in generate_weight_files(shape, dtype, seed):
            weight_map |= dict.fromkeys(tensors, name)
            total += sum(tensor.nbytes for tensor in tensors.values())
            pending.append(writers.submit(save_file, tensors, target / name, {"format": "pt"}))
            if len(pending) > WRITER_THREADS:  # limit the number of layers in memory
                pending.pop(0).result()
        for future in pending:
            future.result()
    tokenizer = extend_tokenizer(json.loads((BUNDLED_MODEL / "tokenizer.json").read_text()), shape.vocabulary)
    (target / "tokenizer.json").write_text(json.dumps(tokenizer))
    config = json.loads((BUNDLED_MODEL / "config.json").read_text()) | shape.hf_config(dtype)
    (target / "config.json").write_text(json.dumps(config, indent=2) + "\n")
    index = {"metadata": {"total_size": total}, "weight_map": weight_map}
    (target / "model.safetensors.index.json").write_text(json.dumps(index))
    return total


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench.gpu.checkpoint", description=__doc__)
    parser.add_argument("target", type=Path, metavar="DIR", help="output directory")
    for name, value in vars(ModelShape()).items():
        parser.add_argument(
            f"--{name.replace('_', '-')}", type=int, default=value, metavar="N", help=f"default: {value}"
        )
    parser.add_argument("--dtype", default="bfloat16", help="default: %(default)s")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args = vars(make_parser().parse_args(argv))
    started_at, target, dtype = time.monotonic(), args.pop("target"), args.pop("dtype")
    try:
        size = write_checkpoint(target, ModelShape(**args), dtype)
    except OSError as error:
        make_parser().error(str(error))
    print(f"{target}: {size / 1e9:.1f} GB in {time.monotonic() - started_at:.0f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
