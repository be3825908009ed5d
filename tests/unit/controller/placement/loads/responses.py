"""Expert loads of a trained model's responses. Run this module to record them, which takes 22 min on two cores.

The model is IBM's Granite 3.1 1B-A400M (Apache-2.0). It continues the prompts of `bench.accuracy`, which cover prose,
code and mathematics.
"""

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from elastic_daemon.controller.placement import IntArray

PATH = Path(__file__).with_suffix(".npz")
MODEL = "ibm-granite/granite-3.1-1b-a400m-instruct"
REPEATS, TOKENS = 12, 250


def load_recorded() -> IntArray:
    """Return the number of tokens routed to each expert, as [responses, layers, experts]."""
    return np.load(PATH)["tokens"].astype(np.int64)


def main() -> None:
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    from bench.accuracy import PROMPTS

    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    tokenizer = AutoTokenizer.from_pretrained(MODEL, padding_side="left")
    prompts = tokenizer(list(PROMPTS) * REPEATS, padding=True, return_tensors="pt")
    batch_size = len(prompts.input_ids)
    tokens = np.zeros((batch_size, len(model.model.layers), model.config.num_local_experts), dtype=np.uint8)

    def count(layer_index: int, _router: Any, _inputs: Any, outputs: Any) -> None:
        if len(expert_ids := outputs[0].numpy()) == batch_size:  # skip the prefill
            tokens[np.arange(batch_size)[:, None], layer_index, expert_ids] += 1

    for index, layer in enumerate(model.model.layers):
        layer.block_sparse_moe.router.register_forward_hook(partial(count, index))
    torch.manual_seed(0)
    model.generate(**prompts, do_sample=True, min_new_tokens=TOKENS + 1, max_new_tokens=TOKENS + 1)
    np.savez_compressed(PATH, tokens=tokens)


if __name__ == "__main__":
    main()
