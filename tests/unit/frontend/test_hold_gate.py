"""The hold gate over real sockets, including clients that disconnect while held."""

import asyncio
import time

import httpx
import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.types import Receive, Scope, Send

from elastic_daemon.api import body_budget
from elastic_daemon.api.error_responses import RejectedError, unavailable
from elastic_daemon.frontend.middleware.hold_gate import HoldGate
from elastic_daemon.frontend.requests.admission import AdmissionLimits, AdmissionQueue
from tests.unit.api.http_server import serving
from tests.unit.frontend.test_admission_gate import make_gate

pytestmark = pytest.mark.long


class Hold:
    """A hold that lasts until the test resolves `released`."""

    def __init__(self) -> None:
        self.released: asyncio.Future[str | None] = asyncio.get_running_loop().create_future()
        self.waiting = 0
        self.gate = HoldGate(self.wait, lambda: self.released.done() and self.released.result() is None)

    async def wait(self) -> None:
        self.waiting += 1
        try:
            if (reason := await asyncio.shield(self.released)) is not None:
                raise RejectedError(unavailable(reason))
        finally:
            self.waiting -= 1

    def make_app(self, queue=None, max_waiting=4096):
        return make_gate(echo_size, queue or AdmissionQueue(), AdmissionLimits(max_waiting, 600.0), self.gate)


async def echo_size(scope: Scope, receive: Receive, send: Send) -> None:
    await JSONResponse({"bytes": len(await Request(scope, receive).body())})(scope, receive, send)


async def wait_for_held(hold: Hold, waiting: int) -> None:
    async with asyncio.timeout(10):
        while hold.waiting != waiting:
            await asyncio.sleep(0.005)


async def test_no_hold_while_serving() -> None:
    hold = Hold()
    gate = make_gate(echo_size, AdmissionQueue(), AdmissionLimits(1, 600.0), HoldGate(hold.wait, lambda: True))
    async with serving(gate) as (host, port), httpx.AsyncClient() as http:
        assert (await http.post(f"http://{host}:{port}/v1/completions", content=b"xy")).json() == {"bytes": 2}
    assert hold.waiting == 0


async def test_held_requests_keep_their_bodies() -> None:
    hold = Hold()
    async with serving(hold.make_app()) as (host, port), httpx.AsyncClient() as http:
        url = f"http://{host}:{port}/v1/completions"
        sizes = (0, 10, 200_000, 3_000_000)
        held = [asyncio.create_task(http.post(url, content=b"x" * size)) for size in sizes]
        await wait_for_held(hold, len(sizes))
        assert (await http.get(url)).is_success, "only inference requests are held"
        hold.released.set_result(None)
        assert [(await request).json()["bytes"] for request in held] == list(sizes)
        assert (await http.post(url, content=b"xy")).json() == {"bytes": 2}


async def test_failed_hold_returns_503() -> None:
    hold = Hold()
    async with serving(hold.make_app()) as (host, port), httpx.AsyncClient() as http:
        held = asyncio.create_task(http.post(f"http://{host}:{port}/v1/completions", content=b"x"))
        await wait_for_held(hold, 1)
        hold.released.set_result("no rank is left")
        response = await held
        assert (response.status_code, response.json()["error"]["message"]) == (503, "no rank is left")
        assert int(response.headers["retry-after"]) > 0


async def test_disconnected_client_leaves_the_queue() -> None:
    """Disconnected clients must not keep others out of the queue."""
    hold, queue = Hold(), AdmissionQueue()
    queue.dequeue_rate.set_serving(False, time.monotonic())
    gate = hold.make_app(queue, max_waiting=3)
    async with serving(gate) as (host, port), httpx.AsyncClient() as http:
        url = f"http://{host}:{port}/v1/completions"
        impatient = [asyncio.create_task(http.post(url, content=b"x" * size)) for size in (0, 10, 1_000_000)]
        await wait_for_held(hold, 3)
        assert (await http.post(url, content=b"x")).status_code == 503
        for request in impatient:
            request.cancel()
        await wait_for_held(hold, 0)
        assert queue.waiting == 0
        patient = asyncio.create_task(http.post(url, content=b"x"))
        await wait_for_held(hold, 1)
        hold.released.set_result(None)
        assert (await patient).json() == {"bytes": 1}


async def test_held_bodies_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    limit = 4 << 20
    monkeypatch.setattr(body_budget, "BUDGET_BYTES", limit)
    hold = Hold()
    gate = hold.make_app()
    async with serving(gate) as (host, port), httpx.AsyncClient(timeout=60) as http:
        held = [
            asyncio.create_task(http.post(f"http://{host}:{port}/v1/completions", content=b"x" * limit))
            for _ in range(3)
        ]
        await wait_for_held(hold, 3)
        assert 0 < gate.budget.used < limit + 3 * (1 << 20), "at most one more chunk per request"
        hold.released.set_result(None)
        assert [(await request).json()["bytes"] for request in held] == [limit] * 3
        assert gate.budget.used == 0
