"""Estimates the memory that an MoE layer needs for a step.

Each GPU holds the tokens of all ranks, and their outputs. Its kernel needs several times as much per token, but runs on
a limited number of them at a time (`rank/experts/kernel_chunks.py`).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from elastic_daemon.checkpoint.size.config_fields import expert_size_keys

ACTIVATION_BYTES: Final = 2
"""Expert outputs have 16 bits, even with quantized weights."""

GATHERED_BYTES: Final = ACTIVATION_BYTES + 1
"""The outputs replace gathered tokens of the same type, and are held beside those that are quantized."""

DEFAULT_BATCHED_TOKENS: Final = {160: 16384, 70: 8192, 0: 2048}
"""vLLM's default `--max-num-batched-tokens` on GPUs with at least this many GiB."""

MIN_BATCHED_TOKENS: Final = 256
"""The lowest recommendation, and what vLLM uses for decode-only servers."""

MAX_WORKSPACE_FRACTION: Final = 0.5
"""Fraction of the memory left after weights. More would be better spent on the KV cache."""

KERNEL_ROWS: Final = 8192
"""Every kernel call reads all local experts, so smaller chunks would be bound by memory bandwidth."""

SCALE_TILE_ROWS: Final = 128
"""Swizzled activation scales can be split only at multiples of this many rows."""


def get_max_kernel_rows(batched_tokens: int) -> int:
    """Return the most rows of one kernel call. A rank without peers never needs a second call."""
    return max(KERNEL_ROWS, batched_tokens + -batched_tokens % SCALE_TILE_ROWS)


def count_kernel_rows(ranks: int, batched_tokens: int) -> int:
    """Return the rows of the largest kernel call in a group."""
    return min(ranks * batched_tokens, get_max_kernel_rows(batched_tokens))


@dataclass(frozen=True)
class MoeWorkspace:
    """The workspace on each GPU of a group: bytes for each gathered token, and for each row of a kernel call."""

    ranks: int
    token_bytes: int
    row_bytes: int

    @classmethod
    def from_config(cls, config: Mapping[str, Any], ranks: int) -> MoeWorkspace | None:
        """Estimate from vLLM's Triton kernel (others are similar). Return None if the normalized config lacks sizes."""
        top_k = config.get("num_experts_per_tok")
        hidden, intermediate = map(config.get, expert_size_keys(config))
        if not (isinstance(top_k, int) and isinstance(hidden, int) and isinstance(intermediate, int)):
            return None
        per_expert = max(intermediate, hidden) + max(2 * intermediate, hidden)
        return cls(ranks, GATHERED_BYTES * hidden, ACTIVATION_BYTES * top_k * per_expert)

    def bytes_for(self, tokens: int) -> int:
        return self.ranks * tokens * self.token_bytes + count_kernel_rows(self.ranks, tokens) * self.row_bytes

    def reduce_tokens_to_fit(self, tokens: int, budget_bytes: float) -> int | None:
        """Return a smaller batch size for the budget, or None if `tokens` fits or is already at the minimum."""
        fitting = MIN_BATCHED_TOKENS
        while self.bytes_for(2 * fitting) <= budget_bytes:
            fitting *= 2
        return fitting if fitting < tokens and self.bytes_for(tokens) > budget_bytes else None
