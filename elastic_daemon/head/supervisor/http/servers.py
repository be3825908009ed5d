"""The supervisor's HTTP servers: always on its Unix socket, and on the public port while no front end accepts there."""

import asyncio
import contextlib
import os
import socket
from collections.abc import Sequence

import structlog
import uvicorn
import uvicorn.lifespan.off
from starlette.types import ASGIApp

from elastic_daemon.api.auth import AuthMiddleware, make_auth_rules
from elastic_daemon.api.close_connections import CloseConnections
from elastic_daemon.api.edge import add_edge_middleware, parse_edge_flags
from elastic_daemon.api.limits import SizeLimitMiddleware, get_keep_alive_s
from elastic_daemon.api.listeners import Listener, bind_private_listener, suppress_accept_tracebacks
from elastic_daemon.api.paths import PathAliasMiddleware
from elastic_daemon.api.server import EmbeddedServer, make_server_config
from elastic_daemon.api.ssl_refresh import reload_certificate
from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.tls import TlsConfig, TlsError

# uvicorn and FastAPI import `uvicorn.lifespan.off` and `pydantic.v1` lazily. Import them before the master process
# forks, so that a new supervisor does not have to read from storage that may hang.
with contextlib.suppress(ImportError):  # future pydantic versions drop it
    import pydantic.v1  # noqa: F401

log = structlog.get_logger(__name__)

GRACEFUL_SHUTDOWN_S = 1
INTERNAL_KEEP_ALIVE_S = 10**8
"""Three years. Internal connections stay open, because reconnecting needs the socket file, which may be deleted."""


class HttpServers:
    """Serves `app` on the public `listeners`, which the front end shares, and `internal` on a Unix socket."""

    def __init__(
        self,
        app: ASGIApp,
        internal: ASGIApp,
        listeners: Sequence[socket.socket],
        settings: Settings,
        tasks: BackgroundTasks,
    ) -> None:
        """Raise ConfigError for an invalid keep-alive environment variable."""
        self._auth = AuthMiddleware(app, make_auth_rules(settings))
        self._limits = SizeLimitMiddleware(self._auth, settings.max_body_size)
        self._public_app = add_edge_middleware(self._limits, parse_edge_flags(settings.vllm_flags))
        self._keep_alive_s = get_keep_alive_s()
        self._tls = settings.tls
        self._internal_app = PathAliasMiddleware(internal)
        self._listeners = listeners
        self._tasks = tasks
        self._internal: list[uvicorn.Server] = []
        self._public: uvicorn.Server | None = None

    def open_internal(self, path: str) -> None:
        """Serve without authentication on a Unix socket that only this user can access."""
        listener = bind_private_listener(path)
        self._internal.append(self._start_server(self._internal_app, [listener], INTERNAL_KEEP_ALIVE_S))

    def open_public(self) -> None:
        """Accept connections on the public sockets until `close_public`."""
        if self._public is not None:
            return
        try:
            if self._tls is not None:
                self._tls.check()
        except TlsError as error:  # the files changed since startup, which must not kill the supervisor
            log.warning("certificate_unreadable", reason=str(error))
            return
        listeners: list[socket.socket] = [Listener(fileno=os.dup(sock.fileno())) for sock in self._listeners]
        app = CloseConnections(self._public_app, lambda: server.should_exit)
        server: uvicorn.Server = self._start_server(app, listeners, self._keep_alive_s, self._tls)
        self._public = server

    def apply_settings(self, settings: Settings) -> None:
        """Apply reloaded keys, limits and certificate. Raise ConfigError if the certificate is unreadable."""
        if self._public is not None:
            reload_certificate(self._tls, self._public.config)
        self._auth.rules = make_auth_rules(settings)
        self._limits.max_body_bytes = settings.max_body_size

    def close_public(self, timeout_s: int | None = None) -> None:
        """Stop accepting at once, but finish accepted requests, since an operation may take minutes."""
        if self._public is not None:
            self._public.config.timeout_graceful_shutdown = timeout_s
            for server in getattr(self._public, "servers", ()):  # the attribute is missing before startup
                server.close()  # uvicorn would keep accepting for 0.1 s
            self._public.should_exit = True
            self._public = None

    def close(self) -> None:
        self.close_public(GRACEFUL_SHUTDOWN_S)
        for server in self._internal:
            server.should_exit = True

    def _start_server(
        self, app: ASGIApp, listeners: list[socket.socket], keep_alive_s: int, tls: TlsConfig | None = None
    ) -> uvicorn.Server:
        config = make_server_config(
            app, tls, keep_alive_s, lifespan="off", timeout_graceful_shutdown=GRACEFUL_SHUTDOWN_S
        )
        server = EmbeddedServer(config)
        suppress_accept_tracebacks(asyncio.get_running_loop())
        self._tasks.spawn(server.serve(sockets=listeners))
        return server
