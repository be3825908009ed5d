"""Where the watchdog of a further host and its agent meet. What it finds is judged by the supervisor."""

from __future__ import annotations

import os
import secrets
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import uvicorn
from fastapi import FastAPI

from elastic_daemon.api.server import EmbeddedServer
from elastic_daemon.host.watchdog.desk import Bound, GpusBody, HostDesk, Refused, StandstillBody, VerdictBody
from elastic_daemon.host.watchdog.gpus import AllowList
from elastic_daemon.host.watchdog.routes import with_watchdog_routes
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire.host_messages import GpusThere, VerdictThere

NEWS = GpusThere | VerdictThere


class AgentDesk(HostDesk):
    """`ranks`: those that live here. `tell`: the supervisor."""

    def __init__(self, ranks: Callable[[], Bound], allowed: AllowList, events: EventLog) -> None:
        super().__init__(allowed, events)
        self._ranks = ranks
        self.tell: Callable[[NEWS], None] = lambda _news: None
        self.gpus: GpusThere | None = None
        """What the watchdog has last said of them, for a supervisor that comes later."""

    def bindings(self) -> dict[str, Any]:
        """Without heartbeats: they tell something only beside those of all hosts."""
        return self._bindings(self._ranks(), epoch=0, min_ranks=0, pages=None)  # the supervisor knows who else is left

    def see_gpus(self, body: GpusBody) -> None:
        self.gpus = GpusThere(self._ours(body))
        self.tell(self.gpus)

    def take(self, verdict: VerdictBody) -> None:
        self._note(verdict)
        self.tell(VerdictThere(verdict.model_dump(mode="json")))

    def hear_again(self) -> None:
        """Have the watchdog repeat all verdicts that stand, as for a daemon that was restarted."""
        self._instance = secrets.token_hex(8)

    def see_standstill(self, _: StandstillBody) -> None:
        """Raises Refused."""
        raise Refused(404, "only the first host has the heartbeats of all ranks")

    async def serve(self, path: str) -> None:
        """At the socket where the watchdog looks for a daemon, until cancelled."""
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        Path(path).unlink(missing_ok=True)
        listener.bind(path)
        os.chmod(path, 0o600)
        app = with_watchdog_routes(FastAPI(openapi_url=None), self)
        server = EmbeddedServer(
            uvicorn.Config(app, lifespan="off", log_level="warning", access_log=False, workers=1, ws="none")
        )
        await server.serve(sockets=[listener])
