"""Ports of a further host where clients, or a balancer, find the daemon. What comes there goes to the first host.

They refuse connections while that host cannot be reached, as the port of a server that is down does: a balancer then
sends requests elsewhere, and none is lost in a connection that nobody answers.

The processes that carry connections of clients between hosts, at either end.

Each token is a write and a read there, and a host has thousands in a second. In the loop that also carries what ranks
and agents say, steps and fences would wait behind them, and a busy host would pass for a silent one. So that loop only
accepts clients, and puts their sockets into a queue, from which the first carrier that has time takes them.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import structlog
from tenacity import AsyncRetrying, RetryCallState, retry_if_exception_type, wait_exponential

from elastic_daemon.multinode.relay import ConnectionActivity, StreamPair, accept_forever, relay
from elastic_daemon.multinode.relay import wait_readable as readable
from elastic_daemon.multinode.supervised_child import SupervisedChild, fork_child
from elastic_daemon.process.hang_detector import HANG_TIMEOUT_S
from watchdog.system.linux import wait_readable

log = structlog.get_logger(__name__)

ConnectionHandler = Callable[[socket.socket, ConnectionActivity], Awaitable[None]]
"""Takes a connection to its end, and closes it."""

MAX_PROXY_WORKERS: Final = 16
CPUS_PER_PROXY_WORKER: Final = 4
"""As for API servers: a token is about as much work here as there."""

CLIENT_OPEN_TIMEOUT_S: Final = 30.0
"""For a client's connection to be opened. It takes dozens of turns of both carriers, which may have a long round."""

POLL_INTERVAL_S: Final = 0.05

EXIT_TIMEOUT_S: Final = 1.0
"""For carriers to end, after the time of their last answers."""


class _ConnectionSet:
    """The connections of one process."""

    def __init__(self, handler: ConnectionHandler) -> None:
        self._handler = handler
        self._activity: dict[asyncio.Future[None], ConnectionActivity] = {}

    def add(self, connection: socket.socket) -> None:
        talk = ConnectionActivity()
        talk.on_response()  # a client that has just come has a moment to ask
        task = asyncio.ensure_future(self._handler(connection, talk))
        self._activity[task] = talk
        task.add_done_callback(self._activity.pop)

    async def drain(self, timeout_s: float) -> None:
        """Answers that are under way may take so long."""
        deadline = time.monotonic() + timeout_s
        while not all(talk.is_idle for talk in self._activity.values()) and time.monotonic() < deadline:
            await asyncio.sleep(POLL_INTERVAL_S)
        for task in tuple(self._activity):
            task.cancel()
        if self._activity:
            await asyncio.wait(tuple(self._activity))


