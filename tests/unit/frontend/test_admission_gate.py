"""The admission gate over HTTP, in front of a fake engine."""

import asyncio
import itertools
import time
from typing import Any
from unittest.mock import AsyncMock, Mock

import httpx
import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.types import Receive, Scope, Send

from elastic_daemon.api import body_budget
from elastic_daemon.frontend.middleware.admission_gate import AdmissionGate, GateOptions
from elastic_daemon.frontend.middleware.hold_gate import HoldGate
from elastic_daemon.frontend.middleware.json_body import parse_json
from elastic_daemon.frontend.requests.admission import (
    MIN_RATE_SAMPLES,
    AdmissionLimits,
    AdmissionQueue,
    count_engine_requests,
)
from tests.unit.api.http_server import serving
from tests.unit.frontend.test_admission import numbers_in

pytestmark = pytest.mark.long


def try_parse(body: bytes) -> Any:
    try:
        return parse_json(body)
    except (ValueError, RecursionError):
        return None


class Engine:
    """An application that queues requests like vLLM's, and generates once `go` is set."""

    def __init__(self, queue: AdmissionQueue) -> None:
        self.go = asyncio.Event()
        self.num_submitted = 0
        self._queue = queue
        self._ids = map(str, itertools.count())

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        body = await Request(scope, receive).body()
        if scope["method"] == "POST":
            await asyncio.gather(*(self._generate() for _ in range(count_engine_requests(try_parse(body)))))
        await JSONResponse({"bytes": len(body)})(scope, receive, send)

    async def _generate(self) -> None:
        self._queue.add(id_ := next(self._ids))
        self.num_submitted += 1
        await self.go.wait()
        self._queue.on_first_token(id_, time.monotonic())
        self._queue.remove([id_])


def make_gate(app, queue, limits, hold_gate=None):
    return AdmissionGate(app, queue, limits, hold_gate or HoldGate(AsyncMock(), lambda: True), GateOptions(), Mock())


async def wait_for_queue(queue: AdmissionQueue, number: int) -> None:
    async with asyncio.timeout(10):
        while queue.waiting != number:
            await asyncio.sleep(0.005)


async def test_full_queue_rejects_with_retry_after() -> None:
    queue = AdmissionQueue()
    queue.dequeue_rate.set_serving(True, time.monotonic())
    gate = make_gate(engine := Engine(queue), queue, AdmissionLimits(max_waiting=1, queue_timeout_s=600.0))
    async with serving(gate) as (host, port), httpx.AsyncClient(base_url=f"http://{host}:{port}") as http:
        first = asyncio.create_task(http.post("/v1/completions", json={"prompt": "1"}))
        await wait_for_queue(queue, 1)
        assert numbers_in(gate.rejection_reason()) == [1]
        for path in ("/v1/completions", "/v1/chat/completions"):
            rejected = await http.post(path, json={"prompt": "2"})
            assert rejected.status_code == 503
            assert int(rejected.headers["retry-after"]) > 0
            error = rejected.json()["error"]
            assert (error["type"], error["code"]) == ("ServiceUnavailableError", 503)
            assert numbers_in(error["message"]) == [1, int(rejected.headers["retry-after"])]
        assert (await http.get("/v1/models")).status_code == 200, "only inference requests are rejected"
        gate.limits = AdmissionLimits(max_waiting=2, queue_timeout_s=600.0)
        assert gate.rejection_reason() is None
        second = asyncio.create_task(http.post("/v1/completions", json={"prompt": "3"}))
        await wait_for_queue(queue, 2)
        engine.go.set()
        assert [(await response).status_code for response in (first, second)] == [200, 200]
        assert (await http.post("/v1/completions", json={"prompt": "4"})).status_code == 200
    assert (queue.waiting, queue.num_rejected) == (0, 2)


