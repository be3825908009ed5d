"""The supervisor's routes must not look up their source files on the event loop."""

import os
from unittest.mock import Mock

import httpx
import pytest

from elastic_daemon.api.routes.app import make_control_app
from elastic_daemon.node.watchdog.routes import build_watchdog_app
from tests.unit.api.fake_control_plane import FakeControlPlane


@pytest.mark.parametrize(
    "route",
    ["PUT /watchdog/verdicts/1", "GET /health", "GET /operations", "GET /placement", "GET /dashboard", "GET /other"],
)
async def test_first_call_does_not_access_files(route, monkeypatch):
    app = build_watchdog_app(make_control_app(FakeControlPlane()), None)
    monkeypatch.setattr("fastapi.routing._endpoint_context_cache", {}, raising=False)  # keyed by id(), which is reused
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://daemon") as client:
        await client.get("/livez")  # triggers httpx's lazy imports
        with monkeypatch.context() as patch:
            patch.setattr(os, "stat", stat := Mock(wraps=os.stat))
            await client.request(*route.split())
    assert not stat.call_args_list
