"""The front end's prefix keys agree with vLLM's block hashes, and the engine client routes by them."""

import asyncio
from itertools import combinations, count

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from vllm.lora.request import LoRARequest
from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import sha256
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.engine import EngineCoreRequest
from vllm.v1.metrics.stats import PrefixCacheStats, SchedulerStats
from vllm.v1.request import Request
from vllm.v1.serial_utils import MsgpackDecoder, MsgpackEncoder

from elastic_daemon.frontend.engine.request_prefix import make_prefix_keys
from elastic_daemon.frontend.requests.prefix_index import PrefixIndex, match_prefix
from elastic_daemon.vllm_compat.by_version import VLLM
from tests.contract.frontend.engine_client_harness import RANKS, A, B, C
from tests.contract.frontend.fake_engines import TIMEOUT_S, request

pytestmark = pytest.mark.newer_vllm

BLOCK, PROMPT = 64, list(range(1000, 1256))
NUMBERS = count()


def make(**fields):
    return replace(request(f"r{next(NUMBERS)}"), **{"prompt_token_ids": PROMPT} | fields)


def relayed(original):
    """Return the request as the front end receives it from an API server."""
    frames = MsgpackEncoder().encode(VLLM.to_wire_request(original))
    return MsgpackDecoder(EngineCoreRequest).decode([bytearray(frame) for frame in frames])


def image(identifier, offset):
    position = PlaceholderRange(offset=offset, length=40)
    return [MultiModalFeatureSpec(data=None, modality="image", identifier=identifier, mm_position=position)]


def embeddings(changed_row=None):
    values = torch.randn(len(PROMPT), 32, generator=torch.Generator().manual_seed(0)).bfloat16()
    if changed_row is not None:
        values[changed_row] += 1
    return values


def shared_tokens(first, second):
    index = PrefixIndex()
    index.add(make_prefix_keys(first), None)
    return match_prefix(make_prefix_keys(second), {0: index}).tokens


def test_requests_share_what_they_share_in_vllm():
    init_none_hash(sha256)
    is_token = [position < 100 for position in range(len(PROMPT))]
    variants = {
        "plain": {},
        "empty salt": {"cache_salt": ""},
        "other token": {"prompt_token_ids": [*PROMPT[:200], 7, *PROMPT[201:]]},
        **{f"salt {salt}": {"cache_salt": salt} for salt in "ab"},
        **{f"adapter {name}": {"lora_request": LoRARequest(name, ord(name), f"/{name}")} for name in "ab"},
        **{f"image {name} at {at}": {"mm_features": image(name, at)} for name in "ab" for at in (64, 70, 130)},
        **{f"embeddings {row}": {"prompt_token_ids": None, "prompt_embeds": embeddings(row)} for row in (None, 70)},
        **{f"mixed {row}": {"prompt_embeds": embeddings(row), "prompt_is_token_ids": is_token} for row in (None, 140)},
    }
    requests = {name: make(**fields) for name, fields in variants.items()}
    hasher = get_request_block_hasher(BLOCK, sha256)
    hashes = {
        name: set(Request.from_engine_core_request(VLLM.to_wire_request(item), hasher).block_hashes)
        for name, item in requests.items()
    }
    for first, second in combinations(requests, 2):
        expected = BLOCK * len(hashes[first] & hashes[second])
        assert shared_tokens(requests[first], requests[second]) == expected, (first, second)
    for name, item in requests.items():
        assert shared_tokens(item, relayed(item)) == len(PROMPT), name


def test_unaligned_token_array_is_read():
    tokens = np.frombuffer(b"\0" + np.array(PROMPT, np.int32).tobytes(), np.int32, offset=1)
    assert shared_tokens(make(), make(prompt_token_ids=tokens)) == len(PROMPT)


def test_prompt_logprobs_fill_the_cache_but_read_it_only_when_resumed():
    scored = make(sampling_params=SamplingParams(prompt_logprobs=1))
    assert (shared_tokens(make(), scored), shared_tokens(scored, make())) == (0, len(PROMPT))
    resumed = make_prefix_keys(scored)
    resumed.output = [7]
    assert resumed.readable_tokens == len(PROMPT) + 1


async def add(harness, **fields):
    await harness.client.add_request_async(added := make(**fields))
    return harness.client.ledger.get(added.request_id).owner


@pytest.mark.parametrize(
    ("event", "owner"), [(None, B), ("no prefix caching", A), ("cache reset", A), ("restart", A), ("other restart", B)]
)
async def test_next_turn_follows_a_pinned_request(harness, event, owner):
    """The prompt is too short to count, so only the generated tokens can match."""
    harness.client.vllm_config.cache_config.enable_prefix_caching = event != "no prefix caching"
    harness.connect(A, B, C)
    await harness.serve(RANKS)
    await harness.client.add_request_async(first := make(prompt_token_ids=PROMPT[:3], data_parallel_rank=1))
    for tokens, finished in ((PROMPT[3:4], False), (PROMPT[4:200], False), (PROMPT[200:201], True)):
        await harness.engines[B].send_tokens(first.request_id, *tokens, finished=finished)
        await harness.delivered()
    if event == "cache reset":
        await harness.engines[B].report_stats(SchedulerStats(prefix_cache_stats=PrefixCacheStats(reset=True)))
        await asyncio.wait_for(harness.client.get_output_async(), TIMEOUT_S)
    elif event in ("restart", "other restart"):
        harness.epoch += 1
        await harness.serve({A: 0, C: 1} if event == "restart" else {C: 0, B: 1})
    assert await add(harness) == owner


async def test_cache_reset_keeps_current_requests(harness):
    """A new rank reports the reset after its self-test together with its first step."""
    harness.connect(A, B)
    await harness.serve(RANKS)
    await add(harness, data_parallel_rank=1)
    await harness.engines[B].report_stats(SchedulerStats(prefix_cache_stats=PrefixCacheStats(reset=True)))
    await asyncio.wait_for(harness.client.get_output_async(), TIMEOUT_S)
    assert await add(harness) == B
