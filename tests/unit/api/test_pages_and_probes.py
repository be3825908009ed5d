"""The middleware in front of authentication: CORS headers on errors, and path aliases."""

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

ORIGIN = "https://chat.example"
METHODS = ["GET", "HEAD", "POST", "OPTIONS"]


async def echo(request: Request) -> Response:
    return PlainTextResponse(f"{request.method} {request.url.path}")


def client(allowed: dict[str, Any], keys: tuple[str, ...] = ("one",), root: str | None = None) -> httpx.AsyncClient:
    app = Starlette(routes=[Route("/{path:path}", echo, methods=METHODS)])
    guarded = SizeLimitMiddleware(AuthMiddleware(app, AuthRules(keys, loopback=True)), 2000)
    stack = PathAliasMiddleware(ErrorCorsMiddleware(guarded, {**CORS_DEFAULTS, **allowed}), root)
    return httpx.AsyncClient(
        transport=httpx.ASGITransport(stack), base_url="http://localhost", headers={"Origin": ORIGIN}
    )


async def test_errors_have_cors_headers_for_allowed_origins() -> None:
    async with client({"allowed_origins": [ORIGIN]}) as http:
        key = {"Authorization": "Bearer one"}
        for headers, content, status in (({}, b"", 401), (key, b"x" * 2001, 413), (key, b"x", 200)):
            response = await http.post("/v1/completions", headers=headers, content=content)
            assert response.status_code == status
            assert response.headers["access-control-allow-origin"] == ORIGIN
            assert response.headers.get_list("vary") == ["Origin"]
        other = await http.post("/v1/completions", headers={**key, "Origin": "https://evil.example"})
        assert "access-control-allow-origin" not in other.headers
        preflight = {"Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "authorization"}
        assert (await http.options("/v1/completions", headers=preflight)).status_code == 200
        for path in ("/health", "/health/", "/events", "/events/", "/"):
            read = await http.get(path, headers=key)
            assert read.is_success and "access-control-allow-origin" not in read.headers, path
            assert "access-control-allow-origin" not in (await http.options(path, headers={**key, **preflight})).headers


async def test_no_cors_headers_without_allowed_origins() -> None:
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
def test_parse_cors_flags(flags: list[str], allowed: dict[str, Any]) -> None:
    assert parse_cors_flags(flags) == {**CORS_DEFAULTS, **allowed}


async def test_path_aliases() -> None:
    async with client({}, keys=()) as http:
        for method, path, resolved in (
            ("OPTIONS", "/", "/readyz"),
            ("GET", "/", "/readyz"),
            ("GET", "/livez/", "/livez"),
            ("GET", "/metrics/", "/metrics"),
            ("GET", "/events/?since=3", "/events"),
            ("GET", "/v1/models/", "/v1/models/"),
            ("GET", "/livez//", "/livez//"),
            ("GET", "/operations/op-1/", "/operations/op-1/"),
            ("GET", "/ping", "/health"),
            ("GET", "/health_generate?timeout_s=5", "/health"),
            ("GET", "/health_generate/", "/health"),
            ("POST", "/health_generate", "/health_generate"),
            ("GET", "/ready/", "/readyz"),
            ("POST", "/", "/"),
            ("POST", "/scale_elastic_ep/", "/scale_elastic_ep/"),
        ):
            assert (await http.request(method, path)).text == f"{method} {resolved}"
        assert (await http.post("/ping", json={})).text == "GET /health", "SageMaker may use POST"


async def test_browser_is_redirected_to_the_dashboard() -> None:
    async with client({}) as http:
        accept = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"}
        for path in ("/", "/dashboard/"):
            redirect = await http.get(path, headers=accept)
            assert redirect.status_code == 307
            assert str(redirect.next_request.url if redirect.next_request else "") == "http://localhost/dashboard"


async def test_auth_checks_the_resolved_path() -> None:
    async with client({}) as http:
        assert [(await http.get(path)).status_code for path in ("/", "/readyz/", "/events/")] == [200, 200, 401]


@pytest.mark.parametrize("root", ["/llm", "/llm/"])
async def test_probes_under_the_root_path_need_no_key(root: str) -> None:
    async with client({}, root=root) as http:
        for method, path, resolved in (
            ("GET", "/llm/livez", "/livez"),
            ("GET", "/llm/metrics/", "/metrics"),
            ("GET", "/llm/ready", "/readyz"),
            ("GET", "/livez", "/livez"),
        ):
            assert (await http.request(method, path)).text == f"{method} {resolved}"
        assert (await http.get("/llm/v1/models")).status_code == 401


async def test_root_path_is_stripped_only_from_probes() -> None:
    async with client({}, keys=(), root="/llm") as http:
        assert (await http.get("/llm/health_generate")).text == "GET /health"
        assert (await http.get("/llm/health")).text == (await http.post("/llm/ping")).text == "GET /health"
        for path in ("/llm/v1/models", "/llm/experts/verify", "/llm/", "/llm", "/llmhealth", "/llm/llm/health"):
            assert (await http.get(path)).text == f"GET {path}"
        assert (await http.post("/llm/scale_elastic_ep")).text == "POST /llm/scale_elastic_ep"
