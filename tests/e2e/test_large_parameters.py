"""Parameters for which model runner V2 has no room end no rank, in either runner."""

import httpx
import pytest

from elastic_daemon.vllm_compat.by_version import VLLM
from tests.e2e.cluster import Cluster
from tests.e2e.conftest import _short

pytestmark = pytest.mark.e2e

TOO_LONG = 200 if VLLM.has_runner_v1 else 400
"""Model runner V1, which CPUs take where there is one, has room for any number."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(_short(tmp_path_factory), "--data-parallel-size", "2") as running:
        yield running


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        ({"allowed_token_ids": [40] * 1024}, 200),
        ({"allowed_token_ids": [40] * 1025, "n": 2}, TOO_LONG),
        ({"seed": 2**63 - 1, "n": 2}, 200),
    ],
)
def test_it_is_served_or_refused(cluster, fields, status):
    body = {"model": "tiny-moe", "prompt": "count", "max_tokens": 2, **fields}
    answer = httpx.post(f"{cluster.url}/v1/completions", json=body, timeout=120)
    assert answer.status_code == status, answer.text
    assert not cluster.events("rank_excluded")
    cluster.wait_for(lambda: cluster.health()["in_flight"] == 0)
