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

from elastic_daemon.api.access import AccessGuard, access_rules
from elastic_daemon.api.cors import CorsForRefusals, allowed_by
from elastic_daemon.api.limits import BoundedHttp, SizeLimits, keep_alive_s
from elastic_daemon.api.listening import BACKLOG, Listener, let_listeners_speak
from elastic_daemon.api.probe_paths import ProbePaths
from elastic_daemon.api.server import EmbeddedServer
from elastic_daemon.api.ssl_refresh import renew
from elastic_daemon.settings.early_flags import early_value
from elastic_daemon.settings.settings import Settings
from elastic_daemon.settings.tls import Tls, TlsError
from elastic_daemon.tasks import Tasks

# uvicorn and FastAPI would import these late, in each new supervisor, from storage that may hang. So the keeper does.
with contextlib.suppress(ImportError):  # pydantic is going to drop it
    import pydantic.v1  # noqa: F401

log = structlog.get_logger(__name__)

LAST_ANSWERS_S = 1
"""When the supervisor ends."""

FOR_EVER_S = 10**8
"""Three years. Connections of our own processes stay: a new one needs the socket's file, which somebody may remove."""


class Answering:
    """`app` for the public, `internal` for this user. `listeners`: the public sockets, shared with the front end."""

    def __init__(
        self, app: ASGIApp, internal: ASGIApp, listeners: Sequence[socket.socket], settings: Settings, tasks: Tasks
    ) -> None:
        """Raises ConfigError for a variable that cannot be used."""
        self._guard = AccessGuard(app, access_rules(settings))
        self._limits = SizeLimits(self._guard, settings.max_body_size)
        flags = settings.vllm_flags
        self._public_app = ProbePaths(
            CorsForRefusals(self._limits, allowed_by(flags)), early_value(flags, "--root-path")
        )
        self._keep_alive_s = keep_alive_s()
        self._tls = settings.tls
        self._internal_app = ProbePaths(internal)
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
        self._internal.append(self._serve(self._internal_app, [listener], FOR_EVER_S))

    def open_public(self) -> None:
        """Accept on the public sockets too, until `close_public`."""
        if self._public is None and self._has_certificate():
            listeners: list[socket.socket] = [Listener(fileno=os.dup(one.fileno())) for one in self._listeners]
            self._public = self._serve(self._public_app, listeners, self._keep_alive_s, self._tls)

    def _has_certificate(self) -> bool:
        """If it needs one. The files may have changed since the start, and that is not worth the supervisor's end."""
        try:
            if self._tls is not None:
                self._tls.check()
        except TlsError as error:
            log.warning("certificate_unreadable", reason=str(error))
            return False
        return True

    def adopt(self, settings: Settings) -> None:
        """Raises ConfigError when the certificate cannot be read any more."""
        if self._public is not None:
            renew(self._tls, self._public.config)
        self._guard.rules = access_rules(settings)
        self._limits.max_body_bytes = settings.max_body_size

    def close_public(self, within_s: int | None = None) -> None:
        """Accept nothing more at once, and end when what was accepted is answered: an order may take minutes."""
        if self._public is not None:
            self._public.config.timeout_graceful_shutdown = within_s
            for server in getattr(self._public, "servers", ()):  # there are none before it has started
                server.close()  # it would go on accepting for a tenth of a second
            self._public.should_exit = True
            self._public = None

    def close(self) -> None:
        self.close_public(LAST_ANSWERS_S)
        for server in self._internal:
            server.should_exit = True

    def _serve(
        self, app: ASGIApp, listeners: list[socket.socket], keep_alive_s: int, tls: Tls | None = None
    ) -> uvicorn.Server:
        config = uvicorn.Config(
            app,
            lifespan="off",
            log_level="warning",
            access_log=False,
            workers=1,  # else $WEB_CONCURRENCY, which is meant for other servers
            timeout_graceful_shutdown=LAST_ANSWERS_S,
            timeout_keep_alive=keep_alive_s,
            http=BoundedHttp,
            ws="none",  # no route has any
            **(tls.uvicorn_options if tls is not None else {}),
        )
        server = EmbeddedServer(config)
        let_listeners_speak(asyncio.get_running_loop())
        self._tasks.spawn(server.serve(sockets=listeners))
        return server
