"""Over how many GPUs tensor parallelism can split a model, by its configuration. Pure."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any, Final

from elastic_daemon.model_size.estimate import NUM_EXPERTS_KEYS

TextConfig = Mapping[str, Any]
"""What config.json says of the model for text."""
EMPTY_CONFIG: Final[TextConfig] = {}

HEAD_COUNT_PATTERN: Final = re.compile(r"(^|_)(num|n)_(\w+_)?heads$")
KV_HEADS_KEY: Final = "num_key_value_heads"
"""Where there are fewer of these than GPUs, several GPUs have the same one."""
VOCAB_PADDING: Final = 64
"""vLLM pads the vocabulary to a multiple of them."""


def valid_tp_sizes(config: TextConfig, shards: int) -> tuple[int, ...]:
    """Up to `shards`, which is known to work, the largest first: its divisors, and all numbers that divide the heads,
    the experts, the vocabulary and the dense layers."""
    return tuple(width for width in range(shards, 0, -1) if shards % width == 0 or _is_valid_tp_size(config, width))


def _is_valid_tp_size(config: TextConfig, tp_size: int) -> bool:
    sizes = {name: size for name, size in config.items() if isinstance(size, int) and size > 0}
    if not {"num_attention_heads", "vocab_size"} <= sizes.keys():
        return False
    sizes["vocab_size"] = math.ceil(sizes["vocab_size"] / VOCAB_PADDING) * VOCAB_PADDING
    return all(
        size % tp_size == 0 or (name.endswith(KV_HEADS_KEY) and tp_size % size == 0)
        for name, size in sizes.items()
        if name in ("vocab_size", "intermediate_size", *NUM_EXPERTS_KEYS) or HEAD_COUNT_PATTERN.search(name)
    )
