"""The agent's handler for a worker node's watchdog, which forwards all reports to the supervisor."""

from __future__ import annotations

import os
import secrets
import socket
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import uvicorn
from fastapi import FastAPI

from elastic_daemon.api.server import EmbeddedServer
from elastic_daemon.controller.capacity.gpu_pool import REASON_NOT_LISTED
from elastic_daemon.controller.protocol import GpuSeen
from elastic_daemon.node.watchdog.gpus import GpuAllowList
from elastic_daemon.node.watchdog.handler import (
    BaseWatchdogHandler,
    GpusBody,
    RankBindings,
    ReportRejected,
    StandstillBody,
    VerdictBody,
)
from elastic_daemon.node.watchdog.routes import build_watchdog_app
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire.node_messages import NodeGpus, NodeVerdict

AgentReport = NodeGpus | NodeVerdict


class AgentWatchdogHandler(BaseWatchdogHandler):
    """Serves the watchdog routes on a worker node. `get_ranks` returns the node's live ranks."""

    def __init__(self, get_ranks: Callable[[], RankBindings], allowed: GpuAllowList, events: EventLog) -> None:
        super().__init__(allowed, events)
        self._get_ranks = get_ranks
        self.send_report: Callable[[AgentReport], None] = lambda _report: None
        self.gpus: NodeGpus | None = None  # the latest list, for a supervisor that connects later
        self.initial_gpus: Sequence[str] = ()

    def bindings(self) -> dict[str, Any]:
        """Return the bindings without heartbeats or a minimum, both of which need a view of all nodes."""
        return self._build_bindings(self._get_ranks(), epoch=0, min_ranks=0, runtime_dir=None)

    def on_gpus(self, body: GpusBody) -> None:
        """Report a GPU that vanished as unfit, until another takes its place. A new head would not miss it."""
        listed = self._filter_allowed(body)
        known = self.initial_gpus if self.gpus is None else [gpu.uuid for gpu in self.gpus.gpus]
        vanished = [uuid for uuid in known if uuid not in {gpu.uuid for gpu in listed}]
        unreplaced = vanished[: max(0, len(known) - len(listed))]
        self.gpus = NodeGpus((*listed, *(GpuSeen(uuid, False, REASON_NOT_LISTED) for uuid in unreplaced)))
        self.send_report(self.gpus)

    def on_verdict(self, verdict: VerdictBody) -> None:
        self._track_verdict(verdict)
        self.send_report(NodeVerdict(verdict.model_dump(mode="json")))

    def request_resend(self) -> None:
        """Make the watchdog resend its current verdicts, as it does for a restarted daemon."""
        self._instance_id = secrets.token_hex(8)

    def on_standstill(self, _: StandstillBody) -> None:
        raise ReportRejected(404, "only the head node has the heartbeats of all ranks")

    async def serve(self, path: str) -> None:
        """Serve the routes on the Unix socket at `path` until cancelled."""
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        Path(path).unlink(missing_ok=True)
        listener.bind(path)
        os.chmod(path, 0o600)
        app = build_watchdog_app(FastAPI(openapi_url=None), self)
        config = uvicorn.Config(app, lifespan="off", log_level="warning", access_log=False, workers=1, ws="none")
        await EmbeddedServer(config).serve(sockets=[listener])
