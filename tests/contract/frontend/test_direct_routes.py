"""Endpoints that are called directly answer as they do through FastAPI."""

import time
from unittest import mock

import httpx
import pytest
from fastapi import Depends, FastAPI, HTTPException, Request
from pydantic import BaseModel, ConfigDict
from vllm.entrypoints.serve.exception_handling.register import init_exception_handler
from vllm.entrypoints.serve.utils.api_utils import validate_json_request, with_cancellation

from elastic_daemon.errors import ConfigError
from elastic_daemon.frontend.middleware.direct_routes import call_endpoints_directly
from elastic_daemon.frontend.middleware.json_body import LARGE_BODY_BYTES
from elastic_daemon.frontend.requests.admission import AdmissionLimits, AdmissionQueue
from tests.contract.frontend.openai_app import make_app
from tests.unit.frontend.test_admission_gate import make_gate

PATH, JSON = "/v1/completions", "application/json"


class Completion(BaseModel):
    model_config = ConfigDict(extra="allow")
    prompt: list[int] | str


def make_test_app() -> FastAPI:
    app = FastAPI()
    app.state.args, app.state.server, app.state.bodies = mock.Mock(log_error_stack=False), mock.Mock(), []
    init_exception_handler(app)

    @app.post(PATH, dependencies=[Depends(validate_json_request)])
    @with_cancellation
    async def complete(request: Completion, raw_request: Request):
        raw_request.app.state.bodies.append(request)
        if request.prompt == "missing":
            raise HTTPException(404, "no such model")
        if request.prompt == "wrong":
            raise ValueError("a wrong value")
        return {"length": len(request.prompt)}

    return app


async def post(app: FastAPI, body: str, content_type: str | None = JSON) -> httpx.Response:
    queue = AdmissionQueue()
    queue.dequeue_rate.set_serving(True, time.monotonic())
    transport = httpx.ASGITransport(make_gate(app, queue, AdmissionLimits(16, 600.0)))
    async with httpx.AsyncClient(transport=transport, base_url="http://test") as http:
        return await http.post(PATH, content=body, headers={"Content-Type": content_type} if content_type else {})


@pytest.mark.parametrize("content_type", [JSON, "Application/JSON; charset=utf-8", "application/a+json", "a/b", None])
@pytest.mark.parametrize(
    "body",
    [
        *(f'{{"prompt": {value}}}' for value in ("[1, 2]", "3.5", '"missing"', '"wrong"', "")),
        *("", "null", "0", "[]", "{}"),
    ],
)
async def test_same_response_as_fastapi(body, content_type):
    call_endpoints_directly((direct := make_test_app()).routes, mock.AsyncMock())
    got, expected = await post(direct, body, content_type), await post(make_test_app(), body, content_type)
    assert (got.status_code, got.headers, got.text) == (expected.status_code, expected.headers, expected.text)


async def test_body_is_parsed_once():
    call_endpoints_directly((app := make_test_app()).routes, mock.AsyncMock())
    with mock.patch("json.loads", side_effect=AssertionError("parsed again")):
        response = await post(app, '{"prompt": [1, 2, 3]}')
    assert response.json() == {"length": 3}


async def test_large_body_is_validated_elsewhere_and_its_unknown_fields_are_freed():
    async def validate_large(_route, request):
        return Completion(prompt=[0] * len(await request.body()), unknown=1)

    call_endpoints_directly((app := make_test_app()).routes, validate_large)
    body = '{"prompt": 3.5}' + " " * LARGE_BODY_BYTES
    assert (await post(app, body)).json() == {"length": len(body)}
    assert [seen.model_extra for seen in app.state.bodies] == [{}]


def test_body_that_would_escape_the_sandbox_is_refused():
    app = FastAPI()

    @app.post(PATH, dependencies=[Depends(validate_json_request)])
    async def complete(request: Completion, query: int): ...

    with pytest.raises(ConfigError, match=PATH):
        call_endpoints_directly(app.routes, mock.AsyncMock())


async def test_vllm_routes_without_path_parameters_are_direct():
    app = await make_app("--enable-scale-out", "--enable-tokenizer-info-endpoint", "--enable-server-load-tracking")
    before = {route.path: route.app for route in app.routes if hasattr(route, "dependant")}
    call_endpoints_directly(app.routes, mock.AsyncMock())
    unchanged = {route.path for route in app.routes if before.get(route.path) is route.app}
    assert unchanged == {"/v1/responses/{response_id}", "/v1/responses/{response_id}/cancel"}
