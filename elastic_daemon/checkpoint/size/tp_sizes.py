"""Determines the tensor-parallel sizes that a model's configuration allows."""

import math
import re
from collections.abc import Mapping
from typing import Any, Final

from elastic_daemon.checkpoint.size.config_fields import NUM_EXPERTS_KEYS

TextConfig = Mapping[str, Any]
"""The text model's part of config.json."""
EMPTY_CONFIG: Final[TextConfig] = {}

HEAD_COUNT_PATTERN: Final = re.compile(r"(^|_)(num|n)_(\w+_)?heads$")
KV_HEADS_KEY: Final = "num_key_value_heads"
"""KV heads are replicated if there are fewer of them than GPUs."""
VOCAB_PADDING: Final = 64
"""vLLM pads the vocabulary to a multiple of this."""


def valid_tp_sizes(config: TextConfig, shards: int) -> tuple[int, ...]:
    """Return the valid TP sizes up to `shards`, which is known to work, in descending order.

    These are its divisors, and every size that divides the heads, experts, vocabulary and dense layers.
    """
    return tuple(size for size in range(shards, 0, -1) if shards % size == 0 or _is_valid_tp_size(config, size))


def find_undivided_heads(config: TextConfig, tp_size: int) -> str | None:
    """Return a field that counts heads which `tp_size` GPUs cannot share, if there is one."""
    counts = {name: size for name, size in config.items() if isinstance(size, int) and HEAD_COUNT_PATTERN.search(name)}
    undivided = (name for name, size in counts.items() if size > 0 and size % tp_size)
    return next((name for name in undivided if not name.endswith(KV_HEADS_KEY) or tp_size % counts[name]), None)


def _is_valid_tp_size(config: TextConfig, tp_size: int) -> bool:
    sizes = {name: size for name, size in config.items() if isinstance(size, int) and size > 0}
    if not {"num_attention_heads", "vocab_size"} <= sizes.keys() or find_undivided_heads(config, tp_size):
        return False
    sizes["vocab_size"] = math.ceil(sizes["vocab_size"] / VOCAB_PADDING) * VOCAB_PADDING
    return all(sizes.get(name, 0) % tp_size == 0 for name in ("vocab_size", "intermediate_size", *NUM_EXPERTS_KEYS))
