"""Route policies, and the request id and error format of responses from outside vLLM's application."""

import httpx
import pytest
from starlette.responses import JSONResponse

from elastic_daemon.api.auth import AuthMiddleware, AuthRules
from elastic_daemon.api.edge import add_edge_middleware, parse_edge_flags
from elastic_daemon.api.error_responses import unavailable
from elastic_daemon.api.limits import SizeLimitMiddleware
from elastic_daemon.api.route_policy import get_route_policy

KEY = {"Authorization": "Bearer one"}
REJECTIONS = [
    ({}, b"", 401, "authentication_error"),
    (KEY, b"x" * 2001, 413, "request_too_large"),
    (KEY | {f"h{number}": "x" for number in range(200)}, b"", 431, "invalid_request_error"),
    (KEY, b"", 503, "overloaded_error"),
]


def client(*flags, app=None):
    guarded = SizeLimitMiddleware(AuthMiddleware(app or unavailable("not serving"), AuthRules(("one",), True)), 2000)
    transport = httpx.ASGITransport(add_edge_middleware(guarded, parse_edge_flags(flags)))
    return httpx.AsyncClient(transport=transport, base_url="http://test")


@pytest.mark.parametrize(
    ("method", "path", "root_path", "needs_rank"),
    [
        ("POST", "/v1/completions", None, True),
        ("POST", "/v1/completions", "/llm", True),
        ("POST", "/llm/v1/completions", "/llm", True),
        ("POST", "/llm//v1/completions", "/llm/", True),
        ("POST", "/v1/completions\n", None, False),
        ("POST", "/v1/completions", "/v", True),
        ("POST", "/llm/v1/completions", None, False),
        ("GET", "/v1/completions", None, False),
        ("POST", "/v1/responses/resp_1/cancel", None, False),
        ("POST", "/v1/completions/render", None, False),
        ("POST", "/unknown", None, False),
    ],
)
def test_which_requests_need_a_rank(method, path, root_path, needs_rank):
    assert get_route_policy(method, path, root_path).needs_rank == needs_rank


@pytest.mark.parametrize(("headers", "content", "status", "anthropic_type"), REJECTIONS)
async def test_rejections_have_the_id_and_the_format_of_the_route(headers, content, status, anthropic_type):
    async with client("--enable-request-id-headers", "--root-path", "/llm") as http:
        openai = await http.post("/v1/completions", headers=headers | {"X-Request-Id": "mine"}, content=content)
        assert (openai.status_code, openai.json()["error"]["code"]) == (status, status)
        assert openai.headers.get_list("x-request-id") == ["mine"]
        for path in ("/v1/messages", "/llm/v1/messages", "/v1/messages/count_tokens"):
            response = await http.post(path, headers=headers, content=content)
            error = {"type": anthropic_type, "message": openai.json()["error"]["message"]}
            assert (response.status_code, response.json()) == (status, {"type": "error", "error": error})
            assert int(response.headers["content-length"]) == len(response.content)
            assert response.headers.keys() == openai.headers.keys()
            assert len(response.headers["x-request-id"]) == 32


async def test_request_id_needs_the_flag_and_an_inference_route():
    for flags in ((), ("--no-enable-request-id-headers",), ("--enable-request-id-headers=x",)):
        async with client(*flags) as http:
            assert "x-request-id" not in (await http.post("/v1/completions")).headers
    async with client("--enable_request_id_headers") as http:
        assert "x-request-id" in (await http.post("/v1/completions")).headers
        assert "x-request-id" not in (await http.get("/livez")).headers


async def test_only_errors_are_converted():
    async with client(app=JSONResponse({"detail": "text"})) as http:
        assert (await http.post("/v1/messages", headers=KEY)).json() == {"detail": "text"}
    async with client(app=JSONResponse({"detail": "text"}, 405)) as http:
        error = (await http.get("/v1/messages", headers=KEY)).json()["error"]
        assert error == {"type": "invalid_request_error", "message": "text"}
