"""The header with the load of the server, for balancers that ask for it."""

from __future__ import annotations

import httpx
import pytest
from starlette.datastructures import Headers
from starlette.responses import JSONResponse

from elastic_daemon.frontend.load_metrics import GroupLoad, OrcaLoadHeader

ASKED = "endpoint-load-metrics-format"


async def tells_what_it_is_asked(scope, receive, send):
    await JSONResponse(Headers(scope=scope).get(ASKED))(scope, receive, send)


@pytest.mark.parametrize(
    ("form", "told", "handed_on"),
    [
        ("TEXT", ["TEXT named_metrics.num_requests_waiting=3.0, named_metrics.kv_cache_usage_perc=0.25"], None),
        ("json", ['JSON {"named_metrics": {"num_requests_waiting": 3.0, "kv_cache_usage_perc": 0.25}}'], None),
        ("BIN", [], "BIN"),
        (None, [], None),
    ],
)
async def test_it_is_told_in_the_form_that_is_asked_for_and_not_by_vllm_too(form, told, handed_on):
    transport = httpx.ASGITransport(OrcaLoadHeader(tells_what_it_is_asked, lambda: GroupLoad(3, 0.25)))
    async with httpx.AsyncClient(transport=transport, base_url="http://x") as client:
        answer = await client.post("/v1/completions", headers={ASKED: form} if form else {})
    assert (answer.headers.get_list("endpoint-load-metrics"), answer.json()) == (told, handed_on)
