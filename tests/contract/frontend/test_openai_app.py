"""The served application has exactly the listed routes, whether or not they are in its OpenAPI document."""

import asyncio
import io
import logging
import threading
from typing import Any
from unittest import mock

import httpx
import pytest
from fastapi import FastAPI
from starlette.datastructures import Headers
from starlette.middleware.cors import CORSMiddleware
from starlette.routing import Mount, Route
from vllm.entrypoints.openai.completion.serving import OpenAIServingCompletion
from vllm.entrypoints.serve.utils.request_logger import RequestLogger
from vllm.v1.engine.exceptions import EngineGenerateError

from elastic_daemon.api.auth import AuthRules
from elastic_daemon.api.route_policy import ROUTE_POLICIES
from elastic_daemon.frontend import openai_app
from elastic_daemon.frontend.requests.availability import NotServedError
from elastic_daemon.vllm_compat import request_logging
from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.frontend.openai_app import make_app
from tests.contract.rank.installed import has


@pytest.fixture
async def app() -> FastAPI:
    return await make_app()


def paths(app: FastAPI) -> set[str]:
    return {route.path for route in app.routes if isinstance(route, Route | Mount)}


DEFAULT_ROUTES = {path for path, policy in ROUTE_POLICIES.items() if policy.enabled_by is None}
RENDER_ROUTES = {f"/v1/{api}/render" for api in ("completions", "chat/completions", "messages", "responses")}
RENDER_ROUTES |= {"/inference/v1/render_fingerprint"} if has(V0_36) else set()
ALL = DEFAULT_ROUTES | openai_app.DOCS_ROUTES


@pytest.mark.newer_vllm
async def test_only_listed_routes_are_mounted(app: FastAPI) -> None:
    assert all(isinstance(route, Route) for route in app.routes), "no mount, no WebSocket"
    assert paths(app) == ALL


@pytest.mark.newer_vllm
@pytest.mark.parametrize(
    ("flag", "routes"),
    [
        ("--enable-tokenizer-info-endpoint", ALL | {"/tokenizer_info"}),
        ("--enable-server-load-tracking", ALL | {"/load"}),
        ("--enable-scale-out", ALL | RENDER_ROUTES),
        ("--enable-offline-docs", ALL | {"/static"}),
        ("--disable-fastapi-docs", DEFAULT_ROUTES),
    ],
)
async def test_flags_add_or_remove_routes(flag: str, routes: set[str]) -> None:
    assert paths(await make_app(flag)) == routes


async def test_first_call_reads_no_source(app: FastAPI) -> None:
    """Otherwise all streams would wait for the storage that holds the installation."""
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://x") as client:
        with mock.patch("inspect.getsourcelines") as reading:
            assert (await client.get("/version")).status_code == 200
    reading.assert_not_called()


async def test_request_logging_is_optional(monkeypatch: pytest.MonkeyPatch) -> None:
    """By default, the daemon makes vLLM log only errors."""
    monkeypatch.setattr(logging.getLogger("vllm"), "handlers", [handler := logging.StreamHandler(io.StringIO())])
    handler.setLevel(logging.ERROR)
    request_logger = logging.getLogger(RequestLogger.__module__)
    try:
        for flags, lines in (((), 0), (("--enable-log-requests",), 1)):
            await make_app(*flags)
            RequestLogger(max_log_len=None).log_inputs("an-id", "text", None, None, None, None)
            assert handler.stream.getvalue().count("an-id") == lines
    finally:
        for name in request_logging.REQUEST_LOGGERS:
            logging.getLogger(name).setLevel(logging.NOTSET)
    assert request_logger.level == logging.NOTSET


async def test_not_served_errors_log_no_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logging.getLogger("vllm"), "handlers", [handler := logging.StreamHandler(io.StringIO())])
    await make_app()
    for error in (NotServedError("the daemon stops"), ValueError("a defect")):
        try:
            raise error
        except Exception:
            logging.getLogger(OpenAIServingCompletion.__module__).exception("in a stream")
    logged = handler.stream.getvalue()
    assert "a defect" in logged and "the daemon stops" not in logged


async def test_unexpected_error_uses_vllm_handler(app):
    async def fails():
        raise EngineGenerateError

    app.add_api_route("/fails", fails)
    app.state.engine_client = mock.Mock(errored=False)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://x") as client:
        response = await client.get("/fails")
    assert (response.status_code, response.json()["error"]["type"]) == (500, "InternalServerError")


async def test_only_cors_middleware_is_installed(app: FastAPI) -> None:
    assert [middleware.cls for middleware in app.user_middleware] == [CORSMiddleware]


async def test_every_route_requires_a_key(app: FastAPI) -> None:
    rules = AuthRules(("secret",), loopback=True)
    for route in app.routes:
        assert isinstance(route, Route)
        for method in route.methods or ():
            rejection = rules.check(method, route.path, Headers())
            assert rejection is not None and rejection.status == 401, (method, route.path)


async def test_openapi_document_is_built_once_in_a_thread(app: FastAPI, monkeypatch: pytest.MonkeyPatch) -> None:
    threads = []

    def control_document(routes: FastAPI) -> dict[str, Any]:
        threads.append(threading.current_thread())
        return original(routes)

    original = openai_app.build_control_openapi
    monkeypatch.setattr(openai_app, "build_control_openapi", control_document)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://x") as client:
        responses = await asyncio.gather(*(client.get("/openapi.json") for _ in range(3)))
    assert {"/v1/chat/completions", "/health"} <= responses[0].json()["paths"].keys()
    assert responses[0].content == responses[1].content == responses[2].content
    assert len(threads) == 1 and threads[0] is not threading.current_thread()
