"""Helpers that run commands against a real HTTP server with a fake control plane."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import uvicorn

from elastic_daemon.api.auth import AuthMiddleware, AuthRules
from elastic_daemon.api.routes.app import make_control_app
from elastic_daemon.cli import main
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
