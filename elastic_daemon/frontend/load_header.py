"""The header in which a balancer that asks for it is told the load of this server (ORCA).

vLLM writes it from the gauges of the process that answers, which only the first API server has. And it names each rank
alike, so that the last one counts, which may be lost or has never come.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass

from starlette.types import ASGIApp, Message, Receive, Scope, Send

ASKED, TOLD = b"endpoint-load-metrics-format", b"endpoint-load-metrics"


@dataclass(frozen=True)
class Load:
    """Of the whole group. `waiting`: requests, also those without a rank. `usage`: of its KV caches, on average."""

    waiting: int = 0
    usage: float = 0.0


class LoadHeader:
    """ASGI middleware."""

    def __init__(self, app: ASGIApp, load: Callable[[], Load]) -> None:
        self._app, self._load = app, load

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        form = next((value.upper() for name, value in scope.get("headers", ()) if name == ASKED), None)
        if form not in (b"TEXT", b"JSON"):
            return await self._app(scope, receive, send)

        async def with_load(message: Message) -> None:
            if message["type"] == "http.response.start":
                message = {**message, "headers": [*message["headers"], (TOLD, _report(form, self._load()))]}
            await send(message)

        others = [(name, value) for name, value in scope["headers"] if name != ASKED]  # or vLLM answers too
        await self._app({**scope, "headers": others}, receive, with_load)


def _report(form: bytes, load: Load) -> bytes:
    named = {"num_requests_waiting": float(load.waiting), "kv_cache_usage_perc": load.usage}
    text = ", ".join(f"named_metrics.{name}={value}" for name, value in named.items())
    return form + b" " + (text if form == b"TEXT" else json.dumps({"named_metrics": named})).encode()
