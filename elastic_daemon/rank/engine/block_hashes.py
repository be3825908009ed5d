"""Hashes a request's blocks for the prefix cache, without pickling each block as vLLM does.

A rank holds the GIL for as long as it hashes a new prompt, which delays the step of every rank.
"""

import struct
from collections.abc import Callable
from hashlib import sha256
from typing import Final

from vllm.config import VllmConfig
from vllm.utils.hashing import get_hash_fn_by_name
from vllm.v1.core.kv_cache_utils import generate_block_hash_extra_keys, hash_block_tokens
from vllm.v1.request import Request

DEFAULT_ALGORITHM: Final = "sha256"
TOKEN_BYTES: Final = 4


def can_replace_hashes(config: VllmConfig) -> bool:
    """Return False if the hashes leave the daemon, or if more than its own tokens identify a block after the first."""
    model = config.model_config
    return not (
        config.cache_config.prefix_caching_hash_algo != DEFAULT_ALGORITHM
        or config.kv_events_config is not None
        or config.speculative_config is not None
        or model.is_multimodal_model
        or model.enable_prompt_embeds
    )


def make_block_hasher(block_size: int) -> Callable[[Request], list[bytes]]:
    """Return a function that hashes the full blocks of a request that have no hash yet. Each covers its prefix."""
    block_bytes, hash_object = block_size * TOKEN_BYTES, get_hash_fn_by_name(DEFAULT_ALGORITHM)

    def hash_blocks(request: Request) -> list[bytes]:
        start = len(request.block_hashes) * block_size
        if (count := (request.num_tokens - start) // block_size * block_size) <= 0:
            return []
        if start:
            parent = request.block_hashes[-1]
        else:  # the cache salt and the LoRA adapter
            parent = hash_block_tokens(hash_object, None, (), generate_block_hash_extra_keys(request, 0, 0, 0)[0])
        data = struct.pack(f"<{count}i", *request.all_token_ids[start : start + count])
        return [
            parent := sha256(parent + data[at : at + block_bytes]).digest() for at in range(0, len(data), block_bytes)
        ]

    return hash_blocks
