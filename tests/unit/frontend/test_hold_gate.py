"""Requests that wait while nothing is served, over real sockets; and clients that do not wait as long."""

from __future__ import annotations

import asyncio
import time

import httpx
import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.types import Receive, Scope, Send

from elastic_daemon.frontend.middleware import hold_gate
from elastic_daemon.frontend.middleware.admission_gate import AdmissionGate
from elastic_daemon.frontend.middleware.hold_gate import HoldGate
from elastic_daemon.frontend.requests.admission import AdmissionLimits, AdmissionQueue
from tests.unit.api.http_server import serving

pytestmark = pytest.mark.long


class Pause:
    """Nothing is served until the test says so."""

    def __init__(self) -> None:
        self.over: asyncio.Future[str | None] = asyncio.get_running_loop().create_future()
        self.waiting = 0

    async def wait(self) -> str | None:
        self.waiting += 1
        try:
            return await asyncio.shield(self.over)
        finally:
            self.waiting -= 1


async def answer(scope: Scope, receive: Receive, send: Send) -> None:
    await JSONResponse({"bytes": len(await Request(scope, receive).body())})(scope, receive, send)


async def until(pause: Pause, waiting: int) -> None:
    async with asyncio.timeout(10):
        while pause.waiting != waiting:
            await asyncio.sleep(0.005)


async def test_nobody_waits_at_an_open_gate() -> None:
    pause = Pause()
    gate = HoldGate(answer, pause.wait, is_serving=lambda: True)
    async with serving(gate) as (host, port), httpx.AsyncClient() as http:
        assert (await http.post(f"http://{host}:{port}/", content=b"xy")).json() == {"bytes": 2}
    assert pause.waiting == 0


async def test_held_requests_are_answered_with_all_of_their_body() -> None:
    pause = Pause()
    async with serving(HoldGate(answer, pause.wait)) as (host, port), httpx.AsyncClient() as http:
        url = f"http://{host}:{port}/"
        sizes = (0, 10, 200_000, 3_000_000)
        held = [asyncio.create_task(http.post(url, content=b"x" * size)) for size in sizes]
        await until(pause, len(sizes))
        assert (await http.get(url)).is_success, "only what would be computed waits"
        pause.over.set_result(None)
        assert [(await request).json()["bytes"] for request in held] == list(sizes)
        assert (await http.post(url, content=b"xy")).json() == {"bytes": 2}


async def test_when_the_wait_is_in_vain() -> None:
    pause = Pause()
    async with serving(HoldGate(answer, pause.wait)) as (host, port), httpx.AsyncClient() as http:
        held = asyncio.create_task(http.post(f"http://{host}:{port}/", content=b"x"))
        await until(pause, 1)
        pause.over.set_result("no rank is left")
        refused = await held
        assert (refused.status_code, refused.json()["error"]["message"]) == (503, "no rank is left")
        assert int(refused.headers["retry-after"]) > 0


async def test_who_has_left_waits_no_longer() -> None:
    """Clients that gave up must not keep others out of the queue."""
    pause, queue = Pause(), AdmissionQueue()
    queue.dequeue_rate.set_serving(False, time.monotonic())
    gate = AdmissionGate(HoldGate(answer, pause.wait), queue, AdmissionLimits(max_waiting=3, queue_timeout_s=600.0))
    async with serving(gate) as (host, port), httpx.AsyncClient() as http:
        url = f"http://{host}:{port}/"
        impatient = [asyncio.create_task(http.post(url, content=b"x" * size)) for size in (0, 10, 1_000_000)]
        await until(pause, 3)
        assert (await http.post(url, content=b"x")).status_code == 503
        for request in impatient:
            request.cancel()
        await until(pause, 0)
        assert queue.waiting == 0
        patient = asyncio.create_task(http.post(url, content=b"x"))
        await until(pause, 1)
        pause.over.set_result(None)
        assert (await patient).json() == {"bytes": 1}


async def test_bodies_of_those_who_wait_do_not_fill_the_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    most = 4 << 20
    monkeypatch.setattr(hold_gate, "MAX_HELD_BYTES", most)
    pause = Pause()
    gate = HoldGate(answer, pause.wait)
    async with serving(gate) as (host, port), httpx.AsyncClient(timeout=60) as http:
        held = [asyncio.create_task(http.post(f"http://{host}:{port}/", content=b"x" * most)) for _ in range(3)]
        async with asyncio.timeout(20):
            while gate._held_bytes < most:
                await asyncio.sleep(0.005)
        await asyncio.sleep(0.1)
        assert gate._held_bytes < most + 3 * (1 << 20), "one more piece each"
        pause.over.set_result(None)
        assert [(await request).json()["bytes"] for request in held] == [most] * 3
        assert gate._held_bytes == 0
