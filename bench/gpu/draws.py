"""Find the near-ties in the GPU drill's seeded streams, without a GPU.

The bundled model runs once in float64, and once in float32 with the rounding of vLLM's Triton kernels, which reduce the
inputs of expert and attention products to the 11 significant bits of TF32. Sampling follows vLLM's model runner V2:
among the tokens that top_p keeps, it takes the highest logit / temperature plus Gumbel noise derived from the seed,
position and token. `distance` is the margin over the runner-up.
"""

from __future__ import annotations

import math
import struct
import sys
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from rich.console import Console
from torch.nn import functional
from transformers import AttentionInterface, AutoModelForCausalLM, AutoTokenizer
from transformers.integrations.moe import ExpertsInterface

from bench.lib.cli import add_count, log_progress, make_base_parser, write_json
from bench.lib.report import make_table
from elastic_daemon.cli.drill.load import make_sampling_prompts
from elastic_daemon.cli.drill.sampling import Sampling, make_samplings
from elastic_daemon.settings.schema import BUNDLED_MODEL

TF32 = "tf32"
MAX_ROWS = 5
DROPPED_BITS = 13
UINT32_MASK = 0xFFFFFFFF


class SampledToken(NamedTuple):
    token: int
    other: int  # the runner-up
    distance: float  # nats


def murmur3(words: Sequence[int]) -> int:
    """Return MurmurHash3_x86_32 of 32-bit words, with seed 0."""
    state = 0
    for word in words:
        key = _rotate_left(word * 0xCC9E2D51 & UINT32_MASK, 15) * 0x1B873593 & UINT32_MASK
        state = (_rotate_left(state ^ key, 13) * 5 + 0xE6546B64) & UINT32_MASK
    state ^= 4 * len(words)
    state = (state ^ state >> 16) * 0x85EBCA6B & UINT32_MASK
    state = (state ^ state >> 13) * 0xC2B2AE35 & UINT32_MASK
    return state ^ state >> 16


def _rotate_left(word: int, bits: int) -> int:
    return (word << bits | word >> (32 - bits)) & UINT32_MASK


def gumbel_noise(seed: int, position: int, token: int) -> float:
    """Return the noise of vLLM's `gumbel_noised_argmax` (vllm/v1/worker/gpu/sample/gumbel.py)."""
    low, high = struct.unpack("<II", struct.pack("<q", seed))
    uniform = (murmur3((low, high, position, token)) + 0.5) / 2**32
    return -math.log(-math.log1p(-uniform))


def sample_token(logits: torch.Tensor, sampling: Sampling, position: int) -> SampledToken:
    """Sample the token that follows `position`, which counts from the start of the prompt."""
    scaled, seed = logits.double() / sampling.fields["temperature"], sampling.fields["seed"]
    probs, tokens = torch.sort(scaled.softmax(-1), descending=True)
    kept = tokens[probs.cumsum(-1) - probs < sampling.fields["top_p"]].tolist()
    noised = sorted((float(scaled[token]) + gumbel_noise(seed, position, token), token) for token in kept)
    best, second = noised[-1], noised[-2] if len(noised) > 1 else (-math.inf, -1)
    return SampledToken(best[1], second[1], best[0] - second[0])


def round_to_tf32(values: torch.Tensor) -> torch.Tensor:
    """Round float32 values to the nearest TF32 value."""
    bits = values.contiguous().view(torch.int32)
    return ((bits + (1 << DROPPED_BITS - 1)) & -(1 << DROPPED_BITS)).view(torch.float32)


def _tf32_linear(inputs: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
    return functional.linear(round_to_tf32(inputs), round_to_tf32(weight))


def _tf32_experts(module: Any, hidden: torch.Tensor, topk_ids: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    output = torch.zeros_like(hidden)
    for expert in topk_ids.unique().tolist():
        rows, choice = torch.where(topk_ids == expert)
        gate, up = _tf32_linear(hidden[rows], module.gate_up_proj[expert]).chunk(2, dim=-1)
        down = _tf32_linear(module.act_fn(gate) * up, module.down_proj[expert])
        output.index_add_(0, rows, down * weights[rows, choice, None])
    return output


def tf32_attention(
    module: Any, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, mask: Any, scaling: float, **_: Any
) -> tuple[torch.Tensor, None]:
    key, value = (tensor.repeat_interleave(module.num_key_value_groups, dim=1) for tensor in (key, value))
    scores = round_to_tf32(query) @ round_to_tf32(key).transpose(2, 3) * scaling
    queries, keys = scores.shape[-2:]
    scores = scores.masked_fill(torch.ones(queries, keys).tril(keys - queries) == 0, -math.inf)
    weights = (scores - scores.amax(-1, keepdim=True)).exp()
    summed = round_to_tf32(weights) @ round_to_tf32(value)
    return (summed / weights.sum(-1, keepdim=True)).transpose(1, 2).contiguous(), None


def load_model(exact: bool) -> Any:
    kwargs = {"dtype": torch.float64, "experts_implementation": "eager", "attn_implementation": "eager"}
    if not exact:
        ExpertsInterface.register(TF32, _tf32_experts)
        AttentionInterface.register(TF32, tf32_attention)
        kwargs = {"dtype": torch.float32, "experts_implementation": TF32, "attn_implementation": TF32}
    return AutoModelForCausalLM.from_pretrained(BUNDLED_MODEL, **kwargs).eval()


@torch.no_grad()
def generate(model: Any, prompt: Sequence[int], sampling: Sampling, tokens: int) -> list[SampledToken]:
    samples: list[SampledToken] = []
    input_ids, cache = torch.tensor([prompt]), None
    for position in range(len(prompt) - 1, len(prompt) - 1 + tokens):
        output = model(input_ids, past_key_values=cache, use_cache=True)
        samples.append(sample_token(output.logits[0, -1], sampling, position))
        input_ids, cache = torch.tensor([[samples[-1].token]]), output.past_key_values
    return samples


def main(argv: Sequence[str] | None = None) -> int:
    parser = make_base_parser("gpu.draws", __doc__)
    add_count(parser, "--streams", 8, "streams of the drill")
    add_count(parser, "--tokens", 120, "tokens per stream")
    args = parser.parse_args(argv)
    samplings = make_samplings("seeded", args.streams, args.tokens)
    tokenizer = AutoTokenizer.from_pretrained(BUNDLED_MODEL)
    prompts = [tokenizer(prompt)["input_ids"] for prompt in make_sampling_prompts(samplings)]
    results: dict[str, list[tuple[int, int, SampledToken]]] = {}
    for rounding in ("exact", TF32):
        model, rows = load_model(rounding == "exact"), results.setdefault(rounding, [])
        for stream, (prompt, sampling) in enumerate(zip(prompts, samplings, strict=True)):
            rows += [(stream, *sample) for sample in enumerate(generate(model, prompt, sampling, args.tokens))]
            log_progress(f"{rounding}: stream {stream}")
        rows.sort(key=lambda row: row[2].distance)
        table = make_table(f"{rounding}: closest of {len(rows)}", "position", "token", "runner-up", "distance")
        for stream, position, (token, runner_up, distance) in rows[:MAX_ROWS]:
            table.add_row(f"stream {stream}", str(position), str(token), str(runner_up), f"{distance:.1e}")
        Console().print(table)
    write_json(args.json, results)
    return 0


if __name__ == "__main__":
    sys.exit(main())
