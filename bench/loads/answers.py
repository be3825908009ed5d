"""Where a trained model routes its answers: `python -m bench.loads.answers` records it anew, in 22 min on two cores.

The model is IBM's Granite 3.1 1B-A400M (Apache-2.0). It goes on from the beginnings of `bench.accuracy`, which are
prose, code and mathematics.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from elastic_daemon.placement import IntArray

PATH = Path(__file__).with_suffix(".npz")
MODEL = "ibm-granite/granite-3.1-1b-a400m-instruct"
REPEATS, TOKENS = 12, 250


def load_recorded() -> IntArray:
    """The tokens that the router sent to each expert, [answers, layers, E]."""
    return np.load(PATH)["tokens"].astype(np.int64)


def main() -> None:
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    from bench.accuracy import PROMPTS

    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    prompts = AutoTokenizer.from_pretrained(MODEL, padding_side="left")(
        list(PROMPTS) * REPEATS, padding=True, return_tensors="pt"
    )
    answers = len(prompts.input_ids)
    tokens = np.zeros((answers, len(model.model.layers), model.config.num_local_experts), dtype=np.uint8)

    def counter(layer: int) -> Callable[..., None]:
        def count(_router: Any, _given: Any, routed: Any) -> None:
            if len(chosen := routed[0].numpy()) == answers:  # not the prompts
                tokens[np.arange(answers)[:, None], layer, chosen] += 1

        return count

    for number, layer in enumerate(model.model.layers):
        layer.block_sparse_moe.router.register_forward_hook(counter(number))
    torch.manual_seed(0)
    model.generate(**prompts, do_sample=True, min_new_tokens=TOKENS + 1, max_new_tokens=TOKENS + 1)
    np.savez_compressed(PATH, tokens=tokens)


if __name__ == "__main__":
    main()
