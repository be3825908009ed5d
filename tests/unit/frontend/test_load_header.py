"""The ORCA load header."""

import httpx
import pytest
from starlette.datastructures import Headers
from starlette.responses import JSONResponse

from elastic_daemon.frontend.load_metrics import GroupLoad, OrcaLoadHeader

FORMAT_HEADER = "endpoint-load-metrics-format"


async def echo_format(scope, receive, send):
    await JSONResponse(Headers(scope=scope).get(FORMAT_HEADER))(scope, receive, send)


@pytest.mark.parametrize(
    ("load_format", "expected", "forwarded"),
    [
        ("TEXT", ["TEXT named_metrics.num_requests_waiting=3.0, named_metrics.kv_cache_usage_perc=0.25"], None),
        ("json", ['JSON {"named_metrics": {"num_requests_waiting": 3.0, "kv_cache_usage_perc": 0.25}}'], None),
        ("BIN", [], "BIN"),
        (None, [], None),
    ],
)
async def test_header_uses_requested_format_and_hides_request_from_vllm(load_format, expected, forwarded):
    transport = httpx.ASGITransport(OrcaLoadHeader(echo_format, lambda: GroupLoad(3, 0.25)))
    async with httpx.AsyncClient(transport=transport, base_url="http://x") as client:
        response = await client.post("/v1/completions", headers={FORMAT_HEADER: load_format} if load_format else {})
    assert (response.headers.get_list("endpoint-load-metrics"), response.json()) == (expected, forwarded)
