"""Validation of `kv_transfer_params`, and which requests may read remote blocks."""

import contextlib
import time
from typing import Any

import pytest
from transformers import Qwen3OmniMoeConfig, Qwen3VLMoeConfig
from vllm.sampling_params import SamplingParams
from vllm.v1.engine import EngineCoreRequest

from elastic_daemon.frontend.middleware.hold_gate import ARRIVAL_TIME
from elastic_daemon.frontend.requests.disaggregated import InvalidTransferParamsError, RemotePrefillGuard
from elastic_daemon.vllm_compat.config.multimodal import get_placeholder_token_ids
from elastic_daemon.vllm_compat.requests.resume_request import make_resume_params, without_remote_blocks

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
"""As returned by vLLM 0.32."""


def request(transfer: Any) -> EngineCoreRequest:
    extra = {"own": 1} if transfer is None else {"own": 1, "kv_transfer_params": transfer}
    return EngineCoreRequest("r", [1, 2], None, SamplingParams(extra_args=extra), None, time.time(), None, None, None)


def reads_remote_blocks(validated: EngineCoreRequest) -> bool:
    assert validated.sampling_params is not None
    assert validated.sampling_params.extra_args is not None
    assert validated.sampling_params.extra_args["own"] == 1
    return bool(validated.sampling_params.extra_args["kv_transfer_params"]["do_remote_prefill"])


def test_blocks_are_read_once_and_within_the_lease() -> None:
    guard = RemotePrefillGuard(lease_s=7.5)
    first, again, other, late = (request(BLOCKS | {"remote_request_id": name}) for name in "aabc")
    for candidate in (first, again, other):
        guard.validate(candidate)
    assert (reads_remote_blocks(first), reads_remote_blocks(again), reads_remote_blocks(other)) == (True, False, True)
    token = ARRIVAL_TIME.set(time.monotonic() - 8)
    guard.validate(late)
    ARRIVAL_TIME.reset(token)
    assert not reads_remote_blocks(late)


def test_moved_request_does_not_read_remote_blocks() -> None:
    params = request(BLOCKS).sampling_params
    moved = without_remote_blocks(params)
    assert moved is not None
    assert not moved.extra_args["kv_transfer_params"]["do_remote_prefill"]
    assert params.extra_args["kv_transfer_params"] == BLOCKS
    assert make_resume_params(moved, [7]).extra_args["kv_transfer_params"] == moved.extra_args["kv_transfer_params"]
    plain = request(None).sampling_params
    assert without_remote_blocks(plain) is plain


@pytest.mark.parametrize(
    ("transfer", "pattern"),
    [
        ("text", "object"),
        ({"do_remote_decode": True}, "do_remote_decode.*kv_consumer"),
        ({"do_remote_prefill": True, "remote_block_ids": [[1]]}, "missing required field `remote_engine_id`"),
        (BLOCKS | {"remote_port": "5600"}, "Expected `int`"),
        (BLOCKS | {"remote_block_ids": [[-1]]}, ">= 0"),
        (BLOCKS | {"remote_lease_extension": "long"}, "Expected `float"),
        (BLOCKS | {"remote_registration_generation": None}, "Expected `int`"),
        (BLOCKS | {"tp_size": 1 << 30}, "<= 1024"),
    ],
)
def test_invalid_transfer_params_are_rejected(transfer: Any, pattern: str) -> None:
    guard = RemotePrefillGuard(lease_s=7.5)
    with pytest.raises(InvalidTransferParamsError, match=pattern) as rejected:
        guard.validate(request(transfer))
    assert rejected.value.http_status == 400
    assert not guard.claim_for_release(request(transfer))


def test_producer_accepts_remote_decode() -> None:
    incoming = request({"do_remote_decode": True})
    RemotePrefillGuard(lease_s=7.5, is_producer=True).validate(incoming)
    assert incoming.sampling_params == request({"do_remote_decode": True}).sampling_params


def test_rejected_request_blocks_are_released_once() -> None:
    guard = RemotePrefillGuard(lease_s=7.5)
    assert guard.claim_for_release(request(BLOCKS))
    assert not guard.claim_for_release(request(BLOCKS))
    assert not guard.claim_for_release(request({"do_remote_prefill": True}))


@pytest.mark.parametrize(
    ("prompt", "extra_params", "mm_features", "rejected"),
    [
        ([1, 9, 9, 9, 9, 2], {}, None, True),
        ([1, 2], {"mrope_position_delta": -240}, None, True),
        ([1, 9, 9, 9, 9, 2], {"mrope_position_delta": -2}, ["an image"], False),
        ([9, 1, 1, 1, 1, 9], {"mrope_position_delta": 0}, None, False),
    ],
)
def test_placeholders_require_multimodal_inputs(prompt, extra_params, mm_features, rejected):
    validate = RemotePrefillGuard(
        7.5, placeholder_ids=get_placeholder_token_ids(Qwen3VLMoeConfig(image_token_id=9))
    ).validate
    incoming = request({**BLOCKS, **extra_params})
    incoming.prompt_token_ids, incoming.mm_features = prompt, mm_features
    with pytest.raises(InvalidTransferParamsError, match="multimodal") if rejected else contextlib.nullcontext():
        validate(incoming)


def test_placeholder_ids_are_found_in_nested_configs():
    config = Qwen3OmniMoeConfig()
    thinker = config.thinker_config
    assert get_placeholder_token_ids(config) >= {thinker.image_token_id, thinker.video_token_id, thinker.audio_token_id}
