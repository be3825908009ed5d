"""Two blocks have the same hash exactly if they have the same one in vLLM."""

import random

import pytest
from vllm.lora.request import LoRARequest
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import sha256
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.request import Request

from elastic_daemon.rank.engine.block_hashes import make_block_hasher

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

BLOCK_SIZE = 4
ADAPTERS = None, LoRARequest("a", 1, "a"), LoRARequest("b", 2, "b")


def hash_requests(hasher):
    rng, hashes = random.Random(0), []
    for number in range(400):
        tokens = rng.choices((0, 70_000), (9, 1), k=rng.randint(1, 22))
        cut, salt, adapter = rng.randint(1, len(tokens)), rng.choice((None, "a", "b")), rng.choice(ADAPTERS)
        fields = {"cache_salt": salt, "lora_request": adapter, "block_hasher": hasher}
        request = Request(str(number), tokens[:cut], SamplingParams(max_tokens=99), None, **fields)
        for token in tokens[cut:]:
            request.append_output_token_ids(token)
        assert len(request.block_hashes) == len(tokens) // BLOCK_SIZE
        hashes += request.block_hashes
    return hashes


def test_blocks_are_shared_as_in_vllm():
    init_none_hash(sha256)
    ours, stock = map(hash_requests, (make_block_hasher(BLOCK_SIZE), get_request_block_hasher(BLOCK_SIZE, sha256)))
    assert 100 < len(set(ours)) == len(set(stock)) == len(set(zip(ours, stock, strict=True))) < len(ours) - 100
