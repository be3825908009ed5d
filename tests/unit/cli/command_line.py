"""Helpers that run commands against a real HTTP server with a fake control plane."""

import asyncio
import contextlib
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import uvicorn

from elastic_daemon.api.auth import AuthMiddleware, AuthRules
from elastic_daemon.api.routes.app import make_control_app
from elastic_daemon.cli import main
from elastic_daemon.controller.health_report import HealthView
from elastic_daemon.controller.membership import RankState, Status
from elastic_daemon.controller.protocol import HealthSnapshot, RankHealth, RecoveryKind, RecoveryReport, RequestCounts
from elastic_daemon.node.runtime.directory import http_socket_path
from tests.support.certificates import SignedCertificate
from tests.unit.api.fake_control_plane import FakeControlPlane


class Server:
    """Serves the control routes in a thread: on a runtime directory's socket, or with auth rules on a TCP port.

    `tls` is the server's certificate. `clients` is the CA file for required client certificates.
    """

    def __init__(
        self,
        plane: FakeControlPlane,
        where: Path | AuthRules,
        tls: SignedCertificate | None = None,
        clients: Path | None = None,
    ) -> None:
        app, on_tcp = make_control_app(plane), isinstance(where, AuthRules)
        self._listener = socket.create_server(("127.0.0.1", 0)) if on_tcp else None
        config = uvicorn.Config(
            AuthMiddleware(app, where) if isinstance(where, AuthRules) else app,
            uds=http_socket_path(where) if isinstance(where, Path) else None,
            log_level="warning",
            timeout_graceful_shutdown=1,
            ssl_certfile=tls.cert if tls is not None else None,
            ssl_keyfile=tls.key if tls is not None else None,
            ssl_ca_certs=str(clients) if clients is not None else None,
            ssl_cert_reqs=ssl.CERT_REQUIRED if clients is not None else ssl.CERT_NONE,
        )
        self._origin = "http://127.0.0.1" if tls is None else "https://localhost"
        self._plane, self._server = plane, uvicorn.Server(config)
        self._thread = threading.Thread(target=self._run)
        self._thread.start()
        while not self._server.started:
            time.sleep(0.005)

    @property
    def url(self) -> str:
        assert self._listener is not None
        return f"{self._origin}:{self._listener.getsockname()[1]}"

    def _run(self) -> None:
        async def serve() -> None:
            self._loop = asyncio.get_running_loop()
            await self._server.serve(sockets=[self._listener] if self._listener is not None else None)

        asyncio.run(serve())

    def record(self, name: str, **fields: Any) -> None:
        self.call(self._plane.events.record, name, fields)

    def call(self, function: Callable[..., object], *args: object) -> None:
        """Schedule a call in the server's thread."""
        self._loop.call_soon_threadsafe(function, *args)

    def stop(self) -> None:
        self._server.should_exit = True
        self._server.force_exit = True
        self._thread.join(10)
        assert not self._thread.is_alive()


@contextlib.contextmanager
def serving(
    plane: FakeControlPlane, where: Path | AuthRules, tls: SignedCertificate | None = None, clients: Path | None = None
) -> Iterator[Server]:
    server = Server(plane, where, tls, clients)
    try:
        yield server
    finally:
        server.stop()


def run(*command_line: str) -> int:
    """Run `elastic-daemon` in this process and return its exit status."""
    with pytest.raises(SystemExit) as exit_info:
        main(command_line)
    assert isinstance(exit_info.value.code, int)
    return exit_info.value.code


SHRINK = RecoveryReport(
    epoch=7,
    kind=RecoveryKind.SHRINK,
    ranks=(2,),
    cause="rank 2: process ended",
    seconds={"detect": 0.0012, "fence": 0.002, "total": 0.0884},
    requests=RequestCounts(kept=9, replayed=3, restarted=0, lost=0),
)


class Plane(FakeControlPlane):
    """A control plane with a fixed status."""

    def __init__(self, status: Status | None = Status.DEGRADED) -> None:
        super().__init__()
        self.status = status

    def health(self) -> HealthView:
        return HealthView(
            snapshot=self._snapshot(self.status) if self.status is not None else None,
            model="tiny-moe",
            target=4,
            in_flight=12,
            in_flight_by_rank={0: 12},
            pids={(0, 1): (4711,)},
            wall_clock_offset=datetime.now(UTC).timestamp() - 1000,
        )

    def _snapshot(self, status: Status) -> HealthSnapshot:
        return HealthSnapshot(
            status=status,
            reason="rank 2: process ended [not markup]",
            doing="serving",
            epoch=7,
            target=4,
            active=3,
            expert_safety=None,
            survivable_losses=1,
            ranks=(
                RankHealth(0, RankState.ACTIVE, 1000 - 192.0, None, 1),
                RankHealth(2, RankState.EXCLUDED, 1000 - 5.0, "process ended", 3),
            ),
            last_recovery=SHRINK,
            last_shrink=SHRINK,
            last_grow=None,
            frontend_ready=True,
        )


OPERATIONS = ("scale 5", "drain 1", "release 1", "exclude 2", "release 2", "automation off", "automation")
COMMANDS = ("status", "status --json", "events", *OPERATIONS)
