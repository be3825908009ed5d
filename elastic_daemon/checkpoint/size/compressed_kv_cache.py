"""DeepSeek-V4's KV cache, as vLLM 0.36 lays it out on GPUs. Each GPU of a rank holds all of it.

All kinds of cache draw blocks from one pool. A block holds 256 tokens of every compressed layer, or a few tokens of a
sliding window or of a compressor's state. tests/contract/models/test_compressed_kv_cache.py compares this with vLLM.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

ARCHITECTURE: Final = "DeepseekV4ForCausalLM"
INDEXED_RATIO, DENSE_RATIO = 4, 128
"""Tokens per entry, in layers that select entries with an indexer and in those that attend to all."""

BLOCK_TOKENS: Final = 256
PAGE_ALIGNMENT: Final = 576
STATE_VALUE_BYTES: Final = 2 * 4
"""A compressor keeps a value and a score, in float32."""


class Window(NamedTuple):
    """A cache of the last `tokens`, which takes `blocks` for every `block_tokens` of them."""

    tokens: int
    block_tokens: int
    blocks: int


@dataclass(frozen=True)
class CompressedKvCacheSize:
    block_bytes: int
    windows: tuple[Window, ...]

    @property
    def has_window(self) -> bool:
        return True

    def bytes_for(self, tokens: int, in_flight_tokens: int) -> float:
        """Return a request's bytes. A window may start in the middle of a block, so it takes one more."""
        blocks = math.ceil(tokens / BLOCK_TOKENS)
        for window in self.windows:
            held = min(tokens, window.tokens - 1 + in_flight_tokens)
            blocks += window.blocks * (math.ceil(held / window.block_tokens) + 1)
        return blocks * self.block_bytes


def is_compressed(config: Mapping[str, Any]) -> bool:
    ratios = set(config.get("compress_ratios") or ()) - {0}
    return ARCHITECTURE in (config.get("architectures") or ()) and ratios == {INDEXED_RATIO, DENSE_RATIO}


def estimate_compressed_kv_cache(config: Mapping[str, Any]) -> CompressedKvCacheSize:
    """Raises KeyError if a size is missing."""
    ratios = config["compress_ratios"][: config["num_hidden_layers"]]
    indexed, dense = ratios.count(INDEXED_RATIO), ratios.count(DENSE_RATIO)
    head, rope, index_head = config["head_dim"], config["qk_rope_head_dim"], config["index_head_dim"]
    entry = (head - rope) + 2 * rope + head // 64  # FP8 values, bfloat16 rotary values, and scales
    index_entry = index_head + 4 * index_head // 128
    block = indexed * _pages(BLOCK_TOKENS // INDEXED_RATIO, entry, index_entry)
    block += dense * _pages(BLOCK_TOKENS // DENSE_RATIO, entry)

    def window(tokens: int, block_tokens: int, layers: int, *token_bytes: int) -> Window:
        return Window(tokens, block_tokens, math.ceil(layers * _pages(block_tokens, *token_bytes) / block))

    overlapping = 2 * STATE_VALUE_BYTES  # The entries of indexed layers overlap, which doubles state and window.
    windows = (
        window(config["sliding_window"], 64, len(ratios), entry),
        window(2 * INDEXED_RATIO, 4, indexed, overlapping * head, overlapping * index_head),
        window(DENSE_RATIO, 8, dense, STATE_VALUE_BYTES * head),
    )
    return CompressedKvCacheSize(block, windows)


def _pages(entries: int, *entry_bytes: int) -> int:
    return sum(math.ceil(entries * size / PAGE_ALIGNMENT) * PAGE_ALIGNMENT for size in entry_bytes)
