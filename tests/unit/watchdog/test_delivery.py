"""The order and retries of deliveries to the daemon, and the HTTP client that they use."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import pytest

from tests.support.timing import wait_until
from watchdog.bindings import Bindings
from watchdog.daemon_client import DaemonClient, parse_response, send_request
from watchdog.delivery import DeliveryQueue
from watchdog.errors import DaemonUnreachable
from watchdog.policy.fitness import GpuFitness
from watchdog.policy.tracker import Target, VerdictUpdate
from watchdog.policy.verdict import Verdict


def make_update(gpu: str, verdict: Verdict = Verdict.EXCLUDE, epoch: int = 1) -> VerdictUpdate:
    return VerdictUpdate(f"{gpu}-{verdict}-{epoch}", gpu, epoch, verdict, "xid:79", "", (), True, None, 0.0)


class FakeDaemon:
    """A server on a real socket that responds with each of `statuses` in turn, and then with 204."""

    def __init__(self) -> None:
        self.statuses: list[int] = []
        self.requests: list[tuple[str, str, bytes]] = []

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        method, path, _ = head.split(" ", 2)
        length = int(head.lower().partition("content-length:")[2].split()[0])
        content = await reader.readexactly(length)
        status = self.statuses.pop(0) if self.statuses else 204
        self.requests.append((method, path, content))
        body = b'{"epoch": 2, "ranks": []}' if method == "GET" else b""
        status = 200 if method == "GET" else status
        writer.write(b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body))
        await writer.drain()
        writer.close()

    @contextlib.asynccontextmanager
    async def serving(self, socket: Path) -> AsyncIterator[FakeDaemon]:
        server = await asyncio.start_unix_server(self.handle, socket)
        try:
            yield self
        finally:
            server.close()
            await server.wait_closed()


class FakeSource:
    def __init__(self) -> None:
        self.gpus: Sequence[GpuFitness] | None = (GpuFitness("GPU-a", 0, True, "", Verdict.OK, None),)
        self.errors: list[str] = []
        self.reevaluated: list[tuple[Target, int]] = []

    def current_fitness(self) -> Sequence[GpuFitness] | None:
        return self.gpus

    def on_daemon_unreachable(self, error: str) -> None:
        self.errors.append(error)

    def reevaluate(self, target: Target, bindings: Bindings) -> None:
        self.reevaluated.append((target, bindings.epoch))


@contextlib.asynccontextmanager
async def delivering(directory: Path) -> AsyncIterator[tuple[DeliveryQueue, FakeSource]]:
    source = FakeSource()
    delivery = DeliveryQueue(DaemonClient(directory), source)
    task = asyncio.create_task(delivery.run())
    try:
        yield delivery, source
    finally:
        task.cancel()


async def test_most_severe_verdict_first_and_gpu_list_last(tmp_path: Path) -> None:
    async with FakeDaemon().serving(tmp_path / "http.sock") as daemon, delivering(tmp_path) as (delivery, _):
        delivery.enqueue_gpus()
        delivery.enqueue_verdict(make_update("GPU-a", Verdict.SUSPECT))
        delivery.enqueue_verdict(make_update("GPU-b"))
        await wait_until(lambda: len(daemon.requests) == 3)
        assert [path for _, path, _ in daemon.requests] == [
            "/watchdog/verdicts/GPU-b-exclude-1", "/watchdog/verdicts/GPU-a-suspect-1", "/watchdog/gpus",
        ]  # fmt: skip
        assert delivery.pending_count == 0


async def test_gpu_list_is_built_when_sent(tmp_path: Path) -> None:
    """The daemon is down at first, and the list changes before it is up."""
    async with delivering(tmp_path) as (delivery, source):
        delivery.enqueue_gpus()
        await wait_until(lambda: source.errors)
        source.gpus = (GpuFitness("GPU-a", 0, False, "gone", Verdict.EXCLUDE, "xid:79"),)
        async with FakeDaemon().serving(tmp_path / "http.sock") as daemon:
            await wait_until(lambda: daemon.requests)
            assert b'"fit": false' in daemon.requests[0][2]


async def test_5xx_is_retried_and_4xx_is_not(tmp_path: Path) -> None:
    async with FakeDaemon().serving(tmp_path / "http.sock") as daemon, delivering(tmp_path) as (delivery, source):
        daemon.statuses = [503, 500]
        delivery.enqueue_gpus()
        await wait_until(lambda: len(daemon.requests) == 3)
        assert not source.errors, "5xx does not mean unreachable"
        daemon.statuses = [422, 422]
        delivery.enqueue_verdict(make_update("GPU-a"))
        delivery.enqueue_gpus()
        await wait_until(lambda: len(daemon.requests) == 5)
        delivery.enqueue_verdict(make_update("GPU-b"))
        await wait_until(lambda: len(daemon.requests) == 6)
        assert daemon.requests[5][1] == "/watchdog/verdicts/GPU-b-exclude-1"


async def test_stale_verdict_is_reevaluated(tmp_path: Path) -> None:
    async with FakeDaemon().serving(tmp_path / "http.sock") as daemon, delivering(tmp_path) as (delivery, source):
        daemon.statuses = [409]
        delivery.enqueue_verdict(make_update("GPU-a"))
        await wait_until(lambda: source.reevaluated)
        assert source.reevaluated == [("GPU-a", 2)]
        assert delivery.pending_count == 0


async def test_unknown_gpu_list_is_not_sent(tmp_path: Path) -> None:
    async with FakeDaemon().serving(tmp_path / "http.sock") as daemon, delivering(tmp_path) as (delivery, source):
        source.gpus = None
        delivery.enqueue_gpus()
        delivery.enqueue_verdict(make_update("GPU-a"))
        await wait_until(lambda: daemon.requests)
        assert [path for _, path, _ in daemon.requests] == ["/watchdog/verdicts/GPU-a-exclude-1"]


async def test_silent_or_missing_server_raises(tmp_path: Path) -> None:
    finished = asyncio.Event()

    async def silent(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await finished.wait()
        writer.close()
        await writer.wait_closed()
        finished.clear()

    server = await asyncio.start_unix_server(silent, tmp_path / "http.sock")
    with pytest.raises(TimeoutError):
        await send_request(tmp_path / "http.sock", "GET", "/", timeout_s=0.1)
    finished.set()
    async with asyncio.timeout(5):
        while finished.is_set():
            await asyncio.sleep(0.01)
    server.close()
    with pytest.raises(DaemonUnreachable):
        await DaemonClient(tmp_path / "elsewhere").get_bindings()


@pytest.mark.parametrize(
    "response",
    [b"", b"HTTP/1.1 200 OK\r\n", b"SSH-2.0\r\n\r\n", b"HTTP/1.1 OK\r\n\r\n",
     b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\n{}", b"HTTP/1.1 200 OK\r\nContent-Length: x\r\n\r\n{}"],
)  # fmt: skip
def test_malformed_responses_raise(response: bytes) -> None:
    with pytest.raises(ValueError):
        parse_response(response)


def test_parse_response() -> None:
    response = parse_response(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\nServer: x\r\n\r\n{}")
    assert (response.status, response.body) == (200, b"{}")
    assert parse_response(b"HTTP/1.0 204 No Content\r\n\r\n").status == 204
