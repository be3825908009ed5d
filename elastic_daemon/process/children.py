"""The processes of a deployment, as the supervisor handles them: forked, given up, seen to end, reaped.

Processor time of processes that have ended, or are about to.

The kernel takes tens of milliseconds to give a rank's memory back. Where processors are short, that is time in which
survivors would compute the tokens that clients wait for.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable, Iterable
from collections.abc import Set as AbstractSet
from pathlib import Path

import structlog

from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.controller.protocol import Identity
from elastic_daemon.errors import ControlClosed
from elastic_daemon.process.exit_status import read_exit_reason
from elastic_daemon.process.launcher import ChildProcess, ZygoteClient
from elastic_daemon.process.lifeline import watch_lifeline
from elastic_daemon.process.startup import STACK_DUMP_DELAY_S
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire.zygote_messages import ChildInfo, ForkFrontend, ForkRank

MAX_NICENESS = 19


def lower_priority(pid: int) -> None:
    """Let a process of ours take only processor time that nobody else wants, or nearly so."""
    with contextlib.suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):  # each has a niceness of its own, and any may be the last to end
            with contextlib.suppress(OSError):
                os.setpriority(os.PRIO_PROCESS, int(thread), MAX_NICENESS)


log = structlog.get_logger(__name__)


class ChildProcesses:
    """Ranks by identity, and the front end. Ends are told before anything is reaped: recovery waits for no books.

    `on_rank_exit(identity, ending)` is called once, when a rank ends or has begun to end (see `lifeline`), with how, as
    far as that is known by then; `on_frontend_gone()` at the end of a front end, and `on_frontend_exit(status)` when it
    is known how that came about.
    """

    def __init__(
        self,
        zygote: ZygoteClient,
        tasks: BackgroundTasks,
        events: EventLog,
        on_rank_exit: Callable[[Identity, str | None], None],
        on_frontend_gone: Callable[[], None],
        on_frontend_exit: Callable[[str], None],
    ) -> None:
        self._zygote = zygote
        self._tasks = tasks
        self._events = events
        self._on_rank_exit = on_rank_exit
        self._on_frontend_gone = on_frontend_gone
        self._on_frontend_exit = on_frontend_exit
        self._ranks: dict[Identity, ChildProcess] = {}
        self._kill_requested: set[Identity] = set()
        self._dying: set[Identity] = set()
        self._frontend: ChildProcess | None = None
        self.on_rank_reaped: Callable[[Identity, str], None] = lambda _identity, _status: None
        """Called when it is known how a rank has ended."""

    @property
    def rank_pids(self) -> dict[Identity, tuple[int, ...]]:
        """The process with the engine core comes first."""
        return {identity: (child.pid, *child.worker_pids) for identity, child in self._ranks.items()}

    def adopt(self, children: Iterable[ChildInfo], known: AbstractSet[Identity]) -> frozenset[Identity]:
        """Take over what the zygote has forked for another supervisor. What has ended already is reaped without a word.

        Ranks that are not `known` were given up, and are killed. Returns the others.
        """
        for child in children:
            if read_exit_reason(child.pid) is not None:
                self._tasks.spawn(self._reap(child.pid))
                continue
            if child.rank is None or child.incarnation is None:
                self._frontend = ChildProcess(child.pid, lambda one: self._tasks.spawn(self._handle_frontend_exit(one)))
                continue
            identity = child.rank, child.incarnation
            self._ranks[identity] = ChildProcess(child.pid, self._make_exit_callback(identity), child.worker_pids)
            if identity not in known:
                self.kill_rank(identity, dump_stacks=False)
        return frozenset(known & self._ranks.keys())

    async def _reap(self, pid: int) -> None:
        """One that is ending, once it has ended: the driver of a lost GPU may hold it for ever."""
        child = ChildProcess(pid, lambda _: None)
        child.kill()  # it counts as gone, so that it must not go on
        await child.exited.wait()
        with contextlib.suppress(ControlClosed):
            await self._zygote.reap(child)

    @property
    def has_frontend(self) -> bool:
        return self._frontend is not None

    def _make_exit_callback(self, identity: Identity) -> Callable[[ChildProcess], None]:
        return lambda child: self._tasks.spawn(self._handle_rank_exit(identity, child))

    async def fork_rank(self, request: ForkRank) -> None:
        """Raises ElasticError when the zygote cannot."""
        identity = (request.rank, request.incarnation)
        child = await self._zygote.fork(request, self._make_exit_callback(identity))
        self._ranks[identity] = child
        if identity in self._kill_requested:
            child.kill()

    def kill_rank(self, identity: Identity, dump_stacks: bool) -> None:
        """`doubtful`: ask for its stacks first."""
        self._kill_requested.add(identity)  # its fork may still be under way
        child = self._ranks.get(identity)
        if child is not None and not dump_stacks:
            child.kill()
        elif child is not None:
            _dump_stacks_and_kill(child)

    def watch_lifeline(self, identity: Identity, lifeline: str) -> None:
        """Be told of its end by what it holds there."""
        loop = asyncio.get_running_loop()

        def tell() -> None:
            with contextlib.suppress(RuntimeError):  # this process has ended its loop first
                loop.call_soon_threadsafe(self._on_lifeline_released, identity)

        try:
            watch_lifeline(Path(lifeline), tell)
        except (OSError, RuntimeError) as error:  # the latter: no thread. Its pidfd tells of its end, a little later
            log.warning("lifeline_missing", file=lifeline, error=str(error))

    async def fork_frontend(self, request: ForkFrontend) -> None:
        """Raises ElasticError when the zygote cannot."""
        self._frontend = await self._zygote.fork(
            request, lambda child: self._tasks.spawn(self._handle_frontend_exit(child))
        )

    def kill_frontend(self) -> None:
        if self._frontend is not None:
            self._frontend.kill()

    def kill_hung_frontend(self) -> None:
        if self._frontend is not None:
            _dump_stacks_and_kill(self._frontend)

    def kill_all(self) -> None:
        for child in self._children:
            child.kill()

    async def wait_all(self, timeout_s: float) -> None:
        """Until all have ended, or the time is over."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*(child.exited.wait() for child in self._children)), timeout_s)

    @property
    def _children(self) -> tuple[ChildProcess, ...]:
        return (*self._ranks.values(), *((self._frontend,) if self._frontend is not None else ()))

    def _on_lifeline_released(self, identity: Identity) -> None:
        if (child := self._ranks.get(identity)) is not None:
            self._dying.add(identity)
            self._on_rank_exit(identity, read_exit_reason(child.pid))
            for pid in (child.pid, *child.worker_pids):  # whose followers end with it
                lower_priority(pid)

    async def _handle_rank_exit(self, identity: Identity, child: ChildProcess) -> None:
        if identity not in self._dying:
            self._on_rank_exit(identity, read_exit_reason(child.pid))
        self._dying.discard(identity)
        self._ranks.pop(identity, None)
        self._kill_requested.discard(identity)
        with contextlib.suppress(ControlClosed):
            status = await self._zygote.reap(child)
            self._events.record("rank_reaped", {"rank": identity[0], "pid": child.pid, "status": status})
            self.on_rank_reaped(identity, status)

    async def _handle_frontend_exit(self, child: ChildProcess) -> None:
        self._frontend = None
        self._on_frontend_gone()
        try:
            status = await self._zygote.reap(child)
        except ControlClosed as error:
            status = str(error)
        self._on_frontend_exit(status)


def _dump_stacks_and_kill(child: ChildProcess) -> None:
    child.signal(signal.SIGUSR1)  # for the log: what was it doing?
    asyncio.get_running_loop().call_later(STACK_DUMP_DELAY_S, child.kill)
