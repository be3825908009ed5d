"""The uvicorn server behind every public port, for processes that handle signals themselves."""

import contextlib
import logging
from collections.abc import Generator
from typing import Any

import uvicorn
from starlette.types import ASGIApp

from elastic_daemon.api.limits import BoundedHttpProtocol
from elastic_daemon.settings.tls import TlsConfig


def make_server_config(app: ASGIApp, tls: TlsConfig | None, keep_alive_s: int, **options: Any) -> uvicorn.Config:
    return uvicorn.Config(
        app,
        log_level=logging.WARNING,
        access_log=False,
        workers=1,  # ignore $WEB_CONCURRENCY, which is meant for other servers
        timeout_keep_alive=keep_alive_s,
        http=BoundedHttpProtocol,
        ws="none",
        proxy_headers=False,  # admin routes depend on the real peer
        **(tls.uvicorn_options if tls is not None else {}),
        **options,
    )


class EmbeddedServer(uvicorn.Server):
    """A server that leaves the signal handlers of its process in place."""

    @contextlib.contextmanager
    def capture_signals(self) -> Generator[None]:
        yield
