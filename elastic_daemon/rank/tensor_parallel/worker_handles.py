"""The processes of a rank beside its core, as the core has them: each computes its part of every step.

They do what the core's own worker does, in the same order, and are told over sockets that they have inherited. The core
waits for no word after a step: its own part ends with a collective that needs theirs. `following.py` is the other end.

The core and its followers end together. A socket that closes tells each side of the other's end. The core passes
on how a follower has ended: that decides whether its GPU is suspect, or the requests that it computed.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import queue
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import structlog
from vllm.v1.outputs import KVConnectorOutput

from elastic_daemon.controller.protocol import RankStored
from elastic_daemon.errors import ConfigError, ControlClosed, PeerLost
from elastic_daemon.process.exit_status import EXTERNAL_EXIT_REASONS, PROBE_TIMEOUT_REASON, read_exit_reason
from elastic_daemon.process.lifeline import watch_lifeline
from elastic_daemon.rank.errors import RankFailure
from elastic_daemon.rank.heartbeat.reporter import get_with_heartbeat
from watchdog.heartbeat.process_state import is_compiling

log = structlog.get_logger(__name__)

PING_INTERVAL_S = 0.5
"""Between two questions whether followers are alive."""

MAX_MISSED_PINGS = 20
"""So many in a row may go unanswered. Turns are counted, not seconds: the whole machine may stand still."""


@dataclass(frozen=True)
class WorkerRpc:
    """A method of vLLM's worker. It is not answered."""

    method: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


@dataclass(frozen=True)
class ControlRpc:
    """A method of `Follower`. Answered by `RpcResult` if `answered`."""

    method: str
    args: tuple[Any, ...] = ()
    needs_reply: bool = False


@dataclass(frozen=True)
class AbortCollectives:
    """Leave the collective that you are in. All steps that were ordered before are void."""


@dataclass(frozen=True)
class Ping:
    """Answered by `Pong`, whatever the follower's main thread does."""


TPCommand = WorkerRpc | ControlRpc | AbortCollectives | Ping


@dataclass(frozen=True)
class WorkerHello:
    """The first word. `lifeline`: the file by which the follower's death is noticed at once, if there is one."""

    pid: int
    lifeline: str | None


@dataclass(frozen=True)
class RpcResult:
    """The answer to a `ControlRpc`: its result, or the error that it ended with."""

    result: Any = None
    error: PeerLost | ConfigError | None = None


@dataclass(frozen=True)
class StepFault:
    """A step has lost a peer, or stands still. The core may not have noticed: it may wait for this very follower."""

    error: str


@dataclass(frozen=True)
class Pong:
    pass


@dataclass(frozen=True)
class ExpertsStored:
    """Copies of experts that it has written to host memory, for the supervisor."""

    report: RankStored


@dataclass(frozen=True)
class KVTransferUpdate:
    """Its part of blocks of the KV cache has come to host memory, or back."""

    report: KVConnectorOutput


@dataclass(frozen=True)
class LoadProgress:
    """It loads experts, and has got on lately."""


TPReply = WorkerHello | RpcResult | RankFailure | StepFault | Pong | ExpertsStored | KVTransferUpdate | LoadProgress


