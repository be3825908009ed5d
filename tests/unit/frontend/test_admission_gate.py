"""Who is refused, over HTTP: the real gate before an application that answers when the test says so."""

from __future__ import annotations

import asyncio
import itertools
import time
from typing import Any

import httpx
import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.types import Receive, Scope, Send

from elastic_daemon.frontend.middleware.admission_gate import AdmissionGate, BatchAdmissionGate
from elastic_daemon.frontend.middleware.json_body import parse_json
from elastic_daemon.frontend.requests.admission import (
    MIN_RATE_SAMPLES,
    AdmissionLimits,
    AdmissionQueue,
    count_engine_requests,
)
from tests.unit.api.http_server import serving

pytestmark = pytest.mark.long


def content_of(body: bytes) -> Any:
    try:
        return parse_json(body)
    except (ValueError, RecursionError):
        return None


class Engine:
    """An application that queues as vLLM's does: a request joins, and leaves with its first token."""

    def __init__(self, queue: AdmissionQueue) -> None:
        self.go = asyncio.Event()
        self._queue = queue
        self._ids = map(str, itertools.count())

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        body = await Request(scope, receive).body()
        if scope["method"] == "POST":
            await asyncio.gather(*(self._generate() for _ in range(count_engine_requests(content_of(body)))))
        await JSONResponse({"bytes": len(body)})(scope, receive, send)

    async def _generate(self) -> None:
        self._queue.add(id_ := next(self._ids))
        await self.go.wait()
        self._queue.on_first_token(id_, time.monotonic())
        self._queue.remove([id_])


async def joined(queue: AdmissionQueue, number: int) -> None:
    async with asyncio.timeout(10):
        while queue.waiting != number:
            await asyncio.sleep(0.005)


@pytest.mark.parametrize(
    ("name", "value", "served", "refused"),
    [
        ("bad_words", ["a" * 600_000], {"n": 2}, {"prompt": ["a", "b"]}),
        ("stop", "a" * 10_000, {"n": 2}, {"n": 4000}),
        ("allowed_token_ids", [7] * 10_000, {"n": 2}, {"prompt": ["a", "b"], "n": 2000}),
        ("logit_bias", dict.fromkeys(map(str, range(10_000)), 1), {"n": 2}, {"n": 4000}),
    ],
    ids=["bad_words", "stop", "allowed_token_ids", "logit_bias"],
)
async def test_a_parameter_counts_as_often_as_it_is_worked_on(
    name: str, value: Any, served: dict[str, Any], refused: dict[str, Any]
) -> None:
    gate = BatchAdmissionGate(JSONResponse({}), AdmissionQueue(), AdmissionLimits(4096, 600.0))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(gate), base_url="http://daemon") as http:
        assert (await http.post("/v1/completions", json={name: value} | served)).is_success
        answer = await http.post("/v1/completions", json={name: value} | refused)
    assert answer.status_code == 400 and answer.json()["error"]["message"].startswith(name)


async def test_a_full_queue_refuses_and_says_when_to_come_again() -> None:
    queue = AdmissionQueue()
    queue.dequeue_rate.set_serving(True, time.monotonic())
    gate = AdmissionGate(engine := Engine(queue), queue, AdmissionLimits(max_waiting=1, queue_timeout_s=600.0))
    async with serving(gate) as (host, port), httpx.AsyncClient(base_url=f"http://{host}:{port}") as http:
        first = asyncio.create_task(http.post("/v1/completions", json={"prompt": "1"}))
        await joined(queue, 1)
        assert gate.rejection_reason() == "1 requests wait already, and no more may"
        for path in ("/v1/completions", "/v1/chat/completions"):
            refused = await http.post(path, json={"prompt": "2"})
            assert refused.status_code == 503
            assert int(refused.headers["retry-after"]) > 0
            error = refused.json()["error"]
            assert (error["type"], error["code"]) == ("ServiceUnavailableError", 503)
            assert error["message"].startswith("1 requests wait already")
        assert (await http.get("/v1/models")).status_code == 200, "only what would be computed is refused"
        gate.limits = AdmissionLimits(max_waiting=2, queue_timeout_s=600.0)
        assert gate.rejection_reason() is None
        second = asyncio.create_task(http.post("/v1/completions", json={"prompt": "3"}))
        await joined(queue, 2)
        engine.go.set()
        assert [(await answer).status_code for answer in (first, second)] == [200, 200]
        assert (await http.post("/v1/completions", json={"prompt": "4"})).status_code == 200
    assert (queue.waiting, queue.num_rejected) == (0, 2)


