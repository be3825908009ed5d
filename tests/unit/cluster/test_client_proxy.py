"""Client connections are relayed by a pool of processes, which survives their crashes and hangs."""

import asyncio
import contextlib
import os
import signal
import socket

import psutil
import pytest
import structlog

from elastic_daemon.cluster import client_proxy
from elastic_daemon.cluster.client_proxy import ClientProxyPool
from elastic_daemon.cluster.relay import StreamPair


async def reply_with_pid(connection, activity):
    """Reply to each line with this process's pid. The line `wait` leaves a request in progress."""
    with contextlib.closing(await StreamPair.from_accepted(connection)) as client:
        while line := await client.reader.readline():
            client.writer.write(b"%d\n" % os.getpid())
            activity.on_request() if line == b"wait\n" else activity.on_response()


@pytest.fixture
def started(monkeypatch):
    """A pool with one worker, and the pool's parent process."""
    monkeypatch.setattr(client_proxy, "MAX_PROXY_WORKERS", 1)
    monkeypatch.setattr(client_proxy, "HANG_TIMEOUT_S", 3.0)
    before, pool = psutil.Process().children(), ClientProxyPool(reply_with_pid, 60)
    pool.start()
    (parent,) = set(psutil.Process().children()) - set(before)
    yield pool, parent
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


async def server_pid(client, line=b"?\n"):
    """Return the pid of the process that serves a connection, or 0 if it is closed."""
    with contextlib.suppress(ConnectionError):
        client.send(line)
        return int(await asyncio.wait_for(asyncio.get_running_loop().sock_recv(client, 64), 30) or 0)
    return 0


@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGSTOP], ids=["dies", "hangs"])
async def test_worker_starts_with_the_first_client_and_is_replaced(started, connect, signum):
    assert not started[1].children()
    first = await server_pid(client := await connect())
    assert [child.pid for child in started[1].children()] == [first]
    os.kill(first, signum)
    assert await server_pid(client) == 0
    assert await server_pid(await connect()) not in (0, first, os.getpid())


async def test_clients_wait_when_the_queue_is_full(started, connect):
    started[0]._queue.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
    started[1].suspend()
    connecting = [asyncio.ensure_future(connect()) for _ in range(50)]
    await asyncio.wait(connecting, timeout=3 * client_proxy.POLL_INTERVAL_S)
    assert not all(task.done() for task in connecting)
    started[1].resume()
    assert {await server_pid(await task) for task in connecting} == {started[1].children()[0].pid}


async def test_accepting_process_relays_without_a_pool(started, connect):
    started[1].kill()
    await asyncio.to_thread(os.waitid, os.P_PID, started[1].pid, os.WEXITED | os.WNOWAIT)
    with structlog.testing.capture_logs() as logs:
        assert [await server_pid(await connect()) for _ in range(2)] == [os.getpid()] * 2
    assert [entry["event"] for entry in logs] == ["client_proxy_exited"]
    await started[0].close()


async def test_pool_exits_after_the_last_response(started, connect):
    pid = await server_pid(client := await connect(), b"wait\n")
    closing = asyncio.ensure_future(started[0].close())
    assert not (await asyncio.wait([closing], timeout=1.5))[0]
    assert await server_pid(client) == pid
    await asyncio.wait_for(closing, 30)
    assert started[1].wait(30) == 0
    assert await server_pid(client) == 0
