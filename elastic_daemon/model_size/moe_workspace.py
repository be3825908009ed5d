"""The scratch memory of expert kernels, which grows with the group. Pure.

Each GPU gets the tokens of all ranks, and kernels keep room for the case that all experts of each token are there.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from elastic_daemon.model_size.config_fields import expert_size_keys

ACTIVATION_BYTES: Final = 2
"""What experts put out has 16 bits, also where their weights have fewer."""

DEFAULT_BATCHED_TOKENS: Final = 8192
"""vLLM's `--max-num-batched-tokens` on GPUs of 70 to 160 GiB."""

MIN_BATCHED_TOKENS: Final = 256
"""What vLLM takes for servers that only decode. Fewer are never recommended."""

MAX_WORKSPACE_FRACTION: Final = 0.5
"""Of what weights leave of a GPU. More would be better spent on the KV cache."""


@dataclass(frozen=True)
class MoeWorkspace:
    """`bytes_per_token`: what each GPU needs for every token that a step of one rank may have."""

    bytes_per_token: int

    @classmethod
    def from_config(cls, config: Mapping[str, Any], ranks: int) -> MoeWorkspace | None:
        """By Triton's kernel of vLLM; others take about as much. None unless `config`, in common words, tells."""
        chosen = config.get("num_experts_per_tok")
        outer, inner = map(config.get, expert_size_keys(config))
        if not (isinstance(chosen, int) and isinstance(outer, int) and isinstance(inner, int)):
            return None
        of_expert = max(inner, outer) + max(2 * inner, outer)
        return cls(ranks * ACTIVATION_BYTES * (outer + chosen * of_expert))

    def bytes_for(self, tokens: int) -> int:
        return tokens * self.bytes_per_token

    def reduce_tokens_to_fit(self, tokens: int, budget_bytes: float) -> int | None:
        """What to take in place of `tokens`, so that it needs no more than `room`. None: it does, or they are few."""
        fitting = MIN_BATCHED_TOKENS
        while self.bytes_for(2 * fitting) <= budget_bytes:
            fitting *= 2
        return fitting if fitting < tokens and self.bytes_for(tokens) > budget_bytes else None