class ClientProxyPool:
    """As the process that accepts has them. `drain_timeout_s`: for answers that are under way at the end."""

    def __init__(self, handler: ConnectionHandler, drain_timeout_s: float = 0.0) -> None:
        self._handler, self._drain_timeout_s = handler, drain_timeout_s
        self._local_connections = _ConnectionSet(handler)
        self._queue: socket.socket | None = None
        self._lock = asyncio.Lock()

    def start(self) -> None:
        """Fork their parent: before this process has threads or connections. They come with the first client."""
        queue, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)

        def tend() -> None:
            queue.close()
            self._supervise_workers(theirs)

        with theirs, contextlib.suppress(OSError):  # no memory, or too many processes: none takes anything then
            fork_child("carriers", tend)
        self._queue = queue

    async def submit(self, connection: socket.socket) -> None:
        """This process carries it by itself if there are none."""
        async with self._lock:
            while self._queue is not None:
                try:
                    socket.send_fds(self._queue, [b"."], [connection.fileno()])
                    return connection.close()
                except (BrokenPipeError, ConnectionResetError):
                    log.error("carriers_gone", hint="clients now hold up the ranks of further hosts: start this anew")
                    self._queue.close()
                    self._queue = None
                except OSError:  # hundreds wait in the queue
                    await asyncio.sleep(POLL_INTERVAL_S)
        self._local_connections.add(connection)

    async def close(self) -> None:
        """Let answers that are under way end."""
        await asyncio.gather(self._local_connections.drain(self._drain_timeout_s), self._stop_workers())

    async def _stop_workers(self) -> None:
        queue, self._queue = self._queue, None
        if queue is not None:
            with queue, contextlib.suppress(OSError):  # a timeout is one
                queue.shutdown(socket.SHUT_WR)
                async with asyncio.timeout(self._drain_timeout_s + EXIT_TIMEOUT_S):
                    await readable(queue)  # the last of them has closed the other end

    def _supervise_workers(self, queue: socket.socket) -> None:
        """Until all have seen the end of the queue."""
        wait_readable(queue)
        number = min(MAX_PROXY_WORKERS, max(1, len(os.sched_getaffinity(0)) // CPUS_PER_PROXY_WORKER))
        carriers = [SupervisedChild("carrier", HANG_TIMEOUT_S) for _ in range(number)]
        while carriers := [one for one in carriers if not one.is_done]:
            for one in carriers:
                if not one.pid:
                    with contextlib.suppress(OSError):  # the next look tries again
                        one.start(lambda: self._run_worker(queue))
            time.sleep(4 * POLL_INTERVAL_S)
            for one in carriers:
                one.poll(time.monotonic())

    async def _run_worker(self, queue: socket.socket) -> None:
        """One at a time, so that a carrier that has much to do leaves the next to others."""
        carried = _ConnectionSet(self._handler)
        while True:
            await readable(queue)
            with contextlib.suppress(BlockingIOError):  # another one was first
                said, descriptors, _, _ = socket.recv_fds(queue, 1, 1)
                if not said:
                    return await carried.drain(self._drain_timeout_s)
                for descriptor in descriptors:  # none if this process may open no more: the client is cut off
                    carried.add(socket.socket(fileno=descriptor))


BACKLOG: Final = 2048

RETRY_BACKOFF_S: Final = (0.2, 10.0)
"""Until the daemon's port is tried again: at first, and at most. It doubles."""


class ClientPorts:
    def __init__(
        self,
        sockets: Sequence[socket.socket],
        connect_head: Callable[[], Awaitable[StreamPair]],
        drain_timeout_s: float = 0.0,
    ) -> None:
        """`bound`: to ports that do not listen yet. `reach`: the daemon's own port; raises OSError. `drain_timeout_s`:
        for answers that are under way at the end. To be made before this process has threads: it forks."""
        self._sockets = sockets
        self._connect_head = connect_head
        self.drain_timeout_s = drain_timeout_s
        self._accept_tasks: list[asyncio.Task[None]] = []
        self._open_task: asyncio.Task[None] | None = None
        self._proxy_pool = ClientProxyPool(self._proxy_connection, drain_timeout_s)
        if sockets:
            self._proxy_pool.start()

    async def open(self) -> None:
        """As soon as the daemon's port can be reached. Returns then, or after `cancel_open`."""
        if self._accept_tasks or not self._sockets:
            return
        opening = self._open_task = self._open_task or asyncio.create_task(self._open())
        await asyncio.wait([opening])
        if not opening.cancelled():
            opening.result()

    async def _open(self) -> None:
        retrying = AsyncRetrying(
            retry=retry_if_exception_type(OSError),
            wait=wait_exponential(multiplier=RETRY_BACKOFF_S[0], max=RETRY_BACKOFF_S[1]),
            before_sleep=_log_first_failure,
        )
        async for attempt in retrying:
            with attempt:
                (await self._connect_head()).close()
                self._listen()
        for one in self._sockets:
            self._accept_tasks.append(asyncio.create_task(accept_forever(one, self._proxy_pool.submit)))
        log.info("clients_admitted", ports=[one.getsockname()[1] for one in self._sockets])

    def _listen(self) -> None:
        """On all or none. Raises OSError: another server can take a port while it refuses."""
        with contextlib.ExitStack() as undo:
            for one in self._sockets:
                one.listen(BACKLOG)
                undo.callback(one.shutdown, socket.SHUT_RDWR)
            undo.pop_all()

    def cancel_open(self) -> None:
        """Trying to open them. If they are open, they stay so."""
        if self._open_task is not None:
            self._open_task.cancel()
            self._open_task = None

    def stop_listening(self) -> None:
        """From now on, until they are opened again. Connections that there are go on."""
        self.cancel_open()
        for task, one in zip(self._accept_tasks, self._sockets, strict=False):
            task.cancel()
            one.shutdown(socket.SHUT_RDWR)
        self._accept_tasks.clear()

    async def close(self) -> None:
        """Let answers that are under way end."""
        self.stop_listening()
        await self._proxy_pool.close()
        for one in self._sockets:
            one.close()

    async def _proxy_connection(self, connection: socket.socket, activity: ConnectionActivity) -> None:
        with contextlib.suppress(OSError), contextlib.closing(await StreamPair.from_accepted(connection)) as client:
            await relay(client, await self._connect_head(), activity)


def _log_first_failure(attempt: RetryCallState) -> None:
    if attempt.attempt_number == 1:
        assert attempt.outcome is not None
        error = attempt.outcome.exception()
        taken = getattr(error, "errno", None) == errno.EADDRINUSE
        remedy = "choose another --port here" if taken else "give the first host a --host that others can reach"
        hint = f"it is tried again; if this lasts, {remedy}"
        log.error("clients_refused", reason=getattr(error, "strerror", None) or str(error), hint=hint)
