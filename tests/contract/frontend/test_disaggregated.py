"""What requests may say of blocks that another server has prefilled, and who may read them."""

from __future__ import annotations

import contextlib
import time
from typing import Any

import pytest
from transformers import Qwen3OmniMoeConfig, Qwen3VLMoeConfig
from vllm.sampling_params import SamplingParams
from vllm.v1.engine import EngineCoreRequest

from elastic_daemon.frontend.middleware.hold_gate import ARRIVAL_TIME
from elastic_daemon.frontend.requests.disaggregated import InvalidTransferParamsError, RemotePrefillGuard
from elastic_daemon.vllm_compat.multimodal import get_placeholder_token_ids
from elastic_daemon.vllm_compat.resume_request import make_resume_params, without_remote_blocks

pytestmark = pytest.mark.contract

BLOCKS = {
    "do_remote_prefill": True,
    "do_remote_decode": False,
    "remote_block_ids": [[1, 2, 3]],
    "remote_engine_id": "engine",
    "remote_request_id": "cmpl-1",
    "remote_host": "10.0.0.1",
    "remote_port": 5600,
    "tp_size": 1,
    "dcp_size": 1,
    "pp_size": 1,
    "remote_num_tokens": 40,
    "remote_blocks_expiry_time": None,
    "transfer_mode": "pull",
    "remote_prefill_cached_tokens": 0,
}
"""As vLLM 0.32 answers."""


def request(transfer: Any) -> EngineCoreRequest:
    extra = {"own": 1} if transfer is None else {"own": 1, "kv_transfer_params": transfer}
    return EngineCoreRequest("r", [1, 2], None, SamplingParams(extra_args=extra), None, time.time(), None, None, None)


def reads(judged: EngineCoreRequest) -> bool:
    assert judged.sampling_params is not None
    assert judged.sampling_params.extra_args is not None
    assert judged.sampling_params.extra_args["own"] == 1
    return bool(judged.sampling_params.extra_args["kv_transfer_params"]["do_remote_prefill"])


def test_one_request_reads_them_and_only_soon() -> None:
    prefilled = RemotePrefillGuard(lease_s=7.5)
    first, again, other, late = (request(BLOCKS | {"remote_request_id": name}) for name in "aabc")
    for one in (first, again, other):
        prefilled.validate(one)
    assert (reads(first), reads(again), reads(other)) == (True, False, True)
    token = ARRIVAL_TIME.set(time.monotonic() - 8)
    prefilled.validate(late)
    ARRIVAL_TIME.reset(token)
    assert not reads(late)


def test_a_request_that_moves_does_not_read_them() -> None:
    params = request(BLOCKS).sampling_params
    moved = without_remote_blocks(params)
    assert moved is not None
    assert not moved.extra_args["kv_transfer_params"]["do_remote_prefill"]
    assert params.extra_args["kv_transfer_params"] == BLOCKS
    assert make_resume_params(moved, [7]).extra_args["kv_transfer_params"] == moved.extra_args["kv_transfer_params"]
    plain = request(None).sampling_params
    assert without_remote_blocks(plain) is plain


@pytest.mark.parametrize(
    ("transfer", "why"),
    [
        ("text", "object"),
        ({"do_remote_decode": True}, "prefills for no other one"),
        ({"do_remote_prefill": True, "remote_block_ids": [[1]]}, "missing required field `remote_engine_id`"),
        (BLOCKS | {"remote_port": "5600"}, "Expected `int`"),
        (BLOCKS | {"remote_block_ids": [[-1]]}, ">= 0"),
        (BLOCKS | {"remote_lease_extension": "long"}, "Expected `float"),
        (BLOCKS | {"remote_registration_generation": None}, "Expected `int`"),
        (BLOCKS | {"tp_size": 1 << 30}, "<= 1024"),
    ],
)
def test_what_would_end_a_rank_is_refused(transfer: Any, why: str) -> None:
    prefilled = RemotePrefillGuard(lease_s=7.5)
    with pytest.raises(InvalidTransferParamsError, match=why) as refused:
        prefilled.validate(request(transfer))
    assert refused.value.http_status == 400
    assert not prefilled.claim_for_release(request(transfer))


def test_a_server_that_is_read_prefills() -> None:
    asked = request({"do_remote_decode": True})
    RemotePrefillGuard(lease_s=7.5, is_producer=True).validate(asked)
    assert asked.sampling_params == request({"do_remote_decode": True}).sampling_params


def test_blocks_of_a_refused_request_can_be_freed_once() -> None:
    prefilled = RemotePrefillGuard(lease_s=7.5)
    assert prefilled.claim_for_release(request(BLOCKS))
    assert not prefilled.claim_for_release(request(BLOCKS))
    assert not prefilled.claim_for_release(request({"do_remote_prefill": True}))


@pytest.mark.parametrize(
    ("prompt", "said", "pictures", "refused"),
    [
        ([1, 9, 9, 9, 9, 2], {}, None, True),
        ([1, 2], {"mrope_position_delta": -240}, None, True),
        ([1, 9, 9, 9, 9, 2], {"mrope_position_delta": -2}, ["a picture"], False),
        ([9, 1, 1, 1, 1, 9], {"mrope_position_delta": 0}, None, False),
    ],
)
def test_a_prompt_has_to_bring_its_pictures(prompt, said, pictures, refused):
    judge = RemotePrefillGuard(
        7.5, placeholder_ids=get_placeholder_token_ids(Qwen3VLMoeConfig(image_token_id=9))
    ).validate
    asked = request({**BLOCKS, **said})
    asked.prompt_token_ids, asked.mm_features = prompt, pictures
    with pytest.raises(InvalidTransferParamsError, match="pictures") if refused else contextlib.nullcontext():
        judge(asked)


def test_placeholders_are_found_in_parts_of_a_configuration_too():
    config = Qwen3OmniMoeConfig()
    thinker = config.thinker_config
    assert get_placeholder_token_ids(config) >= {thinker.image_token_id, thinker.video_token_id, thinker.audio_token_id}
