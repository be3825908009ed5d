"""What is before the guard: pages of other origins that see refusals, and paths that probes ask for by themselves."""

from __future__ import annotations

from typing import Any

import httpx
import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from elastic_daemon.api.auth import AuthMiddleware, AuthRules
from elastic_daemon.api.cors import CORS_DEFAULTS, ErrorCorsMiddleware, parse_cors_flags
from elastic_daemon.api.limits import SizeLimitMiddleware
from elastic_daemon.api.paths import PathAliasMiddleware

PAGE = "https://chat.example"
METHODS = ["GET", "HEAD", "POST", "OPTIONS"]


async def answer(request: Request) -> Response:
    return PlainTextResponse(f"{request.method} {request.url.path}")


def client(allowed: dict[str, Any], keys: tuple[str, ...] = ("one",), root: str | None = None) -> httpx.AsyncClient:
    app = Starlette(routes=[Route("/{path:path}", answer, methods=METHODS)])
    guarded = SizeLimitMiddleware(AuthMiddleware(app, AuthRules(keys, loopback=True)), 2000)
    whole = PathAliasMiddleware(ErrorCorsMiddleware(guarded, {**CORS_DEFAULTS, **allowed}), root)
    return httpx.AsyncClient(transport=httpx.ASGITransport(whole), base_url="http://test", headers={"Origin": PAGE})


async def test_allowed_pages_see_refusals_too() -> None:
    async with client({"allowed_origins": [PAGE]}) as http:
        key = {"Authorization": "Bearer one"}
        for headers, content, status in (({}, b"", 401), (key, b"x" * 2001, 413), (key, b"x", 200)):
            said = await http.post("/v1/completions", headers=headers, content=content)
            assert said.status_code == status
            assert said.headers["access-control-allow-origin"] == PAGE
            assert said.headers.get_list("vary") == ["Origin"]
        other = await http.post("/v1/completions", headers={**key, "Origin": "https://evil.example"})
        assert "access-control-allow-origin" not in other.headers
        asked = {"Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "authorization"}
        assert (await http.options("/v1/completions", headers=asked)).status_code == 200
        for path in ("/health", "/health/", "/events", "/events/", "/"):
            read = await http.get(path, headers=key)
            assert read.is_success and "access-control-allow-origin" not in read.headers, path
            assert "access-control-allow-origin" not in (await http.options(path, headers={**key, **asked})).headers


async def test_without_allowed_origins_nothing_is_added() -> None:
    async with client({}) as http:
        assert not {"access-control-allow-origin", "vary"} & (await http.post("/v1/completions")).headers.keys()


@pytest.mark.parametrize(
    ("flags", "allowed"),
    [
        ([], {}),
        (["--model", "x", "--allowed-origins", '["https://a"]'], {"allowed_origins": ["https://a"]}),
        (['--allowed_origins=["*"]', "--allow-credentials"], {"allowed_origins": ["*"], "allow_credentials": True}),
        (["--allowed-headers", "nonsense"], {}),
        (["--allowed-origins"], {}),
    ],
)
def test_flags_that_vllm_has_not_read_yet(flags: list[str], allowed: dict[str, Any]) -> None:
    assert parse_cors_flags(flags) == {**CORS_DEFAULTS, **allowed}


async def test_probes_that_nobody_has_told_a_path() -> None:
    async with client({}, keys=()) as http:
        for method, path, meant in (
            ("OPTIONS", "/", "/readyz"),
            ("GET", "/", "/readyz"),
            ("GET", "/livez/", "/livez"),
            ("GET", "/metrics/", "/metrics"),
            ("GET", "/events/?since=3", "/events"),
            ("GET", "/v1/models/", "/v1/models/"),
            ("GET", "/livez//", "/livez//"),
            ("GET", "/operations/op-1/", "/operations/op-1/"),
            ("GET", "/ping", "/health"),
            ("POST", "/", "/"),
            ("POST", "/scale_elastic_ep/", "/scale_elastic_ep/"),
        ):
            assert (await http.request(method, path)).text == f"{method} {meant}"
        assert (await http.post("/ping", json={})).text == "GET /health", "SageMaker may ask so"


async def test_a_browser_finds_the_dashboard() -> None:
    async with client({}) as http:
        accept = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"}
        for path in ("/", "/dashboard/"):
            sent_on = await http.get(path, headers=accept)
            assert sent_on.status_code == 307
            assert str(sent_on.next_request.url if sent_on.next_request else "") == "http://test/dashboard"


async def test_the_guard_checks_what_is_answered() -> None:
    async with client({}) as http:
        assert [(await http.get(path)).status_code for path in ("/", "/readyz/", "/events/")] == [200, 200, 401]


@pytest.mark.parametrize("root", ["/llm", "/llm/"])
async def test_probes_below_the_root_path_need_no_key(root: str) -> None:
    async with client({}, root=root) as http:
        for method, path, meant in (
            ("GET", "/llm/livez", "/livez"),
            ("GET", "/llm/metrics/", "/metrics"),
            ("GET", "/llm/ready", "/readyz"),
            ("GET", "/livez", "/livez"),
        ):
            assert (await http.request(method, path)).text == f"{method} {meant}"
        assert (await http.get("/llm/v1/models")).status_code == 401


async def test_only_probes_lose_the_root_path() -> None:
    async with client({}, keys=(), root="/llm") as http:
        assert (await http.get("/llm/health")).text == (await http.post("/llm/ping")).text == "GET /health"
        for path in ("/llm/v1/models", "/llm/experts/verify", "/llm/", "/llm", "/llmhealth", "/llm/llm/health"):
            assert (await http.get(path)).text == f"GET {path}"
        assert (await http.post("/llm/scale_elastic_ep")).text == "POST /llm/scale_elastic_ep"
