"""The scratch memory of expert kernels, which grows with the group. Pure.

Each GPU gets the tokens of all ranks, and kernels keep room for the case that all experts of each token are there.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from elastic_daemon.model_size.dialects import widths_of_expert

NUMBER_BYTES: Final = 2
"""What experts put out has 16 bits, also where their weights have fewer."""

USUAL_TOKENS: Final = 8192
"""vLLM's `--max-num-batched-tokens` on GPUs of 70 to 160 GiB."""

FEWEST_TOKENS: Final = 256
"""What vLLM takes for servers that only decode. Fewer are never recommended."""

SHARE: Final = 0.5
"""Of what weights leave of a GPU. More would be better spent on the KV cache."""


@dataclass(frozen=True)
class Scratch:
    """`token_bytes`: what each GPU needs for every token that a step of one rank may have."""

    token_bytes: int

    @classmethod
    def of(cls, config: Mapping[str, Any], ranks: int) -> Scratch | None:
        """By Triton's kernel of vLLM; others take about as much. None unless `config`, in common words, tells."""
        chosen = config.get("num_experts_per_tok")
        outer, inner = map(config.get, widths_of_expert(config))
        if not (isinstance(chosen, int) and isinstance(outer, int) and isinstance(inner, int)):
            return None
        of_expert = max(inner, outer) + max(2 * inner, outer)
        return cls(ranks * NUMBER_BYTES * (outer + chosen * of_expert))

    def bytes_with(self, tokens: int) -> int:
        return tokens * self.token_bytes

    def fewer(self, tokens: int, room: float) -> int | None:
        """What to take in place of `tokens`, so that it needs no more than `room`. None: it does, or they are few."""
        fitting = FEWEST_TOKENS
        while self.bytes_with(2 * fitting) <= room:
            fitting *= 2
        return fitting if fitting < tokens and self.bytes_with(tokens) > room else None