async def test_who_would_wait_longer_than_the_deadline_is_refused_and_told_when_to_come_again() -> None:
    queue, limits = AdmissionQueue(), AdmissionLimits(max_waiting=4096, queue_timeout_s=60.0)
    queue.dequeue_rate.set_serving(True, time.monotonic())
    gate = AdmissionGate(engine := Engine(queue), queue, limits)
    async with serving(gate) as (host, port), httpx.AsyncClient(base_url=f"http://{host}:{port}") as http:
        waiting = [asyncio.create_task(http.post("/v1/completions", json={"prompt": "1"})) for _ in range(8)]
        await joined(queue, 8)
        now = time.monotonic() + 40.0  # in which this many have got their first token: 0.4 a second
        for number in range(MIN_RATE_SAMPLES):
            queue.dequeue_rate.record_dequeue(now - 40.0 + number / MIN_RATE_SAMPLES)
        queue.dequeue_rate.record_dequeue(now)
        gate.limits = AdmissionLimits(max_waiting=4096, queue_timeout_s=10.0)
        refused = await http.post("/v1/completions", json={"prompt": "2"})
        rate = (MIN_RATE_SAMPLES + 1) / 40.0
        assert refused.status_code == 503
        assert int(refused.headers["retry-after"]) == pytest.approx(8 / rate - 10.0, abs=1.5)
        assert refused.json()["error"]["message"].startswith("8 requests wait already: come again in ")
        queue.dequeue_rate.set_serving(False, time.monotonic())
        held = asyncio.create_task(http.post("/v1/completions", json={"prompt": "3"}))
        await joined(queue, 9)  # in a recovery nobody is refused for the wait
        queue.dequeue_rate.set_serving(True, time.monotonic())
        gate.limits = limits
        admitted = asyncio.create_task(http.post("/v1/completions", json={"prompt": "4"}))
        await joined(queue, 10)
        engine.go.set()
        assert {(await answer).status_code for answer in (*waiting, held, admitted)} == {200}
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
def test_requests_of_a_body(body: bytes, requests: int) -> None:
    assert count_engine_requests(content_of(body)) == requests


async def test_a_batch_finds_room_as_a_whole_or_is_refused() -> None:
    """One HTTP request must not pass `max_waiting` many times over."""
    queue, limits = AdmissionQueue(), AdmissionLimits(max_waiting=4, queue_timeout_s=600.0)
    queue.dequeue_rate.set_serving(True, time.monotonic())
    gate = AdmissionGate(BatchAdmissionGate(engine := Engine(queue), queue, limits), queue, limits)
    async with serving(gate) as (host, port), httpx.AsyncClient(base_url=f"http://{host}:{port}") as http:
        for path, body in (
            ("/v1/completions", {"prompt": ["a"] * 5}),
            ("/v1/completions", {"prompt": [[1], [2]], "n": 3}),
            ("/v1/chat/completions", {"messages": [], "n": 5}),
        ):
            refused = await http.post(path, json=body)
            assert refused.status_code == 400 and "retry-after" not in refused.headers
            error = refused.json()["error"]
            assert (error["type"], error["code"]) == ("BadRequestError", 400)
            assert error["message"].endswith("at most 4 can wait")
        assert (queue.waiting, queue.num_rejected) == (0, 0)

        first = asyncio.create_task(http.post("/v1/completions", json={"prompt": ["a", "b", "c"]}))
        await joined(queue, 3)
        refused = await http.post("/v1/completions", json={"prompt": ["a", "b"]})
        assert refused.status_code == 503 and int(refused.headers["retry-after"]) > 0
        assert refused.json()["error"]["message"].startswith("3 requests wait already, and this makes 2: come again in")
        assert (queue.waiting, queue.num_rejected) == (3, 1)
        second = asyncio.create_task(http.post("/v1/completions", json={"prompt": ["d"]}))
        await joined(queue, 4)
        assert (await http.post("/v1/completions", json={"prompt": "e"})).status_code == 503
        engine.go.set()
        assert [(await answer).status_code for answer in (first, second)] == [200, 200]
        whole = {"prompt": ["x" * 200_000] * 4}
        answer = await http.post("/v1/completions", json=whole)
        assert answer.json() == {"bytes": len(answer.request.content)}, "what is behind gets all of the body"
    assert (queue.waiting, queue.num_rejected) == (0, 2)


async def test_a_batch_counts_before_the_engine_s_client_has_it() -> None:
    queue, limits = AdmissionQueue(), AdmissionLimits(max_waiting=4, queue_timeout_s=600.0)
    over = queue.start_http_request(0.0)
    assert queue.reserve_batch(3, limits, 0.0) is None
    assert queue.waiting == 3
    queue.add("a")
    queue.add("b")
    assert queue.waiting == 3
    queue.remove(["a", "b"])
    assert queue.waiting == 1
    over()
    assert queue.waiting == 0


async def test_what_takes_too_long_to_read_is_refused_while_it_comes_in() -> None:
    """And nobody else waits for it: twenty million numbers took a parser twelve seconds."""
    queue = AdmissionQueue()
    queue.dequeue_rate.set_serving(True, time.monotonic())
    engine = Engine(queue)
    engine.go.set()
    gate = AdmissionGate(
        BatchAdmissionGate(engine, queue, AdmissionLimits(4096, 600.0)), queue, AdmissionLimits(4096, 600.0)
    )
    many = b'{"prompt": [' + b"7," * 20_000_000 + b"7]}"
    slowest = 0.0

    async def ask_on(http: httpx.AsyncClient) -> None:
        nonlocal slowest
        while True:
            start = time.process_time()
            assert (await http.get("/livez")).is_success
            slowest = max(slowest, time.process_time() - start)
            await asyncio.sleep(0.005)

    async with serving(gate) as (host, port), httpx.AsyncClient(base_url=f"http://{host}:{port}", timeout=60) as http:
        asking = asyncio.create_task(ask_on(http))
        refused = await http.post("/v1/completions", content=many)
        asking.cancel()
        assert (refused.status_code, refused.json()["error"]["code"]) == (413, 413)
        assert "more than 2097152 values" in refused.text
        deep = await http.post("/v1/completions", content=b"[" * 1000 + b"]" * 1000)
        assert (deep.status_code, "nested more than 128 deep" in deep.text) == (413, True)
        assert (await http.post("/v1/completions", json={"prompt": [7] * 200_000})).is_success
    assert slowest < 1.0, "in time of this process, client included"
    assert queue.waiting == 0
