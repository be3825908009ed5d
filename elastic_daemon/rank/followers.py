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
from elastic_daemon.host.endings import KILLED, PROBE_OVERDUE, ending_of
from elastic_daemon.host.lifeline import follow
from elastic_daemon.rank.failure import Failure
from elastic_daemon.rank.heartbeat import get_beating
from watchdog.heartbeat.process import compiles

log = structlog.get_logger(__name__)

PULSE_S = 0.5
"""Between two questions whether followers are alive."""

MISSED = 20
"""So many in a row may go unanswered. Turns are counted, not seconds: the whole machine may stand still."""


@dataclass(frozen=True)
class Run:
    """A method of vLLM's worker. It is not answered."""

    method: str
    arguments: tuple[Any, ...]
    named: dict[str, Any]


@dataclass(frozen=True)
class Do:
    """A method of `Follower`. Answered by `Done` if `answered`."""

    name: str
    arguments: tuple[Any, ...] = ()
    answered: bool = False


@dataclass(frozen=True)
class BreakFree:
    """Leave the collective that you are in. All steps that were ordered before are void."""


@dataclass(frozen=True)
class Ping:
    """Answered by `Pong`, whatever the follower's main thread does."""


Order = Run | Do | BreakFree | Ping


@dataclass(frozen=True)
class Alive:
    """The first word. `lifeline`: the file by which the follower's death is noticed at once, if there is one."""

    pid: int
    lifeline: str | None


@dataclass(frozen=True)
class Done:
    """The answer to a `Do`: its result, or the error that it ended with."""

    result: Any = None
    error: PeerLost | ConfigError | None = None


@dataclass(frozen=True)
class Faulted:
    """A step has lost a peer, or stands still. The core may not have noticed: it may wait for this very follower."""

    error: str


@dataclass(frozen=True)
class Pong:
    pass


@dataclass(frozen=True)
class Stored:
    """Copies of experts that it has written to host memory, for the supervisor."""

    report: RankStored


@dataclass(frozen=True)
class Moved:
    """Its part of blocks of the KV cache has come to host memory, or back."""

    report: KVConnectorOutput


@dataclass(frozen=True)
class Reading:
    """It loads experts, and has got on lately."""


Word = Alive | Done | Failure | Faulted | Pong | Stored | Moved | Reading


