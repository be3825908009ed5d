"""Repair experts of a model whose loader transforms them: `python -m ... DIRECTORY WAY...`. Prints JSON."""

import json
import sys
from functools import partial
from pathlib import Path

from vllm.model_executor.models.qwen3_moe import Qwen3MoeForCausalLM

from tests.contract.models.family_ranks import Fork, checkpoint, prepare, recovered


def swapped(name):
    return name.replace("gate_proj", "\0").replace("up_proj", "gate_proj").replace("\0", "up_proj")


WAYS = {
    "swaps two tensors": lambda name, tensor: (swapped(name), tensor),
    "swaps them in the last layer": lambda name, tensor: (swapped(name) if ".layers.3." in name else name, tensor),
    "limits numbers in place": lambda name, tensor: (name, tensor.clamp_(max=1e4)),
    "limits those of one tensor": lambda name, tensor: (name, tensor.clamp(max=1e4) if "down" in name else tensor),
}
"""Transformations of an expert's tensor. No value in the checkpoint exceeds the clamp, so comparing cannot detect
it."""


def recovered_with(way, model):
    stock = Qwen3MoeForCausalLM.load_weights
    Qwen3MoeForCausalLM.load_weights = lambda self, weights: stock(
        self, (WAYS[way](name, tensor) if ".experts." in name else (name, tensor) for name, tensor in weights)
    )
    return recovered(model)


def main(directory, *ways):
    prepare()
    model, log = str(Path(directory, "qwen3_moe")), Path(directory, "log")
    Fork(checkpoint, model, log).answer()
    for way in ways:
        answer = Fork(partial(recovered_with, way), model, log).answer()
        print(json.dumps({"way": way, **answer, "said": None}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
