"""Estimates the workspace memory of MoE kernels, which grows with the number of ranks.

Each GPU receives the tokens of all ranks, and kernels allocate for the case that all of a token's experts are local.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from elastic_daemon.checkpoint.size.config_fields import expert_size_keys

ACTIVATION_BYTES: Final = 2
"""Expert outputs have 16 bits, even with quantized weights."""

DEFAULT_BATCHED_TOKENS: Final = {160: 16384, 70: 8192, 0: 2048}
"""vLLM's default `--max-num-batched-tokens` on GPUs with at least this many GiB."""

MIN_BATCHED_TOKENS: Final = 256
"""The lowest recommendation, and what vLLM uses for decode-only servers."""

MAX_WORKSPACE_FRACTION: Final = 0.5
"""Fraction of the memory left after weights. More would be better spent on the KV cache."""


@dataclass(frozen=True)
class MoeWorkspace:
    """The workspace size on each GPU, per token in a rank's batch."""

    bytes_per_token: int

    @classmethod
    def from_config(cls, config: Mapping[str, Any], ranks: int) -> MoeWorkspace | None:
        """Estimate from vLLM's Triton kernel (others are similar). Return None if the normalized config lacks sizes."""
        top_k = config.get("num_experts_per_tok")
        hidden, intermediate = map(config.get, expert_size_keys(config))
        if not (isinstance(top_k, int) and isinstance(hidden, int) and isinstance(intermediate, int)):
            return None
        per_expert = max(intermediate, hidden) + max(2 * intermediate, hidden)
        return cls(ranks * ACTIVATION_BYTES * (hidden + top_k * per_expert))

    def bytes_for(self, tokens: int) -> int:
        return tokens * self.bytes_per_token

    def reduce_tokens_to_fit(self, tokens: int, budget_bytes: float) -> int | None:
        """Return a smaller batch size for the budget, or None if `tokens` fits or is already at the minimum."""
        fitting = MIN_BATCHED_TOKENS
        while self.bytes_for(2 * fitting) <= budget_bytes:
            fitting *= 2
        return fitting if fitting < tokens and self.bytes_for(tokens) > budget_bytes else None
