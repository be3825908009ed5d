"""Over how many GPUs tensor parallelism can split a model, by its configuration. Pure."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any, Final

from elastic_daemon.model_size.reading import EXPERT_COUNTS

Config = Mapping[str, Any]
"""What config.json says of the model for text."""
UNKNOWN: Final[Config] = {}

HEADS: Final = re.compile(r"(^|_)(num|n)_(\w+_)?heads$")
COPIED_HEADS: Final = "num_key_value_heads"
"""Where there are fewer of these than GPUs, several GPUs have the same one."""
VOCABULARY_ROWS: Final = 64
"""vLLM pads the vocabulary to a multiple of them."""


def widths(config: Config, shards: int) -> tuple[int, ...]:
    """Up to `shards`, which is known to work, the largest first: its divisors, and all numbers that divide the heads,
    the experts, the vocabulary and the dense layers."""
    return tuple(width for width in range(shards, 0, -1) if shards % width == 0 or _splits(config, width))


def _splits(config: Config, width: int) -> bool:
    sizes = {name: size for name, size in config.items() if isinstance(size, int) and size > 0}
    if not {"num_attention_heads", "vocab_size"} <= sizes.keys():
        return False
    sizes["vocab_size"] = math.ceil(sizes["vocab_size"] / VOCABULARY_ROWS) * VOCABULARY_ROWS
    return all(
        size % width == 0 or (name.endswith(COPIED_HEADS) and width % size == 0)
        for name, size in sizes.items()
        if name in ("vocab_size", "intermediate_size", *EXPERT_COUNTS) or HEADS.search(name)
    )
