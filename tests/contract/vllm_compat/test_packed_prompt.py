"""A request that brings packed tokens and block hashes is the same to a rank as one that brings a list."""

import pickle

import pytest
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import sha256
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.engine import EngineCoreRequest
from vllm.v1.request import Request
from vllm.v1.serial_utils import MsgpackDecoder, MsgpackEncoder

from elastic_daemon.frontend.engine.request_digest import digest_request
from elastic_daemon.rank.engine.block_hashes import make_block_hasher
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.requests.packed_prompt import (
    HASHES_KEY,
    TokenArray,
    continue_known_hashes,
    encode_hashes,
    pack_prompt,
    with_extra_bytes,
)
from tests.contract.frontend.fake_engines import request

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

PROMPT, BLOCK_SIZE = list(range(70_000, 73_003)), 16


def make_request(prompt=PROMPT, **params):
    made = request("r")
    made.prompt_token_ids, made.sampling_params, made.cache_salt = list(prompt), SamplingParams(**params), "salt"
    return made


def admit(sent, hasher):
    received = MsgpackDecoder(EngineCoreRequest).decode(MsgpackEncoder().encode(VLLM.to_wire_request(sent)))
    return Request.from_engine_core_request(VLLM.from_wire_request(received), hasher)


@pytest.mark.parametrize("hasher", [make_block_hasher(BLOCK_SIZE), get_request_block_hasher(BLOCK_SIZE, sha256)])
def test_a_moved_request_hashes_only_its_output(hasher):
    def count_new_hashes(admitted):
        computed.extend(hashes := hasher(admitted))
        return hashes

    init_none_hash(sha256)
    computed, first, packed = [], admit(make_request(), hasher), pack_prompt(make_request())
    packed.sampling_params = with_extra_bytes(packed.sampling_params, HASHES_KEY, encode_hashes(first))
    moved = admit(packed, continue_known_hashes(count_new_hashes))
    for admitted in (first, moved):
        admitted.append_output_token_ids(list(range(2 * BLOCK_SIZE)))
    assert moved.block_hashes == first.block_hashes and len(computed) == 2
    assert list(moved.all_token_ids) == list(first.all_token_ids) and moved.prompt_token_ids == PROMPT
    assert moved.sampling_params.extra_args is None


def test_a_client_cannot_give_hashes():
    hasher = continue_known_hashes(make_block_hasher(BLOCK_SIZE))
    init_none_hash(sha256)
    forged = admit(make_request(extra_args={HASHES_KEY: "text"}), hasher)
    assert forged.block_hashes == admit(make_request(), hasher).block_hashes


def test_the_digest_covers_every_token_in_both_forms():
    other = make_request([*PROMPT[:1500], 1, *PROMPT[1501:]])
    assert digest_request(make_request()) == digest_request(pack_prompt(make_request()))
    assert digest_request(make_request()) != digest_request(pack_prompt(other))


def test_token_array_reads_like_a_list():
    tokens = TokenArray("i", [1, 2, 3])
    longer = pickle.loads(pickle.dumps(tokens)).copy()
    longer += [4]
    assert (tokens, longer, longer[1:3], longer[-1]) == ([1, 2, 3], [1, 2, 3, 4], [2, 3], 4) and tokens != longer
    assert ([0] + tokens, tokens + [9]) == ([0, 1, 2, 3], [1, 2, 3, 9])  # noqa: RUF005 (the operator is under test)
