"""Parameters that an engine would end on, as those for which model runner V2 has no room, are refused."""

import json

import httpx
import openai
import pytest

from elastic_daemon.vllm_compat.by_version import VLLM
from tests.e2e.cluster import Cluster
from tests.e2e.conftest import _short

pytestmark = pytest.mark.e2e

TOO_LONG = 200 if VLLM.has_runner_v1 else 400
"""Model runner V1, which CPUs take where there is one, has room for any number."""
STORE = {"VLLM_ENABLE_RESPONSES_API_STORE": "1"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(_short(tmp_path_factory), "--data-parallel-size", "2", env=STORE) as running:
        yield running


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
        ({"stop": "\ud83d"}, 400),
        ({"request_id": "\ud83d"}, 400),
        ({"vllm_xargs": {"own": 2**64}}, 400),
    ],
)
def test_it_is_served_or_refused(cluster, fields, status):
    body = {"model": "tiny-moe", "prompt": "count", "max_tokens": 2, **fields}
    kind = {"content-type": "application/json"}
    answer = httpx.post(f"{cluster.url}/v1/completions", content=json.dumps(body), headers=kind, timeout=120)
    assert answer.status_code == status, answer.text
    assert not cluster.events("rank_excluded")
    cluster.wait_for(lambda: cluster.health()["in_flight"] == 0)


def test_a_response_that_is_refused_after_it_has_begun_ends_as_failed(cluster):
    """A client would take a cut stream for a crash and ask again, and wait for ever for one in the background."""
    asked = {"model": "tiny-moe", "input": "count", "extra_body": {"stop_token_ids": [500]}}
    with openai.OpenAI(base_url=f"{cluster.url}/v1", api_key="none", max_retries=0, timeout=30) as client:
        for background in (False, True):
            with pytest.raises(openai.APIError, match="out-of-vocab") as refused:
                list(client.responses.create(stream=True, background=background, **asked))
            assert refused.value.body["code"] == 400
        stored = client.responses.create(background=True, **asked)
        cluster.wait_for(lambda: client.responses.retrieve(stored.id).status == "failed", 30)
