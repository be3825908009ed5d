"""An application answers in the same way with and without an index of its routes."""

import httpx
import pytest
from fastapi import FastAPI, Request

from elastic_daemon.api.route_index import RouteIndex


def make_app(root_path: str) -> FastAPI:
    app = FastAPI(root_path=root_path)

    @app.get("/v1/models")
    @app.post("/v1/items/new")
    @app.get("/v1/items/{name}")
    async def describe(request: Request):
        return request.scope["route"].path, request.path_params, request.url_for("openapi").path

    return app


@pytest.mark.parametrize("root_path", ["", "/v1"])
@pytest.mark.parametrize("method", ["GET", "POST", "HEAD"])
@pytest.mark.parametrize(
    "path", ["/v1/models", "/v1/models/", "/v1/v1/models", "/v1/items/new", "/v1/items/{name}", "/other"]
)
async def test_same_response(root_path, method, path):
    plain, indexed = make_app(root_path), make_app(root_path)
    indexed.router.routes.insert(0, RouteIndex(indexed.routes))
    answers = []
    for app in (plain, indexed):
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test") as client:
            response = await client.request(method, path)
        answers.append((response.status_code, response.headers, response.text))
    assert answers[0] == answers[1]
