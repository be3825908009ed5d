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
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.watchdog_link.gpus import GpuAllowList
from elastic_daemon.watchdog_link.handler import (
    BaseWatchdogHandler,
    GpusBody,
    RankBindings,
    ReportRejected,
    StandstillBody,
    VerdictBody,
)
from elastic_daemon.watchdog_link.routes import build_watchdog_app
from elastic_daemon.wire.node_messages import NodeGpus, NodeVerdict

AgentReport = NodeGpus | NodeVerdict


class AgentWatchdogHandler(BaseWatchdogHandler):
    """`ranks`: those that live here. `tell`: the supervisor."""

    def __init__(self, get_ranks: Callable[[], RankBindings], allowed: GpuAllowList, events: EventLog) -> None:
        super().__init__(allowed, events)
        self._get_ranks = get_ranks
        self.send_report: Callable[[AgentReport], None] = lambda _news: None
        self.gpus: NodeGpus | None = None
        """What the watchdog has last said of them, for a supervisor that comes later."""

    def bindings(self) -> dict[str, Any]:
        """Without heartbeats: they tell something only beside those of all hosts."""
        return self._build_bindings(
            self._get_ranks(), epoch=0, min_ranks=0, runtime_dir=None
        )  # the supervisor knows who else is left

    def on_gpus(self, body: GpusBody) -> None:
        self.gpus = NodeGpus(self._filter_allowed(body))
        self.send_report(self.gpus)

    def on_verdict(self, verdict: VerdictBody) -> None:
        self._track_verdict(verdict)
        self.send_report(NodeVerdict(verdict.model_dump(mode="json")))

    def request_resend(self) -> None:
        """Have the watchdog repeat all verdicts that stand, as for a daemon that was restarted."""
        self._instance_id = secrets.token_hex(8)

    def on_standstill(self, _: StandstillBody) -> None:
        """Raises Refused."""
        raise ReportRejected(404, "only the first host has the heartbeats of all ranks")

    async def serve(self, path: str) -> None:
        """At the socket where the watchdog looks for a daemon, until cancelled."""
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        Path(path).unlink(missing_ok=True)
        listener.bind(path)
        os.chmod(path, 0o600)
        app = build_watchdog_app(FastAPI(openapi_url=None), self)
        server = EmbeddedServer(
            uvicorn.Config(app, lifespan="off", log_level="warning", access_log=False, workers=1, ws="none")
        )
        await server.serve(sockets=[listener])
