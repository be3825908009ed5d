"""Clients of a further host are carried beside the process that accepts them, whatever becomes of a carrier."""

import asyncio
import contextlib
import json
import os
import signal
import socket
import subprocess
import sys

import psutil
import pytest
import structlog

from elastic_daemon.multinode import client_proxy as module
from elastic_daemon.multinode.client_proxy import ClientProxyPool
from elastic_daemon.multinode.relay import StreamPair
from tests.support import tools


async def say_pid(connection, talk):
    """To each line at once, but for one that asks it to wait for the next."""
    with contextlib.closing(await StreamPair.from_accepted(connection)) as client:
        while line := await client.reader.readline():
            client.writer.write(b"%d\n" % os.getpid())
            talk.on_request() if line == b"wait\n" else talk.on_response()


@pytest.fixture
def started(monkeypatch):
    """With one carrier, and its parent."""
    monkeypatch.setattr(module, "MAX_PROXY_WORKERS", 1)
    monkeypatch.setattr(module, "HANG_TIMEOUT_S", 3.0)
    before, carriers = psutil.Process().children(), ClientProxyPool(say_pid, 60)
    carriers.start()
    (parent,) = set(psutil.Process().children()) - set(before)
    yield carriers, parent
    with contextlib.suppress(psutil.NoSuchProcess):
        parent.kill()
    parent.wait()


@pytest.fixture
def connect(started):
    with contextlib.ExitStack() as opened:

        async def connect():
            ours, theirs = socket.socketpair()
            opened.enter_context(ours).setblocking(False)
            await started[0].submit(theirs)
            return ours

        yield connect


async def carrier_of(client, line=b"?\n"):
    """0 if the connection has ended."""
    with contextlib.suppress(ConnectionError):
        client.send(line)
        return int(await asyncio.wait_for(asyncio.get_running_loop().sock_recv(client, 64), 30) or 0)
    return 0


@pytest.mark.parametrize("blow", [signal.SIGKILL, signal.SIGSTOP], ids=["dies", "hangs"])
async def test_a_carrier_comes_with_the_first_client_and_is_replaced(started, connect, blow):
    assert not started[1].children()
    first = await carrier_of(client := await connect())
    assert [one.pid for one in started[1].children()] == [first]
    os.kill(first, blow)
    assert await carrier_of(client) == 0
    assert await carrier_of(await connect()) not in (0, first, os.getpid())


async def test_more_clients_than_the_queue_holds_wait_for_a_carrier(started, connect):
    started[0]._queue.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
    started[1].suspend()
    coming = [asyncio.ensure_future(connect()) for _ in range(50)]
    await asyncio.wait(coming, timeout=3 * module.POLL_INTERVAL_S)
    assert not all(one.done() for one in coming)
    started[1].resume()
    assert {await carrier_of(await one) for one in coming} == {started[1].children()[0].pid}


async def test_without_any_the_process_that_accepts_carries(started, connect):
    started[1].kill()
    await asyncio.to_thread(os.waitid, os.P_PID, started[1].pid, os.WEXITED | os.WNOWAIT)
    with structlog.testing.capture_logs() as logs:
        assert [await carrier_of(await connect()) for _ in range(2)] == [os.getpid()] * 2
    assert [line["event"] for line in logs] == ["carriers_gone"]
    await started[0].close()


async def test_they_end_when_the_last_answer_has(started, connect):
    pid = await carrier_of(client := await connect(), b"wait\n")
    closing = asyncio.ensure_future(started[0].close())
    assert not (await asyncio.wait([closing], timeout=1.5))[0]
    assert await carrier_of(client) == pid
    await asyncio.wait_for(closing, 30)
    assert started[1].wait(30) == 0
    assert await carrier_of(client) == 0


def test_the_benchmark_gets_tokens_through_both_ends(tmp_path):
    tools.require("openssl")
    smallest = ("--streams", "4", "--rate", "100", "--seconds", "1", "--json", str(tmp_path / "found"))
    subprocess.run([sys.executable, "-m", "bench.links", *smallest], check=True, timeout=100)
    assert json.loads((tmp_path / "found").read_text())["through the link"]["tokens_per_s"] > 4
