"""Expert loads, from uniform to very skewed. Run this module to record them.

Each array is [layers, experts] and counts routed tokens. `tiny_moe_*` are measured in the bundled model on examples of
its tasks. The others are seeded samples of ten million tokens per layer, with different popular experts in each layer.
In `zipf_*`, the k-th expert's popularity is proportional to k ** -s. In `hot_*`, a few experts are twenty times as
popular as the gamma-distributed rest. `lognormal*` have sigma 1.
"""

from pathlib import Path

import numpy as np
import numpy.typing as npt

from elastic_daemon.settings.schema import BUNDLED_MODEL

PATH = Path(__file__).with_suffix(".npz")
TOKENS = 10_000_000


def load_recorded() -> dict[str, npt.NDArray[np.int32]]:
    return dict(np.load(PATH))


def sample_load(popularity: npt.NDArray[np.float64], rng: np.random.Generator) -> npt.NDArray[np.int32]:
    """Sample `TOKENS` tokens per layer in proportion to `popularity` [layers, experts]."""
    shares = popularity / popularity.sum(axis=1, keepdims=True)
    return np.stack([rng.multinomial(TOKENS, row) for row in shares]).astype(np.int32)


def zipf_load(layers: int, experts: int, exponent: float, rng: np.random.Generator) -> npt.NDArray[np.int32]:
    popularity = np.arange(1, experts + 1) ** -exponent
    return sample_load(np.stack([rng.permutation(popularity) for _ in range(layers)]), rng)


def hot_expert_load(layers: int, experts: int, num_hot: int, rng: np.random.Generator) -> npt.NDArray[np.int32]:
    popularity = rng.gamma(4, 1, (layers, experts))
    for row in popularity:
        row[rng.choice(experts, num_hot, replace=False)] *= 20
    return sample_load(popularity, rng)


def measure_bundled_load(tasks: tuple[str, ...], examples: int) -> npt.NDArray[np.int32]:
    """Count the bundled model's tokens per expert over `examples` held-out examples of each task."""
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    from scripts.training.data import held_out_examples

    model, tokenizer = AutoModelForCausalLM.from_pretrained(BUNDLED_MODEL), AutoTokenizer.from_pretrained(BUNDLED_MODEL)
    load = np.zeros((model.config.num_hidden_layers, model.config.num_experts), dtype=np.int32)
    for task in tasks:
        for example in held_out_examples(task, examples, seed=1):
            ids = tokenizer(f"{example.prompt} ={example.answer}", return_tensors="pt").input_ids
            with torch.no_grad():
                routers = model(ids, output_router_logits=True).router_logits
            for layer, logits in enumerate(routers):
                expert_ids = logits.topk(model.config.num_experts_per_tok, dim=-1).indices
                load[layer] += np.bincount(expert_ids.flatten().numpy(), minlength=load.shape[1])
    return load


def main() -> None:
    from scripts.training.data import TASKS

    rng = np.random.default_rng(20261124)
    np.savez_compressed(
        PATH,
        zipf_mild=zipf_load(58, 256, 0.5, rng),
        zipf_strong=zipf_load(58, 256, 1.0, rng),
        hot_few=hot_expert_load(58, 256, 5, rng),
        lognormal=sample_load(rng.lognormal(0, 1, (58, 256)), rng),
        zipf_64=zipf_load(26, 64, 0.8, rng),
        hot_64=hot_expert_load(26, 64, 2, rng),
        lognormal_128=sample_load(rng.lognormal(0, 1, (48, 128)), rng),
        tiny_moe_all_tasks=measure_bundled_load(TASKS, 20),
        tiny_moe_add=measure_bundled_load(("add",), 100),
        tiny_moe_count=measure_bundled_load(("count",), 50),
    )


if __name__ == "__main__":
    main()
