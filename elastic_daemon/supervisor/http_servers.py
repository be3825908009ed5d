"""The supervisor's HTTP servers.

They answer on a socket of their own always, and on the public one while no front end accepts there.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Sequence
from pathlib import Path

import structlog
import uvicorn
import uvicorn.lifespan.off  # as below
from starlette.types import ASGIApp

from elastic_daemon.api.auth import AuthMiddleware, make_auth_rules
from elastic_daemon.api.cors import ErrorCorsMiddleware, parse_cors_flags
from elastic_daemon.api.limits import BoundedHttpProtocol, SizeLimitMiddleware, get_keep_alive_s
from elastic_daemon.api.listeners import BACKLOG, Listener, suppress_accept_tracebacks
from elastic_daemon.api.paths import PathAliasMiddleware
from elastic_daemon.api.server import EmbeddedServer
from elastic_daemon.api.ssl_refresh import reload_certificate
from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.settings.early_flags import peek_flag
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.tls import TlsConfig, TlsError

# uvicorn and FastAPI would import these late, in each new supervisor, from storage that may hang. So the keeper does.
with contextlib.suppress(ImportError):  # pydantic is going to drop it
    import pydantic.v1  # noqa: F401

log = structlog.get_logger(__name__)

GRACEFUL_SHUTDOWN_S = 1
"""When the supervisor ends."""

INTERNAL_KEEP_ALIVE_S = 10**8
"""Three years. Connections of our own processes stay: a new one needs the socket's file, which somebody may remove."""


class HttpServers:
    """`app` for the public, `internal` for this user. `listeners`: the public sockets, shared with the front end."""

    def __init__(
        self,
        app: ASGIApp,
        internal: ASGIApp,
        listeners: Sequence[socket.socket],
        settings: Settings,
        tasks: BackgroundTasks,
    ) -> None:
        """Raises ConfigError for a variable that cannot be used."""
        self._auth = AuthMiddleware(app, make_auth_rules(settings))
        self._limits = SizeLimitMiddleware(self._auth, settings.max_body_size)
        flags = settings.vllm_flags
        self._public_app = PathAliasMiddleware(
            ErrorCorsMiddleware(self._limits, parse_cors_flags(flags)), peek_flag(flags, "--root-path")
        )
        self._keep_alive_s = get_keep_alive_s()
        self._tls = settings.tls
        self._internal_app = PathAliasMiddleware(internal)
        self._listeners = listeners
        self._tasks = tasks
        self._internal: list[uvicorn.Server] = []
        self._public: uvicorn.Server | None = None

    def open_internal(self, path: str) -> None:
        """Answer on the Unix socket at `path`, which only this user can reach: without keys.

        May be called again when the file is gone; connections that there are go on.
        """
        listener = Listener(socket.AF_UNIX, socket.SOCK_STREAM)
        Path(path).unlink(missing_ok=True)  # that of a supervisor that has died
        listener.bind(path)
        os.chmod(path, 0o600)  # uvicorn would open it to everybody
        listener.listen(BACKLOG)
        self._internal.append(self._start_server(self._internal_app, [listener], INTERNAL_KEEP_ALIVE_S))

    def open_public(self) -> None:
        """Accept on the public sockets too, until `close_public`."""
        if self._public is None and self._has_certificate():
            listeners: list[socket.socket] = [Listener(fileno=os.dup(one.fileno())) for one in self._listeners]
            self._public = self._start_server(self._public_app, listeners, self._keep_alive_s, self._tls)

    def _has_certificate(self) -> bool:
        """If it needs one. The files may have changed since the start, and that is not worth the supervisor's end."""
        try:
            if self._tls is not None:
                self._tls.check()
        except TlsError as error:
            log.warning("certificate_unreadable", reason=str(error))
            return False
        return True

    def apply_settings(self, settings: Settings) -> None:
        """Raises ConfigError when the certificate cannot be read any more."""
        if self._public is not None:
            reload_certificate(self._tls, self._public.config)
        self._auth.rules = make_auth_rules(settings)
        self._limits.max_body_bytes = settings.max_body_size

    def close_public(self, timeout_s: int | None = None) -> None:
        """Accept nothing more at once, and end when what was accepted is answered: an order may take minutes."""
        if self._public is not None:
            self._public.config.timeout_graceful_shutdown = timeout_s
            for server in getattr(self._public, "servers", ()):  # there are none before it has started
                server.close()  # it would go on accepting for a tenth of a second
            self._public.should_exit = True
            self._public = None

    def close(self) -> None:
        self.close_public(GRACEFUL_SHUTDOWN_S)
        for server in self._internal:
            server.should_exit = True

    def _start_server(
        self, app: ASGIApp, listeners: list[socket.socket], keep_alive_s: int, tls: TlsConfig | None = None
    ) -> uvicorn.Server:
        config = uvicorn.Config(
            app,
            lifespan="off",
            log_level="warning",
            access_log=False,
            workers=1,  # else $WEB_CONCURRENCY, which is meant for other servers
            timeout_graceful_shutdown=GRACEFUL_SHUTDOWN_S,
            timeout_keep_alive=keep_alive_s,
            http=BoundedHttpProtocol,
            ws="none",  # no route has any
            **(tls.uvicorn_options if tls is not None else {}),
        )
        server = EmbeddedServer(config)
        suppress_accept_tracebacks(asyncio.get_running_loop())
        self._tasks.spawn(server.serve(sockets=listeners))
        return server
