"""Request parameters that would crash an engine, such as those beyond model runner V2's buffers, are refused."""

import json

import httpx
import openai
import pytest

from elastic_daemon.vllm_compat.by_version import VLLM

pytestmark = [pytest.mark.e2e, pytest.mark.newer_vllm]

TOO_LONG = 200 if VLLM.has_runner_v1 else 400
"""The status for an oversized list. Model runner V1, which CPUs use where it exists, has no limit."""


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        ({"allowed_token_ids": [40] * 1024}, 200),
        ({"allowed_token_ids": [40] * 1025, "n": 2}, TOO_LONG),
        ({"seed": 2**63 - 1, "n": 2}, 200),
        ({"vllm_xargs": {"kv_transfer_params": 0}}, 400),
        ({"vllm_xargs": {"kv_transfer_params": "x"}}, 400),
        ({"vllm_xargs": {"ec_transfer_params": [1]}}, 400),
        ({"stop": "\U0001f600", "vllm_xargs": {"own": 2**64 - 1}}, 200),
        ({"stop": "\ud83d"}, 200),
        ({"request_id": "\ud83d"}, 200),
        ({"vllm_xargs": {"own": 2**64}}, 400),
    ],
)
def test_parameter_is_served_or_refused_without_a_crash(cluster, fields, status):
    body = {"model": "tiny-moe", "prompt": "count", "max_tokens": 2, **fields}
    kind = {"content-type": "application/json"}
    response = httpx.post(f"{cluster.url}/v1/completions", content=json.dumps(body), headers=kind, timeout=120)
    assert response.status_code == status, response.text
    assert not cluster.events("rank_excluded")
    cluster.wait_for(lambda: cluster.health()["in_flight"] == 0)


def test_response_refused_after_it_has_started_ends_as_failed(cluster):
    """A client would retry a truncated stream as a crash, and wait forever for a background response."""
    fields = {"model": "tiny-moe", "input": "count", "extra_body": {"stop_token_ids": [500]}}
    with openai.OpenAI(base_url=f"{cluster.url}/v1", api_key="none", max_retries=0, timeout=30) as client:
        for background in (False, True):
            with pytest.raises(openai.APIError, match="out-of-vocab") as refused:
                list(client.responses.create(stream=True, background=background, **fields))
            assert refused.value.body["code"] == 400
        stored = client.responses.create(background=True, **fields)
        cluster.wait_for(lambda: client.responses.retrieve(stored.id).status == "failed", 30)
