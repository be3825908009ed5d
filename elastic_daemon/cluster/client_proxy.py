"""Client ports on a worker node, and the processes that relay their connections to the head node.

The ports refuse connections while the head node is unreachable, so that a load balancer sends requests elsewhere.

Relaying costs a read and a write per token, thousands of times per second. In the event loop that also relays the
traffic of ranks and agents, that would delay steps and fences, and a busy node would appear silent. That loop therefore
only accepts clients, and queues their sockets for a pool of proxy processes. Both the agent and the hub have a pool.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import structlog
from tenacity import AsyncRetrying, RetryCallState, retry_if_exception_type, wait_exponential

from elastic_daemon.cluster.proxy_child import ProxyChild, ignore_control_signals
from elastic_daemon.cluster.relay import ConnectionActivity, StreamPair, accept_forever, relay, wait_readable
from elastic_daemon.node.processes.event_loop_liveness import HANG_TIMEOUT_S
from elastic_daemon.node.processes.exit_status import log_child_event
from elastic_daemon.node.processes.fork import fork
from elastic_daemon.node.processes.launcher import reap_orphans
from watchdog.system import linux
from watchdog.system.child import Exited

log = structlog.get_logger(__name__)

ConnectionHandler = Callable[[socket.socket, ConnectionActivity], Awaitable[None]]
"""Serves a connection until it ends, and closes it."""

MAX_PROXY_WORKERS: Final = 16
CPUS_PER_PROXY_WORKER: Final = 4  # as for API servers, which do about as much work per token
CLIENT_OPEN_TIMEOUT_S: Final = 30.0  # a handshake takes dozens of iterations of two event loops, which may be busy
POLL_INTERVAL_S: Final = 0.05
EXIT_TIMEOUT_S: Final = 1.0  # for the proxy processes, after the drain timeout
BACKLOG: Final = 2048
RETRY_BACKOFF_S: Final = (0.2, 10.0)  # first and longest delay between attempts to reach the head node's port


class _ConnectionSet:
    """The connections that one process relays."""

    def __init__(self, handler: ConnectionHandler) -> None:
        self._handler = handler
        self._activity: dict[asyncio.Future[None], ConnectionActivity] = {}

    def add(self, connection: socket.socket) -> None:
        activity = ConnectionActivity()
        activity.on_response()  # gives a new client a moment to send its request
        task = asyncio.ensure_future(self._handler(connection, activity))
        self._activity[task] = activity
        task.add_done_callback(self._activity.pop)

    async def drain(self, timeout_s: float) -> None:
        """Wait at most `timeout_s` for responses in progress, then close all connections."""
        deadline = time.monotonic() + timeout_s
        while not all(activity.is_idle for activity in self._activity.values()) and time.monotonic() < deadline:
            await asyncio.sleep(POLL_INTERVAL_S)
        for task in tuple(self._activity):
            task.cancel()
        if self._activity:
            await asyncio.wait(tuple(self._activity))


class ClientProxyPool:
    """A pool of processes that take client connections from a shared queue."""

    def __init__(self, handler: ConnectionHandler, drain_timeout_s: float = 0.0) -> None:
        self._handler, self._drain_timeout_s = handler, drain_timeout_s
        self._local_connections = _ConnectionSet(handler)
        self._queue: socket.socket | None = None
        self._lock = asyncio.Lock()

    def start(self) -> None:
        """Fork the pool's parent, which starts the workers on the first client.

        Call this before the process has threads or connections.
        """
        queue, pool_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        with pool_end, contextlib.suppress(OSError):  # if the fork fails, `submit` finds the queue closed
            fork("client proxy pool", partial(self._supervise_workers, pool_end), close=[queue])
        self._queue = queue

    async def submit(self, connection: socket.socket) -> None:
        """Pass a connection to the pool, or relay it in this process if there is no pool."""
        async with self._lock:
            while self._queue is not None:
                try:
                    socket.send_fds(self._queue, [b"."], [connection.fileno()])
                    return connection.close()
                except (BrokenPipeError, ConnectionResetError):
                    log.error(
                        "client_proxy_exited", hint="clients now slow down the ranks of worker nodes; restart to fix"
                    )
                    self._queue.close()
                    self._queue = None
                except OSError:  # the queue is full, with hundreds of connections
                    await asyncio.sleep(POLL_INTERVAL_S)
        self._local_connections.add(connection)

    async def close(self) -> None:
        """Drain all connections and stop the workers."""
        await asyncio.gather(self._local_connections.drain(self._drain_timeout_s), self._stop_workers())

    async def _stop_workers(self) -> None:
        queue, self._queue = self._queue, None
        if queue is not None:
            with queue, contextlib.suppress(OSError):  # includes TimeoutError
                queue.shutdown(socket.SHUT_WR)
                async with asyncio.timeout(self._drain_timeout_s + EXIT_TIMEOUT_S):
                    await wait_readable(queue)  # the last worker has closed the other end

    def _supervise_workers(self, queue: socket.socket) -> None:
        """Keep the workers running until each has seen the end of the queue."""
        ignore_control_signals()
        linux.wait_readable(queue)
        count = min(MAX_PROXY_WORKERS, max(1, len(os.sched_getaffinity(0)) // CPUS_PER_PROXY_WORKER))
        workers = {ProxyChild("client proxy", partial(self._run_worker, queue), HANG_TIMEOUT_S) for _ in range(count)}
        while workers:
            for worker in tuple(workers):
                if (event := worker.poll()) == Exited(0):
                    workers.remove(worker)
                else:
                    log_child_event("carrier", event)
            reap_orphans({worker.pid for worker in workers})
            time.sleep(4 * POLL_INTERVAL_S)

    async def _run_worker(self, queue: socket.socket) -> None:
        """Take one connection at a time, so that a busy worker leaves the next one to the others."""
        connections = _ConnectionSet(self._handler)
        while True:
            await wait_readable(queue)
            with contextlib.suppress(BlockingIOError):  # another worker was faster
                data, fds, _, _ = socket.recv_fds(queue, 1, 1)
                if not data:
                    return await connections.drain(self._drain_timeout_s)
                for fd in fds:  # empty at the limit of open files, which disconnects the client
                    connections.add(socket.socket(fileno=fd))


class ClientPorts:
    """A worker node's client ports, given as bound sockets. This forks, so create it before any thread."""

    def __init__(
        self,
        sockets: Sequence[socket.socket],
        connect_head: Callable[[], Awaitable[StreamPair]],
        drain_timeout_s: float = 0.0,
    ) -> None:
        self._sockets = sockets
        self._connect_head = connect_head
        self.drain_timeout_s = drain_timeout_s
        self._accept_tasks: list[asyncio.Task[None]] = []
        self._open_task: asyncio.Task[None] | None = None
        self._proxy_pool = ClientProxyPool(self._proxy_connection, drain_timeout_s)
        if sockets:
            self._proxy_pool.start()

    async def open(self) -> None:
        """Listen as soon as the head node's port is reachable. Returns then, or after `cancel_open`."""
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
        for sock in self._sockets:
            self._accept_tasks.append(asyncio.create_task(accept_forever(sock, self._proxy_pool.submit)))
        log.info("clients_admitted", ports=[sock.getsockname()[1] for sock in self._sockets])

    def _listen(self) -> None:
        """Listen on all ports or none. Raises OSError if another server took one while it was not listening."""
        with contextlib.ExitStack() as undo:
            for sock in self._sockets:
                sock.listen(BACKLOG)
                undo.callback(sock.shutdown, socket.SHUT_RDWR)
            undo.pop_all()

    def cancel_open(self) -> None:
        """Stop trying to open the ports. Open ports stay open."""
        if self._open_task is not None:
            self._open_task.cancel()
            self._open_task = None

    def stop_listening(self) -> None:
        """Refuse new connections until the next `open`. Existing connections continue."""
        self.cancel_open()
        for task, sock in zip(self._accept_tasks, self._sockets, strict=False):
            task.cancel()
            sock.shutdown(socket.SHUT_RDWR)
        self._accept_tasks.clear()

    async def close(self) -> None:
        """Drain all connections and close the ports."""
        self.stop_listening()
        await self._proxy_pool.close()
        for sock in self._sockets:
            sock.close()

    async def _proxy_connection(self, connection: socket.socket, activity: ConnectionActivity) -> None:
        with contextlib.suppress(OSError), contextlib.closing(await StreamPair.from_accepted(connection)) as client:
            await relay(client, await self._connect_head(), activity)


def _log_first_failure(attempt: RetryCallState) -> None:
    if attempt.attempt_number == 1:
        assert attempt.outcome is not None
        error = attempt.outcome.exception()
        in_use = getattr(error, "errno", None) == errno.EADDRINUSE
        remedy = "choose another --port here" if in_use else "give the head node a --host that other nodes can reach"
        hint = f"retrying; if this persists, {remedy}"
        log.error("clients_refused", reason=getattr(error, "strerror", None) or str(error), hint=hint)
