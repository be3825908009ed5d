"""Different API keys share no cached prefix."""

import httpx
import pytest

from elastic_daemon.frontend.middleware.json_body import LARGE_BODY_BYTES
from tests.e2e.cluster import Cluster

pytestmark = pytest.mark.e2e


@pytest.mark.newer_vllm(slow=True)
def test_one_key_cannot_test_what_another_has_sent(tmp_path):
    flags = ("--data-parallel-size", "1", "--survive-losses", "0", "--api-key", "first", "--api-key", "second")
    with Cluster(tmp_path / "run", *flags) as cluster:

        def cached_tokens(headers, **fields):
            body = {"input": "add 1 + 2 " * 50, "max_output_tokens": 1, **fields}
            response = httpx.post(f"{cluster.url}/v1/responses", json=body, headers=headers, timeout=120)
            return response.raise_for_status().json()["usage"]["input_tokens_details"]["cached_tokens"]

        first, second = {"Authorization": "Bearer first"}, {"Authorization": "Bearer second"}
        for fields in ({}, {"cache_salt": "shared"}, {"cache_salt": "large", "user": " " * LARGE_BODY_BYTES}):
            assert [cached_tokens(headers, **fields) for headers in (first, second)] == [0, 0]
            assert cached_tokens({"x-api-key": "first"}, **fields) > 0