class Followers:
    """Orders go to all of them. Belongs to the main thread, but for `break_free`."""

    def __init__(self, descriptors: Sequence[int], on_failure: Callable[[Failure], None]) -> None:
        """`on_failure`: called in a thread of its own when one cannot go on. This process ends when it returns."""
        self._on_failure = on_failure
        self._ending = threading.Lock()  # never released: the first reason counts
        self.pids = [0 for _ in descriptors]
        """Known once they have answered anything."""
        self._connections = [Connection(descriptor) for descriptor in descriptors]
        self._answers: list[queue.SimpleQueue[Done]] = [queue.SimpleQueue() for _ in descriptors]
        self._heard = [True for _ in descriptors]
        self._first_error: PeerLost | ConfigError | None = None
        self._moved: queue.SimpleQueue[KVConnectorOutput] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self.on_fault: Callable[[str], None] = lambda error: log.warning("follower_faulted", error=error)
        """Called in a thread of its own with the error of a follower that has lost a peer."""
        self.on_stored: Callable[[RankStored], None] = lambda report: None
        """Called in a thread of its own with the copies of experts that a follower has made."""
        self.on_progress: Callable[[], None] = lambda: None
        """Called in a thread of its own when a follower gets on with its experts."""
        self.beat: Callable[[], None] = lambda: None
        """Called while answers are waited for."""
        for index in range(len(descriptors)):
            threading.Thread(target=self._listen, args=(index,), name=f"follower-{index + 1}", daemon=True).start()

    def watch(self) -> None:
        """From now on, end with a follower that says nothing. A watchdog sees sooner that one is stopped."""
        threading.Thread(target=self._watch, name="followers", daemon=True).start()

    def __len__(self) -> int:
        return len(self._connections)

    def tell(self, order: Order) -> None:
        """All of them, and wait for nothing."""
        line = pickle.dumps(order)
        self._send([line] * len(self))

    def break_free(self) -> None:
        """Have them leave the collective that they are in. Safe from any thread."""
        self.tell(BreakFree())

    def start(self, name: str, *arguments: Any) -> None:
        """Have all of them do something that they answer. `answers` has to be called next."""
        self.tell(Do(name, arguments, answered=True))

    def start_each(self, name: str, arguments: Sequence[Any]) -> None:
        """As `start`, with an argument for each."""
        self._send([pickle.dumps(Do(name, (argument,), answered=True)) for argument in arguments])

    def tell_each(self, name: str, arguments: Sequence[tuple[Any, ...]]) -> None:
        """Have each do something with arguments of its own. It is not answered."""
        self._send([pickle.dumps(Do(name, own)) for own in arguments])

    def answers(self) -> list[Any]:
        """What they have come to, in order. Raises the error that came first, when all have answered."""
        done = [get_beating(answers, self.beat) for answers in self._answers]
        error, self._first_error = self._first_error, None
        if error is not None:
            raise error
        return [one.result for one in done]

    @property
    def one_has_failed(self) -> bool:
        """Whether `answers` is going to raise."""
        return self._first_error is not None

    def ask(self, name: str, *arguments: Any) -> list[Any]:
        self.start(name, *arguments)
        return self.answers()

    def moved(self) -> list[KVConnectorOutput]:
        """What they have said of blocks since the last call."""
        return [self._moved.get() for _ in range(self._moved.qsize())]

    def _watch(self) -> None:
        missed, pings = 0, [pickle.dumps(Ping())] * len(self)
        while missed < MISSED:
            if self._lock.acquire(timeout=PULSE_S):  # else another thread sends to one that does not read
                self._heard = [False for _ in self._heard]
                self._write(pings)
                self._lock.release()
            time.sleep(PULSE_S)
            silent = [pid for pid, heard in zip(self.pids, self._heard, strict=True) if not heard]
            missed = 0 if all(map(compiles, silent)) else missed + 1  # a library may hold the GIL meanwhile
        self._end(self._heard.index(False) if False in self._heard else 0, "does not answer")

    def _send(self, lines: Sequence[bytes]) -> None:
        with self._lock:
            self._write(lines)

    def _write(self, lines: Sequence[bytes]) -> None:
        for connection, line in zip(self._connections, lines, strict=True):
            with contextlib.suppress(OSError):  # it has ended, which `_listen` sees too
                connection.send_bytes(line)

    def _listen(self, index: int) -> None:
        """Without this thread the core would beat on, and wait for answers that nobody reads."""
        try:
            self._hear(index)
        except Exception as error:
            log.exception("follower_unheard", shard=index + 1)
            failure = Failure.of(error, by_device=False)
            self._end(index, failure.error, failure)
        self._has_ended(index)

    def _hear(self, index: int) -> None:
        for word in words(self._connections[index]):
            self._heard[index] = True
            match word:
                case Alive(pid, lifeline):
                    self.pids[index] = pid
                    if lifeline is not None:
                        follow(Path(lifeline), lambda: self._has_ended(index))
                case Failure():
                    self._end(index, word.error, word)
                case Faulted(error):
                    self.on_fault(error)
                case Stored(report):
                    with contextlib.suppress(ControlClosed):  # which ends this process
                        self.on_stored(report)
                case Reading():
                    with contextlib.suppress(ControlClosed):
                        self.on_progress()
                case Moved(moved):
                    self._moved.put(moved)
                case Done(error=failed):
                    if failed is not None and self._first_error is None:
                        failed.shard, self._first_error = index + 1, failed
                    self._answers[index].put(word)

    def _has_ended(self, index: int) -> None:
        ending = ending_of(self.pids[index]) or "for no known reason"
        because = f"process ended: {ending}"
        self._end(index, because, None if ending in KILLED else Failure(because, by_device=ending == PROBE_OVERDUE))

    def _end(self, index: int, because: str, failure: Failure | None = None) -> None:
        """The rank cannot go on without a follower. Without a `failure` it ends as if it were killed from outside."""
        self._ending.acquire()
        log.warning("follower_lost", shard=index + 1, because=because)
        if failure is None:
            signal.raise_signal(signal.SIGKILL)
        else:
            self._on_failure(replace(failure, shard=index + 1))
        os._exit(1)


def words(connection: Connection) -> Iterator[Any]:
    """What comes over a connection, until its other end closes."""
    while True:
        try:
            yield connection.recv()
        except (EOFError, OSError):
            return
