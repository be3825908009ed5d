"""Requests to the operator routes."""

from typing import Any

import httpx

from elastic_daemon.api.routes.app import make_control_app
from tests.unit.api.fake_control_plane import FakeControlPlane


def make_client(plane: FakeControlPlane) -> httpx.AsyncClient:
    return httpx.AsyncClient(transport=httpx.ASGITransport(make_control_app(plane)), base_url="http://daemon")


async def scale(client: httpx.AsyncClient, size: int, **fields: Any) -> httpx.Response:
    return await client.post("/scale_elastic_ep", json={"new_data_parallel_size": size, **fields})


def message(response: httpx.Response) -> str:
    error = response.json()["error"]
    assert error["code"] == response.status_code
    assert set(error) == {"message", "type", "param", "code"}
    text: str = error["message"]
    return text