class TPWorkerGroup:
    """Orders go to all of them. Belongs to the main thread, but for `abort_collectives`."""

    def __init__(self, fds: Sequence[int], on_failure: Callable[[RankFailure], None]) -> None:
        """`on_failure`: called in a thread of its own when one cannot go on. This process ends when it returns."""
        self._on_failure = on_failure
        self._exit_lock = threading.Lock()  # never released: the first reason counts
        self.pids = [0 for _ in fds]
        """Known once they have answered anything."""
        self._connections = [Connection(descriptor) for descriptor in fds]
        self._results: list[queue.SimpleQueue[RpcResult]] = [queue.SimpleQueue() for _ in fds]
        self._responded = [True for _ in fds]
        self._first_error: PeerLost | ConfigError | None = None
        self._kv_outputs: queue.SimpleQueue[KVConnectorOutput] = queue.SimpleQueue()
        self._send_lock = threading.Lock()
        self.on_fault: Callable[[str], None] = lambda error: log.warning("follower_faulted", error=error)
        """Called in a thread of its own with the error of a follower that has lost a peer."""
        self.on_stored: Callable[[RankStored], None] = lambda report: None
        """Called in a thread of its own with the copies of experts that a follower has made."""
        self.on_progress: Callable[[], None] = lambda: None
        """Called in a thread of its own when a follower gets on with its experts."""
        self.beat: Callable[[], None] = lambda: None
        """Called while answers are waited for."""
        for index in range(len(fds)):
            threading.Thread(
                target=self._run_receiver, args=(index,), name=f"follower-{index + 1}", daemon=True
            ).start()

    def start_monitor(self) -> None:
        """From now on, end with a follower that says nothing. A watchdog sees sooner that one is stopped."""
        threading.Thread(target=self._monitor, name="followers", daemon=True).start()

    def __len__(self) -> int:
        return len(self._connections)

    def broadcast(self, command: TPCommand) -> None:
        """All of them, and wait for nothing."""
        line = pickle.dumps(command)
        self._send([line] * len(self))

    def abort_collectives(self) -> None:
        """Have them leave the collective that they are in. Safe from any thread."""
        self.broadcast(AbortCollectives())

    def start_call(self, method: str, *arguments: Any) -> None:
        """Have all of them do something that they answer. `answers` has to be called next."""
        self.broadcast(ControlRpc(method, arguments, needs_reply=True))

    def start_call_each(self, method: str, arg_per_worker: Sequence[Any]) -> None:
        """As `start`, with an argument for each."""
        self._send([pickle.dumps(ControlRpc(method, (argument,), needs_reply=True)) for argument in arg_per_worker])

    def send_each(self, method: str, args_per_worker: Sequence[tuple[Any, ...]]) -> None:
        """Have each do something with arguments of its own. It is not answered."""
        self._send([pickle.dumps(ControlRpc(method, own)) for own in args_per_worker])

    def collect_results(self) -> list[Any]:
        """What they have come to, in order. Raises the error that came first, when all have answered."""
        done = [get_with_heartbeat(answers, self.beat) for answers in self._results]
        error, self._first_error = self._first_error, None
        if error is not None:
            raise error
        return [one.result for one in done]

    @property
    def has_error(self) -> bool:
        """Whether `answers` is going to raise."""
        return self._first_error is not None

    def call(self, method: str, *arguments: Any) -> list[Any]:
        self.start_call(method, *arguments)
        return self.collect_results()

    def drain_kv_outputs(self) -> list[KVConnectorOutput]:
        """What they have said of blocks since the last call."""
        return [self._kv_outputs.get() for _ in range(self._kv_outputs.qsize())]

    def _monitor(self) -> None:
        missed, pings = 0, [pickle.dumps(Ping())] * len(self)
        while missed < MAX_MISSED_PINGS:
            if self._send_lock.acquire(timeout=PING_INTERVAL_S):  # else another thread sends to one that does not read
                self._responded = [False for _ in self._responded]
                self._write(pings)
                self._send_lock.release()
            time.sleep(PING_INTERVAL_S)
            silent = [pid for pid, heard in zip(self.pids, self._responded, strict=True) if not heard]
            missed = 0 if all(map(is_compiling, silent)) else missed + 1  # a library may hold the GIL meanwhile
        self._fail_rank(self._responded.index(False) if False in self._responded else 0, "does not answer")

    def _send(self, payloads: Sequence[bytes]) -> None:
        with self._send_lock:
            self._write(payloads)

    def _write(self, payloads: Sequence[bytes]) -> None:
        for connection, line in zip(self._connections, payloads, strict=True):
            with contextlib.suppress(OSError):  # it has ended, which `_run_receiver` sees too
                connection.send_bytes(line)

    def _run_receiver(self, index: int) -> None:
        """Without this thread the core would beat on, and wait for answers that nobody reads."""
        try:
            self._receive_messages(index)
        except Exception as error:
            log.exception("follower_unheard", shard=index + 1)
            failure = RankFailure.from_exception(error, by_device=False)
            self._fail_rank(index, failure.error, failure)
        self._on_worker_exit(index)

    def _receive_messages(self, index: int) -> None:
        for word in iter_messages(self._connections[index]):
            self._responded[index] = True
            match word:
                case WorkerHello(pid, lifeline):
                    self.pids[index] = pid
                    if lifeline is not None:
                        watch_lifeline(Path(lifeline), lambda: self._on_worker_exit(index))
                case RankFailure():
                    self._fail_rank(index, word.error, word)
                case StepFault(error):
                    self.on_fault(error)
                case ExpertsStored(report):
                    with contextlib.suppress(ControlClosed):  # which ends this process
                        self.on_stored(report)
                case LoadProgress():
                    with contextlib.suppress(ControlClosed):
                        self.on_progress()
                case KVTransferUpdate(moved):
                    self._kv_outputs.put(moved)
                case RpcResult(error=failed):
                    if failed is not None and self._first_error is None:
                        failed.shard, self._first_error = index + 1, failed
                    self._results[index].put(word)

    def _on_worker_exit(self, index: int) -> None:
        ending = read_exit_reason(self.pids[index]) or "for no known reason"
        because = f"process ended: {ending}"
        self._fail_rank(
            index,
            because,
            None if ending in EXTERNAL_EXIT_REASONS else RankFailure(because, by_device=ending == PROBE_TIMEOUT_REASON),
        )

    def _fail_rank(self, index: int, reason: str, failure: RankFailure | None = None) -> None:
        """The rank cannot go on without a follower. Without a `failure` it ends as if it were killed from outside."""
        self._exit_lock.acquire()
        log.warning("follower_lost", shard=index + 1, because=reason)
        if failure is None:
            signal.raise_signal(signal.SIGKILL)
        else:
            self._on_failure(replace(failure, shard=index + 1))
        os._exit(1)


def iter_messages(connection: Connection) -> Iterator[Any]:
    """What comes over a connection, until its other end closes."""
    while True:
        try:
            yield connection.recv()
        except (EOFError, OSError):
            return
