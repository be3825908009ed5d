"""Runs an ASGI app in a real server with the daemon's HTTP protocol."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from typing import Any

import uvicorn
from starlette.types import ASGIApp

from elastic_daemon.api.limits import BoundedHttpProtocol
from elastic_daemon.api.server import EmbeddedServer


@contextlib.asynccontextmanager
async def serving(app: ASGIApp, listener: socket.socket | None = None, **kwargs: Any) -> AsyncIterator[tuple[str, int]]:
    """Serve `app` on `listener` or a free loopback port and yield its address."""
    listener = listener or socket.create_server(("127.0.0.1", 0))
    server = EmbeddedServer(uvicorn.Config(app, http=BoundedHttpProtocol, log_level="error", lifespan="off", **kwargs))
    task = asyncio.create_task(server.serve([listener]))
    while not server.started:
        await asyncio.sleep(0.005)
    yield listener.getsockname()
    server.should_exit = True
    await task
