"""The engine core's connections to its TP workers, and their messages. `worker_process.py` is the other end.

TP workers repeat the calls of the core's worker, in the same order. Steps need no reply, because the core's part ends
with a collective that needs theirs.

A core and its TP workers exit together: a closed socket signals the other side's exit. The core reports how a TP worker
exited, which decides whether its GPU or its requests become suspects.
"""

import contextlib
import os
import pickle
import queue
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import structlog
from vllm.v1.outputs import KVConnectorOutput

from elastic_daemon.controller.protocol import RankStored
from elastic_daemon.errors import ConfigError, ControlClosed, PeerLost
from elastic_daemon.node.processes.exit_detection import watch_lifeline
from elastic_daemon.node.processes.exit_status import EXTERNAL_EXIT_REASONS, PROBE_TIMEOUT_REASON, read_exit_reason
from elastic_daemon.rank.errors import RankFailure
from elastic_daemon.rank.heartbeat.reporter import get_with_heartbeat
from elastic_daemon.rank.integrity.shard import ShardChecked, ShardMismatch, ShardReport
from watchdog.heartbeat.process_state import is_compiling

log = structlog.get_logger(__name__)

PING_INTERVAL_S = 0.5
MAX_MISSED_PINGS = 20  # counted in pings, not seconds, because the whole machine may be paused


@dataclass(frozen=True)
class WorkerRpc:
    """Calls a method of vLLM's worker, without a reply."""

    method: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


@dataclass(frozen=True)
class ControlRpc:
    """Calls a method of `TPWorkerProc` or, if it has none of that name, of its `ElasticWorker`."""

    method: str
    args: tuple[Any, ...] = ()
    needs_reply: bool = False


@dataclass(frozen=True)
class AbortCollectives:
    """Interrupts the current collective, and aborts all steps that were sent earlier."""


@dataclass(frozen=True)
class Ping:
    """Requests a `Pong`, which does not depend on the TP worker's main thread."""


TPCommand = WorkerRpc | ControlRpc | AbortCollectives | Ping


@dataclass(frozen=True)
class WorkerHello:
    """The first message of a TP worker. `lifeline` is the path of its lifeline, if it has one."""

    pid: int
    lifeline: str | None


@dataclass(frozen=True)
class RpcResult:
    """The result or error of a `ControlRpc` with `needs_reply`."""

    result: Any = None
    error: PeerLost | ConfigError | None = None


@dataclass(frozen=True)
class StepFault:
    """A step lost a peer or stalled. The core may not notice that, because it may be waiting for this TP worker."""

    error: str


@dataclass(frozen=True)
class Pong:
    """The reply to a `Ping`."""


@dataclass(frozen=True)
class LoadProgress:
    """The TP worker is making progress in loading experts."""


TPReply = (
    WorkerHello | RpcResult | RankFailure | StepFault | Pong | LoadProgress | RankStored | KVConnectorOutput
    | ShardReport
)  # fmt: skip


