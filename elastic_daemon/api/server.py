"""The uvicorn server for processes that handle signals themselves."""

import contextlib
from collections.abc import Generator

import uvicorn


class EmbeddedServer(uvicorn.Server):
    """A server that leaves the signal handlers of its process in place."""

    @contextlib.contextmanager
    def capture_signals(self) -> Generator[None]:
        yield
