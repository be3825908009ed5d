"""The simulated operator of `bench.chaos --destructive`, which requests random operations, even impossible ones.

The daemon may reject or roll back an operation, but must respond to each one, and never with an internal error.
"""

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
    """Tell a bug from a rolled-back operation, which also has status 500 but carries an operation id."""
    if response.status_code != 500:
        return False
    try:
        return response.json().get("operation_id") is None
    except ValueError:  # the HTTP server's plain-text error
        return True


@dataclass
class RandomOperator:
    url: str
    rng: random.Random
    ranks: int
    errors: list[str]  # unacceptable responses are appended here

    async def run(self, deadline: float) -> None:
        async with (
            httpx.AsyncClient(base_url=self.url, timeout=REQUEST_TIMEOUT_S) as client,
            asyncio.TaskGroup() as calls,
        ):
            calls.create_task(self._poll(client, deadline))
            while time.monotonic() < deadline:
                calls.create_task(self._call(client, "POST", *self._random_operation()))
                await asyncio.sleep(self.rng.uniform(*OPERATION_INTERVAL_RANGE_S))

    async def _poll(self, client: httpx.AsyncClient, deadline: float) -> None:
        while time.monotonic() < deadline:
            for path in POLLED_ROUTES:
                await self._call(client, "GET", path)
                await asyncio.sleep(POLL_INTERVAL_S)

    def _random_operation(self) -> tuple[str, dict[str, Any]]:
        rank = f"/ranks/{self.rng.randrange(self.ranks + 1)}"
        options = {"drain_timeout": self.rng.choice(DRAIN_TIMEOUTS_S), "wait": self.rng.random() < 0.7}
        operations: list[tuple[str, dict[str, Any]]] = [
            *[("/scale_elastic_ep", {"new_data_parallel_size": self.rng.randint(1, self.ranks), **options})] * 2,
            (f"{rank}/drain", options),
            (f"{rank}/exclude", {}),
            *[(f"{rank}/release", {})] * 3,
            ("/automation", {"enabled": self.rng.random() < 0.8}),
        ]
        return self.rng.choice(operations)

    async def _call(self, client: httpx.AsyncClient, method: str, path: str, body: Any = None) -> None:
        try:
            response = await client.request(method, path, json=body)
        except httpx.TimeoutException:
            self.errors.append(f"{path} {body}: timed out")
        except httpx.TransportError:
            pass  # the front end was killed
        else:
            wrong_experts = path == "/experts/verify" and response.is_success and not response.json()["ok"]
            if is_internal_error(response) or wrong_experts:
                self.errors.append(f"{path} {body}: {response.status_code}: {response.text[:MAX_BODY_CHARS]}")