async def test_long_wait_rejects_with_retry_after() -> None:
    queue, limits = AdmissionQueue(), AdmissionLimits(max_waiting=4096, queue_timeout_s=60.0)
    queue.dequeue_rate.set_serving(True, time.monotonic())
    gate = make_gate(engine := Engine(queue), queue, limits)
    async with serving(gate) as (host, port), httpx.AsyncClient(base_url=f"http://{host}:{port}") as http:
        waiting = [asyncio.create_task(http.post("/v1/completions", json={"prompt": "1"})) for _ in range(8)]
        await wait_for_queue(queue, 8)
        now = time.monotonic() + 40.0  # 0.4 first tokens per second over this period
        for number in range(MIN_RATE_SAMPLES):
            queue.dequeue_rate.record_dequeue(now - 40.0 + number / MIN_RATE_SAMPLES)
        queue.dequeue_rate.record_dequeue(now)
        gate.limits = AdmissionLimits(max_waiting=4096, queue_timeout_s=10.0)
        rejected = await http.post("/v1/completions", json={"prompt": "2"})
        rate = (MIN_RATE_SAMPLES + 1) / 40.0
        assert rejected.status_code == 503
        assert int(rejected.headers["retry-after"]) == pytest.approx(8 / rate - 10.0, abs=1.5)
        assert numbers_in(rejected.json()["error"]["message"]) == [8, int(rejected.headers["retry-after"])]
        queue.dequeue_rate.set_serving(False, time.monotonic())
        held = asyncio.create_task(http.post("/v1/completions", json={"prompt": "3"}))
        await wait_for_queue(queue, 9)  # a recovery rejects no request for its wait
        queue.dequeue_rate.set_serving(True, time.monotonic())
        gate.limits = limits
        admitted = asyncio.create_task(http.post("/v1/completions", json={"prompt": "4"}))
        await wait_for_queue(queue, 10)
        engine.go.set()
        assert {(await response).status_code for response in (*waiting, held, admitted)} == {200}
    assert (queue.waiting, queue.num_rejected) == (0, 1)


@pytest.mark.parametrize(
    ("body", "requests"),
    [
        (b"", 1),
        (b"{", 1),
        (b"[1, 2]", 1),
        (b"[" * 100_000, 1),
        (b'{"prompt": "a b c"}', 1),
        (b'{"prompt": []}', 1),
        (b'{"prompt": [1, 2, 3]}', 1),
        (b'{"prompt": ["a", "b", "c"]}', 3),
        (b'{"prompt": [[1, 2], [3]]}', 2),
        (b'{"prompt": ["a", "b"], "n": 3}', 6),
        (b'{"prompt": ["a"], "n": "3"}', 3),
        (b'{"prompt": "a", "prompt_embeds": ["x", "y"]}', 3),
        (b'{"messages": [{}, {}], "n": 4}', 4),
        (b'{"messages": [], "n": null}', 1),
        (b'{"messages": [[{}], [{}, {}], [{}]]}', 3),
        (b'{"messages": [], "n": -4}', 1),
        (b'{"messages": [], "n": 1e999}', 1),
        (b'{"messages": [], "n": [7]}', 1),
        ('{"prompt": ["a", "b"]}'.encode("utf-16"), 2),
    ],
)
def test_count_engine_requests(body: bytes, requests: int) -> None:
    assert count_engine_requests(try_parse(body)) == requests


