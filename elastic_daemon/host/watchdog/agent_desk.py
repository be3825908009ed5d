"""Where the watchdog of a further host and its agent meet. What it finds is judged by the supervisor."""

from __future__ import annotations

import contextlib
import os
import secrets
import socket
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import uvicorn
from fastapi import FastAPI

from elastic_daemon.controller import protocol as p
from elastic_daemon.host.watchdog.desk import GpusBody, Refused, StandstillBody, VerdictBody
from elastic_daemon.host.watchdog.gpus import AllowList, Listed
from elastic_daemon.host.watchdog.routes import with_watchdog_routes
from elastic_daemon.wire.host_messages import GpusThere, VerdictThere

NEWS = GpusThere | VerdictThere


class AgentDesk:
    """`ranks`: who lives here, on which GPUs, with which processes. `tell`: the supervisor. `allowed`: which GPUs are
    ours."""

    def __init__(
        self, ranks: Callable[[], Mapping[p.Identity, tuple[tuple[str, ...], tuple[int, ...]]]], allowed: AllowList
    ) -> None:
        self._ranks = ranks
        self._allowed = allowed
        self._instance = secrets.token_hex(8)
        self._released: dict[str, float] = {}
        self.tell: Callable[[NEWS], None] = lambda _news: None
        self.gpus: GpusThere | None = None
        """What the watchdog has last said of them, for a supervisor that comes later."""

    def bindings(self) -> dict[str, Any]:
        """Without heartbeats: they tell something only beside those of all hosts."""
        return {
            "instance": self._instance,
            "epoch": 0,
            "min_ranks": 0,  # the supervisor knows how many ranks are left elsewhere
            "ranks": [
                {
                    "rank": rank,
                    "incarnation": incarnation,
                    "gpu": next(iter(gpus), None),
                    "gpus": [{"gpu": gpu} for gpu in dict.fromkeys(gpus)],
                    "pids": list(pids),
                }
                for (rank, incarnation), (gpus, pids) in self._ranks().items()
            ],
            "released": dict(self._released),
        }

    def see_gpus(self, body: GpusBody) -> None:
        listed = (Listed(-1 if gpu.index is None else gpu.index, gpu.uuid, gpu.slot) for gpu in body.gpus)
        ours = {gpu.uuid for gpu in self._allowed.admitted(listed)}
        self.gpus = GpusThere(tuple(p.GpuSeen(gpu.uuid, gpu.fit, gpu.reason) for gpu in body.gpus if gpu.uuid in ours))
        self.tell(self.gpus)

    def take(self, verdict: VerdictBody) -> None:
        self.tell(VerdictThere(verdict.model_dump(mode="json")))

    def see_standstill(self, _: StandstillBody) -> None:
        """Raises Refused."""
        raise Refused(404, "only the first host has the heartbeats of all ranks")

    def release(self, gpu: str) -> None:
        """An operator takes it out of quarantine."""
        self._released[gpu] = time.time()

    async def serve(self, path: str) -> None:
        """At the socket where the watchdog looks for a daemon, until cancelled."""
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        Path(path).unlink(missing_ok=True)
        listener.bind(path)
        os.chmod(path, 0o600)
        app = with_watchdog_routes(FastAPI(openapi_url=None), self)
        server = uvicorn.Server(
            uvicorn.Config(app, lifespan="off", log_level="warning", access_log=False, workers=1, ws="none")
        )
        server.capture_signals = contextlib.nullcontext  # type: ignore[method-assign, assignment]  # they are the agent's
        await server.serve(sockets=[listener])
