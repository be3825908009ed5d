"""Write the bundled model as an FP8 checkpoint with 128 x 128 blocks, like DeepSeek's and Qwen's.

Experts get e4m3 weights with a float32 scale per block (`weight_scale_inv`). Activations are quantized at runtime, in
groups of 128. The bundled model's experts are 64 wide and are padded with zeros, which does not change the output.
All other weights stay unquantized.
"""

import argparse
import json
import shutil
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from bench.gpu.formats import quantize
from bench.gpu.formats.checkpoints import EXPERT_WEIGHT_PATTERN, unquantized_layer_names
from elastic_daemon.settings.schema import BUNDLED_MODEL

WEIGHTS_FILE = "model.safetensors"
BLOCK_SIZE = 128


def quantization_config(layers: int, unquantized: Sequence[str] = ()) -> dict[str, Any]:
    """Return the entry for config.json. `unquantized` names the expert modules that stay in bfloat16."""
    return {
        "quant_method": "fp8",
        "fmt": "e4m3",
        "activation_scheme": "dynamic",
        "weight_block_size": [BLOCK_SIZE, BLOCK_SIZE],
        "ignored_layers": [*unquantized_layer_names(layers), *unquantized],
    }


def quantize_experts(tensors: Mapping[str, Any], unquantized: Collection[str] = ()) -> Iterator[tuple[str, Any]]:
    """Yield all tensors, with each expert weight replaced by its FP8 values and scales."""
    import torch

    for name, tensor in tensors.items():
        if not EXPERT_WEIGHT_PATTERN.search(name):
            yield name, tensor.contiguous()
            continue
        padded = torch.zeros([_pad_to_blocks(size) for size in tensor.shape])
        padded[: tensor.shape[0], : tensor.shape[1]] = tensor
        if name.removesuffix(".weight") in unquantized:
            yield name, padded.to(torch.bfloat16)
            continue
        weights, scale = quantize.quantize_fp8_blocks(padded, BLOCK_SIZE)
        yield name, weights
        yield f"{name}_scale_inv", scale


def _pad_to_blocks(size: int) -> int:
    return -(-size // BLOCK_SIZE) * BLOCK_SIZE


def write_fp8_checkpoint(source: Path, target: Path, unquantized_layer: int | None = None) -> int:
    """Write the checkpoint and return the number of FP8 tensors. Raise ValueError if `source` is quantized.

    The experts of `unquantized_layer` stay in bfloat16, as in the last layer of some published checkpoints.
    """
    from safetensors.torch import load_file, save_file

    config = json.loads((source / "config.json").read_text())
    if "quantization_config" in config:
        raise ValueError(f"{source} is already quantized")
    weights = load_file(source / WEIGHTS_FILE)
    experts = [name.removesuffix(".weight") for name in weights if EXPERT_WEIGHT_PATTERN.search(name)]
    unquantized = [name for name in experts if f".layers.{unquantized_layer}." in name]
    tensors = dict(quantize_experts(weights, unquantized))
    target.mkdir(parents=True, exist_ok=True)
    for file in source.iterdir():
        if file.name not in (WEIGHTS_FILE, "config.json") and file.is_file():
            shutil.copyfile(file, target / file.name)
    config |= {
        "dtype": "bfloat16",
        "moe_intermediate_size": _pad_to_blocks(config["moe_intermediate_size"]),
        "quantization_config": quantization_config(config["num_hidden_layers"], unquantized),
    }
    (target / "config.json").write_text(json.dumps(config, indent=2) + "\n")
    save_file(tensors, target / WEIGHTS_FILE, metadata={"format": "pt"})
    return sum(name.endswith("weight_scale_inv") for name in tensors)


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.gpu.fp8", description=__doc__.splitlines()[0])
    parser.add_argument("target", type=Path, metavar="DIR", help="output directory")
    parser.add_argument("--source", type=Path, metavar="DIR", default=BUNDLED_MODEL, help="default: the bundled model")
    args = parser.parse_args(argv)
    try:
        count = write_fp8_checkpoint(args.source, args.target)
    except (OSError, ValueError) as error:
        parser.error(str(error))
    print(f"{args.target}: {count} weights in FP8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