async def test_batch_is_admitted_or_rejected_as_a_whole() -> None:
    """A single HTTP request must not exceed `max_waiting`."""
    queue, limits = AdmissionQueue(), AdmissionLimits(max_waiting=4, queue_timeout_s=600.0)
    queue.dequeue_rate.set_serving(True, time.monotonic())
    gate = make_gate(engine := Engine(queue), queue, limits)
    async with serving(gate) as (host, port), httpx.AsyncClient(base_url=f"http://{host}:{port}") as http:
        for path, body in (
            ("/v1/completions", {"prompt": ["a"] * 5}),
            ("/v1/completions", {"prompt": [[1], [2]], "n": 3}),
            ("/v1/chat/completions", {"messages": [], "n": 5}),
        ):
            rejected = await http.post(path, json=body)
            assert rejected.status_code == 400 and "retry-after" not in rejected.headers
            error = rejected.json()["error"]
            assert (error["type"], error["code"]) == ("BadRequestError", 400)
            assert numbers_in(error["message"]) == [count_engine_requests(body), 4]
        assert (queue.waiting, queue.num_rejected) == (0, 0)

        first = asyncio.create_task(http.post("/v1/completions", json={"prompt": ["a", "b", "c"]}))
        await wait_for_queue(queue, 3)
        rejected = await http.post("/v1/completions", json={"prompt": ["a", "b", "c"]})
        assert rejected.status_code == 503 and int(rejected.headers["retry-after"]) > 0
        assert numbers_in(rejected.json()["error"]["message"]) == [3, 3, int(rejected.headers["retry-after"])]
        assert (queue.waiting, queue.num_rejected) == (3, 1)
        second = asyncio.create_task(http.post("/v1/completions", json={"prompt": ["d", "e"]}))
        await wait_for_queue(queue, 5)  # a batch takes at most half of the queue
        assert (await http.post("/v1/completions", json={"prompt": "f"})).status_code == 503
        engine.go.set()
        assert [(await response).status_code for response in (first, second)] == [200, 200]
        large_batch = {"prompt": ["x" * 200_000] * 4}
        response = await http.post("/v1/completions", json=large_batch)
        assert response.json() == {"bytes": len(response.request.content)}, "the application gets the whole body"
    assert (queue.waiting, queue.num_rejected) == (0, 2)


async def test_batch_counts_before_submission() -> None:
    queue, limits = AdmissionQueue(), AdmissionLimits(max_waiting=4, queue_timeout_s=600.0)
    finish = queue.start_http_request(0.0)
    assert queue.reserve_batch(3, limits, 0.0) is None
    assert queue.waiting == 3
    queue.add("a")
    queue.add("b")
    assert queue.waiting == 3
    queue.remove(["a", "b"])
    assert queue.waiting == 1
    finish()
    assert queue.waiting == 0


async def test_complex_body_is_rejected_while_uploading() -> None:
    """Other requests are not delayed, although parsing 20 million numbers would take 12 s."""
    queue = AdmissionQueue()
    queue.dequeue_rate.set_serving(True, time.monotonic())
    engine = Engine(queue)
    engine.go.set()
    gate = make_gate(engine, queue, AdmissionLimits(4096, 600.0))
    huge_body = b'{"prompt": [' + b"7," * 20_000_000 + b"7]}"
    slowest = 0.0

    async def keep_probing(http: httpx.AsyncClient) -> None:
        nonlocal slowest
        while True:
            start = time.process_time()
            assert (await http.get("/livez")).is_success
            slowest = max(slowest, time.process_time() - start)
            await asyncio.sleep(0.005)

    async with serving(gate) as (host, port), httpx.AsyncClient(base_url=f"http://{host}:{port}", timeout=60) as http:
        probing = asyncio.create_task(keep_probing(http))
        rejected = await http.post("/v1/completions", content=huge_body)
        probing.cancel()
        assert (rejected.status_code, rejected.json()["error"]["code"]) == (400, 400)
        assert "2097152 values" in rejected.text and "maximum context length" in rejected.text
        deep = await http.post("/v1/completions", content=b"[" * 1000 + b"]" * 1000)
        assert (deep.status_code, numbers_in(deep.json()["error"]["message"])) == (413, [128])
        assert (await http.post("/v1/completions", json={"prompt": [7] * 200_000})).is_success
    assert slowest < 1.0, "CPU time of this process, including the client"
    assert queue.waiting == 0


async def test_submitted_request_does_not_keep_the_body_budget(monkeypatch) -> None:
    monkeypatch.setattr(body_budget, "BUDGET_BYTES", 1 << 20)
    queue = AdmissionQueue()
    gate = make_gate(engine := Engine(queue), queue, AdmissionLimits(4096, 600.0))
    body = {"prompt": "x" * (2 << 20)}
    async with serving(gate) as (host, port), httpx.AsyncClient(base_url=f"http://{host}:{port}", timeout=30) as http:
        posts = [asyncio.create_task(http.post("/v1/completions", json=body)) for _ in range(3)]
        async with asyncio.timeout(30):
            while engine.num_submitted < 3:
                await asyncio.sleep(0.005)
        engine.go.set()
        assert [(await response).status_code for response in posts] == [200] * 3
    assert gate.budget.used == 0
