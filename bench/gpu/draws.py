"""How near to another token the seeded streams of the drill are drawn, without a GPU.

    python -m bench.gpu.draws [--streams 8] [--tokens 120]

The bundled model is run in float64 (exact), and in float32 with the rounding of vLLM's Triton kernels on a GPU: what
goes into the products of experts and attention has the 11 significant bits of TF32. Tokens are drawn as by vLLM's
runner V2: the highest logit, divided by the temperature and with Gumbel noise that follows from seed, position and
token, of those that top_p keeps. `distance` is by how much it is the highest.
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

from bench.lib.cli import log_progress, make_base_parser, positive_int, write_json
from bench.lib.report import make_table
from elastic_daemon.cli.drill.load import make_sampling_prompts
from elastic_daemon.cli.drill.sampling import Sampling, make_samplings
from elastic_daemon.settings.schema import BUNDLED_MODEL

TF32 = "tf32"
MAX_ROWS = 5
DROPPED_BITS = 13
UINT32_MASK = 0xFFFFFFFF


class SampledToken(NamedTuple):
    """`token` was drawn, `distance` nats before `other`."""

    token: int
    other: int
    distance: float


def murmur3(words: Sequence[int]) -> int:
    """MurmurHash3 for x86, 32 bits, seed 0, of words of 32 bits."""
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
    """The noise of vLLM's `gumbel_noised_argmax` (vllm/v1/worker/gpu/sample/gumbel.py)."""
    low, high = struct.unpack("<II", struct.pack("<q", seed))
    uniform = (murmur3((low, high, position, token)) + 0.5) / 2**32
    return -math.log(-math.log1p(-uniform))


def sample_token(logits: torch.Tensor, sampling: Sampling, position: int) -> SampledToken:
    """`logits`: of all tokens. `position`: of the last token before this one, from the begin of the prompt."""
    scaled = logits.double() / sampling.fields["temperature"]
    ordered, tokens = torch.sort(scaled.softmax(-1), descending=True)
    before = ordered.cumsum(-1) - ordered
    kept = tokens[before < sampling.fields["top_p"]].tolist()
    noised = sorted((float(scaled[one]) + gumbel_noise(sampling.fields["seed"], position, one), one) for one in kept)
    best, second = noised[-1], noised[-2] if len(noised) > 1 else (-math.inf, -1)
    return SampledToken(best[1], second[1], best[0] - second[0])


def round_to_tf32(values: torch.Tensor) -> torch.Tensor:
    """float32, to the nearest value that TF32 has."""
    bits = values.contiguous().view(torch.int32)
    return ((bits + (1 << DROPPED_BITS - 1)) & -(1 << DROPPED_BITS)).view(torch.float32)


def _tf32_experts(module: Any, hidden: torch.Tensor, chosen: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    out = torch.zeros_like(hidden)
    for expert in chosen.unique().tolist():
        rows, column = torch.where(chosen == expert)
        gate, up = functional.linear(round_to_tf32(hidden[rows]), round_to_tf32(module.gate_up_proj[expert])).chunk(
            2, dim=-1
        )
        inner = round_to_tf32(module.act_fn(gate) * up)
        out.index_add_(
            0, rows, functional.linear(inner, round_to_tf32(module.down_proj[expert])) * weights[rows, column, None]
        )
    return out


def tf32_attention(
    module: Any, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, mask: Any, scaling: float, **_: Any
) -> tuple[torch.Tensor, None]:
    key, value = (one.repeat_interleave(module.num_key_value_groups, dim=1) for one in (key, value))
    scores = round_to_tf32(query) @ round_to_tf32(key).transpose(2, 3) * scaling
    new, keys = scores.shape[-2:]
    scores = scores.masked_fill(torch.ones(new, keys).tril(keys - new) == 0, -math.inf)
    weights = (scores - scores.amax(-1, keepdim=True)).exp()
    summed = round_to_tf32(weights) @ round_to_tf32(value)
    return (summed / weights.sum(-1, keepdim=True)).transpose(1, 2).contiguous(), None


def load_model(exact: bool) -> Any:
    choice = {"dtype": torch.float64, "experts_implementation": "eager", "attn_implementation": "eager"}
    if not exact:
        ExpertsInterface.register(TF32, _tf32_experts)
        AttentionInterface.register(TF32, tf32_attention)
        choice = {"dtype": torch.float32, "experts_implementation": TF32, "attn_implementation": TF32}
    return AutoModelForCausalLM.from_pretrained(BUNDLED_MODEL, **choice).eval()


@torch.no_grad()
def generate(model: Any, prompt: Sequence[int], sampling: Sampling, tokens: int) -> list[SampledToken]:
    """The draws of a stream, one token after the other."""
    found: list[SampledToken] = []
    fed, cache = torch.tensor([prompt]), None
    for position in range(len(prompt) - 1, len(prompt) - 1 + tokens):
        answer = model(fed, past_key_values=cache, use_cache=True)
        found.append(sample_token(answer.logits[0, -1], sampling, position))
        fed, cache = torch.tensor([[found[-1].token]]), answer.past_key_values
    return found


def main(arguments: Sequence[str] | None = None) -> int:
    parser = make_base_parser("gpu.draws", __doc__)
    parser.add_argument("--streams", type=positive_int, default=8, help="of the drill (default: 8)")
    parser.add_argument("--tokens", type=positive_int, default=120, help="of each (default: 120)")
    options = parser.parse_args(arguments)
    samplings = make_samplings("seeded", options.streams, options.tokens)
    tokenizer = AutoTokenizer.from_pretrained(BUNDLED_MODEL)
    prompts = [tokenizer(prompt)["input_ids"] for prompt in make_sampling_prompts(samplings)]
    found: dict[str, list[tuple[int, int, SampledToken]]] = {}
    for rounding in ("exact", TF32):
        model, draws = load_model(rounding == "exact"), found.setdefault(rounding, [])
        for stream, (prompt, sampling) in enumerate(zip(prompts, samplings, strict=True)):
            some = generate(model, prompt, sampling, options.tokens)
            draws += [(stream, at, one) for at, one in enumerate(some)]
            log_progress(f"{rounding}: stream {stream}")
        draws.sort(key=lambda one: one[2].distance)
        title = f"{rounding}: the narrowest of {len(draws)} draws"
        table = make_table(title, "token", "drawn", "next", "distance")
        for stream, at, one in draws[:MAX_ROWS]:
            table.add_row(f"stream {stream}", str(at), str(one.token), str(one.other), f"{one.distance:.1e}")
        Console().print(table)
    write_json(options.json, found)
    return 0


if __name__ == "__main__":
    sys.exit(main())
