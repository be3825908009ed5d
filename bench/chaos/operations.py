"""An operator in `bench.chaos --blows`, who asks and orders at any moment, also what cannot be done.

The daemon may refuse an order, or give it up. But it answers each, and never with an error of its own.
"""

from __future__ import annotations

import asyncio
import random
import time
from dataclasses import dataclass
from typing import Any

import httpx

POLLED_ROUTES = (
    *("/health", "/readyz", "/metrics", "/totals", "/events", "/recoveries"),
    *("/experts", "/experts/verify", "/placement", "/operations"),
)
POLL_INTERVAL_S = 0.1
OPERATION_INTERVAL_RANGE_S = (0.0, 4.0)
DRAIN_TIMEOUTS_S = (0.05, 0.5, 3.0, 20.0)
REQUEST_TIMEOUT_S = 70.0
MAX_BODY_CHARS = 300


def is_internal_error(response: httpx.Response) -> bool:
    """An order that was undone has the same status, as when the rank that it starts is excluded meanwhile."""
    if response.status_code != 500:
        return False
    try:
        return response.json().get("operation_id") is None
    except ValueError:  # the plain text of the HTTP server
        return True


@dataclass
class RandomOperator:
    """`ranks`: that serve at rest. `troubles`: answers that none may be."""

    url: str
    rng: random.Random
    ranks: int
    errors: list[str]

    async def run(self, deadline: float) -> None:
        async with (
            httpx.AsyncClient(base_url=self.url, timeout=REQUEST_TIMEOUT_S) as client,
            asyncio.TaskGroup() as calls,
        ):
            calls.create_task(self._poll(client, deadline))
            while time.monotonic() < deadline:
                calls.create_task(self._call(client, "POST", *self._random_operation()))
                await asyncio.sleep(self.rng.uniform(*OPERATION_INTERVAL_RANGE_S))

    async def _poll(self, client: httpx.AsyncClient, until: float) -> None:
        while time.monotonic() < until:
            for path in POLLED_ROUTES:
                await self._call(client, "GET", path)
                await asyncio.sleep(POLL_INTERVAL_S)

    def _random_operation(self) -> tuple[str, dict[str, Any]]:
        drawn = self.rng
        rank = f"/ranks/{drawn.randrange(self.ranks + 1)}"
        how = {"drain_timeout": drawn.choice(DRAIN_TIMEOUTS_S), "wait": drawn.random() < 0.7}
        orders: list[tuple[str, dict[str, Any]]] = [
            *[("/scale_elastic_ep", {"new_data_parallel_size": drawn.randint(1, self.ranks), **how})] * 2,
            (f"{rank}/drain", how),
            (f"{rank}/exclude", {}),
            *[(f"{rank}/release", {})] * 3,
            ("/automation", {"enabled": drawn.random() < 0.8}),
            ("/upgrade", {}),
        ]
        return drawn.choice(orders)

    async def _call(self, client: httpx.AsyncClient, method: str, path: str, body: Any = None) -> None:
        try:
            answer = await client.request(method, path, json=body)
        except httpx.TimeoutException:
            self.errors.append(f"{path} {body}: no answer")
        except httpx.TransportError:
            pass  # the front end was killed
        else:
            wrong_experts = path == "/experts/verify" and answer.is_success and not answer.json()["ok"]
            if is_internal_error(answer) or wrong_experts:
                self.errors.append(f"{path} {body}: {answer.status_code}: {answer.text[:MAX_BODY_CHARS]}")