class TPWorkerGroup:
    """The TP workers of a rank. Only the main thread may wait for results. `on_*` callbacks run in other threads."""

    def __init__(self, fds: Sequence[int], on_failure: Callable[[RankFailure], None]) -> None:
        """`on_failure` is called when a TP worker fails. This process exits when it returns."""
        self._on_failure = on_failure
        self._exit_lock = threading.Lock()  # never released: the first reason counts
        self.pids = [0 for _ in fds]  # set by each worker's first message
        self._connections = [Connection(fd) for fd in fds]
        self._results: list[queue.SimpleQueue[RpcResult]] = [queue.SimpleQueue() for _ in fds]
        self._responded = [True for _ in fds]
        self._first_error: PeerLost | ConfigError | None = None
        self._kv_outputs: queue.SimpleQueue[KVConnectorOutput] = queue.SimpleQueue()
        self.check_reports: queue.SimpleQueue[ShardReport] = queue.SimpleQueue()
        self._send_lock = threading.Lock()
        self.on_fault: Callable[[str], None] = lambda error: log.warning("tp_worker_fault", error=error)
        self.on_stored: Callable[[RankStored], None] = lambda report: None
        self.on_progress: Callable[[], None] = lambda: None
        self.beat: Callable[[], None] = lambda: None  # called while the main thread waits for results
        for index in range(len(fds)):
            threading.Thread(target=self._run_receiver, args=(index,), name=f"tp-{index + 1}", daemon=True).start()

    def start_monitor(self) -> None:
        """Start to ping the TP workers, and fail the rank if one stays silent. A watchdog detects a stop sooner."""
        threading.Thread(target=self._monitor, name="tp-monitor", daemon=True).start()

    def __len__(self) -> int:
        return len(self._connections)

    def broadcast(self, command: TPCommand) -> None:
        self._send([pickle.dumps(command)] * len(self))

    def scatter(self, commands: Iterable[ControlRpc]) -> None:
        """Send each TP worker its own command."""
        self._send([pickle.dumps(command) for command in commands])

    def abort_collectives(self) -> None:
        self.broadcast(AbortCollectives())

    def notify(self, method: str, *args: Any) -> None:
        """Call a method in all TP workers, without a reply."""
        self.broadcast(ControlRpc(method, args))

    def start_call(self, method: str, *args: Any) -> None:
        """Call a method in all TP workers. `collect_results` must be called next."""
        self.broadcast(ControlRpc(method, args, needs_reply=True))

    def collect_results(self) -> list[Any]:
        """Wait for all replies, then raise the earliest error or return the results in shard order."""
        replies = [get_with_heartbeat(results, self.beat) for results in self._results]
        error, self._first_error = self._first_error, None
        if error is not None:
            raise error
        return [reply.result for reply in replies]

    @property
    def has_error(self) -> bool:
        """True if `collect_results` is going to raise."""
        return self._first_error is not None

    def call(self, method: str, *args: Any) -> list[Any]:
        self.start_call(method, *args)
        return self.collect_results()

    def drain_kv_outputs(self) -> list[KVConnectorOutput]:
        """Return the KV transfer reports that have arrived since the last call."""
        return [self._kv_outputs.get() for _ in range(self._kv_outputs.qsize())]

    def _monitor(self) -> None:
        missed, pings = 0, [pickle.dumps(Ping())] * len(self)
        while missed < MAX_MISSED_PINGS:
            if self._send_lock.acquire(timeout=PING_INTERVAL_S):  # else a send is blocked on a worker that is stuck
                self._responded = [False for _ in self._responded]
                self._write(pings)
                self._send_lock.release()
            time.sleep(PING_INTERVAL_S)
            silent = [pid for pid, responded in zip(self.pids, self._responded, strict=True) if not responded]
            missed = 0 if all(map(is_compiling, silent)) else missed + 1  # a compiler may hold the GIL
        self._fail_rank(self._responded.index(False) if False in self._responded else 0, "no response to pings")

    def _send(self, payloads: Sequence[bytes]) -> None:
        with self._send_lock:
            self._write(payloads)

    def _write(self, payloads: Sequence[bytes]) -> None:
        for connection, payload in zip(self._connections, payloads, strict=True):
            with contextlib.suppress(OSError):  # the worker has exited, which `_run_receiver` handles
                connection.send_bytes(payload)

    def _run_receiver(self, index: int) -> None:
        """Fail the rank when this thread ends. Otherwise it would look healthy while it waits for replies forever."""
        try:
            self._receive_messages(index)
        except Exception as error:
            log.exception("tp_worker_message_failed", shard=index + 1)
            failure = RankFailure.from_exception(error, by_device=False)
            self._fail_rank(index, failure.error, failure)
        self._on_worker_exit(index)

    def _receive_messages(self, index: int) -> None:
        for message in iter_messages(self._connections[index]):
            self._responded[index] = True
            match message:
                case WorkerHello(pid, lifeline):
                    self.pids[index] = pid
                    if lifeline is not None:
                        watch_lifeline(Path(lifeline), lambda: self._on_worker_exit(index))
                case RankFailure():
                    self._fail_rank(index, message.error, message)
                case StepFault(error):
                    self.on_fault(error)
                case RankStored():
                    with contextlib.suppress(ControlClosed):  # the control thread exits the process
                        self.on_stored(message)
                case LoadProgress():
                    with contextlib.suppress(ControlClosed):
                        self.on_progress()
                case KVConnectorOutput():
                    self._kv_outputs.put(message)
                case ShardChecked() | ShardMismatch():
                    self.check_reports.put(message)
                case RpcResult(error=failed):
                    if failed is not None and self._first_error is None:
                        failed.shard, self._first_error = index + 1, failed
                    self._results[index].put(message)

    def _on_worker_exit(self, index: int) -> None:
        reason = read_exit_reason(self.pids[index]) or "unknown reason"
        failure = RankFailure(f"process ended: {reason}", by_device=reason == PROBE_TIMEOUT_REASON)
        self._fail_rank(index, failure.error, None if reason in EXTERNAL_EXIT_REASONS else failure)

    def _fail_rank(self, index: int, reason: str, failure: RankFailure | None = None) -> None:
        """Exit the rank after losing a TP worker. Without a `failure`, it dies as if it were killed from outside."""
        self._exit_lock.acquire()
        log.warning("tp_worker_lost", shard=index + 1, reason=reason)
        if failure is None:
            signal.raise_signal(signal.SIGKILL)
        else:
            self._on_failure(replace(failure, shard=index + 1))
        os._exit(1)


def iter_messages(connection: Connection) -> Iterator[Any]:
    """Yield the messages of a connection until the other end closes it."""
    while True:
        try:
            yield connection.recv()
        except (EOFError, OSError):
            return
