"""The server on `--health-port`, which responds to the probes of one node. It reveals nothing that needs a key."""

from collections.abc import Callable
from dataclasses import asdict
from typing import Final

import uvicorn
from fastapi import FastAPI
from fastapi.responses import JSONResponse

from elastic_daemon.api.limits import BoundedHttpProtocol
from elastic_daemon.api.listeners import bind_listener
from elastic_daemon.api.server import EmbeddedServer
from elastic_daemon.cluster import compatibility
from elastic_daemon.cluster.kubernetes.decisions import ServingLeader
from elastic_daemon.errors import StartError

LEADER_PATH: Final = "/leader"


class HealthServer:
    def __init__(
        self,
        port: int,
        unready_reason: Callable[[], str | None],
        get_serving_leader: Callable[[], ServingLeader | None] = lambda: None,
    ) -> None:
        """Bind the port on all addresses, where the kubelet can reach it. Raises StartError."""
        try:
            self._listener = bind_listener("::", port)
        except StartError as error:
            raise StartError(f"cannot listen on --health-port {port}: {error.__cause__}") from error
        installation = dict(compatibility.describe_running())
        app = FastAPI(openapi_url=None)

        @app.get("/livez")
        async def livez() -> JSONResponse:  # a coroutine, so that it fails if the event loop is blocked
            return JSONResponse({"status": "ok"})

        @app.get("/readyz")
        async def readyz() -> JSONResponse:
            reason = unready_reason()
            return JSONResponse({"ready": reason is None, "reason": reason}, 200 if reason is None else 503)

        @app.get(LEADER_PATH)
        async def leader() -> JSONResponse:
            serving = get_serving_leader()
            return JSONResponse({}, 503) if serving is None else JSONResponse(asdict(serving))

        @app.get("/compatibility")
        async def describe() -> JSONResponse:
            return JSONResponse(installation)

        config = uvicorn.Config(
            app, lifespan="off", log_level="warning", access_log=False, workers=1, ws="none", http=BoundedHttpProtocol
        )
        self._server = EmbeddedServer(config)

    async def serve(self) -> None:
        """Serve until cancelled."""
        await self._server.serve(sockets=[self._listener])
