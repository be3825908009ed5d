"""`/autoscale`, with a real controller and simulated ranks."""

import pytest

from elastic_daemon.api.paths import is_control_path, needs_admin
from tests.unit.api.fake_control_plane import AUTOSCALE_POLICY, FakeControlPlane
from tests.unit.api.operator_client import make_client, message, scale


async def test_pause_and_resume() -> None:
    async with make_client(FakeControlPlane(AUTOSCALE_POLICY)) as client:
        for enabled in (False, False, True):
            state = (await client.post("/autoscale", json={"enabled": enabled})).json()
            assert (state["enabled"], state["ranks"], state["min_ranks"], state["max_ranks"]) == (enabled, 4, 3, 6)
            assert state == (await client.get("/autoscale")).json() == (await client.get("/health")).json()["autoscale"]
        await scale(client, 5)
        assert (await client.get("/autoscale")).json()["enabled"] is False


@pytest.mark.parametrize("body", [b"", b'{"enabled": "false"}', b'{"enabled": 0}', b'{"enabled": false, "mode": "on"}'])
async def test_invalid_body_changes_nothing(body: bytes) -> None:
    async with make_client(FakeControlPlane(AUTOSCALE_POLICY)) as client:
        assert (await client.post("/autoscale", content=body)).status_code == 400
        assert (await client.get("/autoscale")).json()["enabled"] is True


async def test_conflict_when_the_mode_is_off() -> None:
    async with make_client(FakeControlPlane()) as client:
        for response in (await client.get("/autoscale"), await client.post("/autoscale", json={"enabled": True})):
            assert response.status_code == 409 and "--autoscale on" in message(response)


async def test_unavailable_before_the_controller_exists() -> None:
    plane = FakeControlPlane(AUTOSCALE_POLICY)
    plane.controller = None
    async with make_client(plane) as client:
        assert (await client.post("/autoscale", json={"enabled": False})).status_code == 503


def test_route_is_proxied_and_only_a_change_needs_the_admin_key() -> None:
    assert is_control_path("/autoscale")
    assert needs_admin("POST", "/autoscale") and not needs_admin("GET", "/autoscale")
