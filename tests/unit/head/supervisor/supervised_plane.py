"""A fake supervisor with a fixed health snapshot, and a client for its control routes."""

import contextlib
from collections.abc import AsyncIterator
from typing import Any

import httpx

from elastic_daemon.api.routes.app import make_control_app
from elastic_daemon.controller.health_report import HealthView
from elastic_daemon.controller.membership import RankState, Status
from elastic_daemon.controller.protocol import HealthSnapshot, RankHealth
from tests.unit.api.fake_control_plane import FakeControlPlane

SNAPSHOT = HealthSnapshot(
    status=Status.OK,
    reason="all ranks serve",
    doing="serving",
    epoch=3,
    target=2,
    active=2,
    expert_safety=1,
    survivable_losses=1,
    ranks=(RankHealth(0, RankState.ACTIVE, 0.0, None, 1), RankHealth(1, RankState.ACTIVE, 0.0, None, 2)),
    last_recovery=None,
    last_shrink=None,
    last_grow=None,
    frontend_ready=True,
)


class Plane(FakeControlPlane):
    def __init__(self) -> None:
        super().__init__()
        self.snapshot: HealthSnapshot | None = SNAPSHOT
        self.refusal_reason: str | None = None
        self.replies: dict[str, dict[int, Any] | Exception] = {}

    def health(self) -> HealthView:
        pids = {(0, 1): (10,), (1, 2): (11,)}
        return HealthView(self.snapshot, "tiny-moe", 2, 5, {0: 2, 1: 3}, pids, 1e9, refusal_reason=self.refusal_reason)

    async def call_ranks(self, method: str, chunk: int = 0) -> dict[int, Any]:
        """Return or raise `replies[method]`. A list has one reply per chunk."""
        if isinstance(reply := self.replies[method], Exception):
            raise reply
        chunks = reply if isinstance(reply, list) else [reply]
        return chunks[chunk] if chunk < len(chunks) else dict.fromkeys(chunks[-1])


@contextlib.asynccontextmanager
async def control_client(plane: Plane) -> AsyncIterator[httpx.AsyncClient]:
    transport = httpx.ASGITransport(make_control_app(plane))
    async with httpx.AsyncClient(transport=transport, base_url="http://daemon") as client:
        yield client
