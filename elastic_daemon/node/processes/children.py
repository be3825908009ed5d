"""Forks, kills and reaps ranks and the front end through the zygote, and reports their exits."""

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
from elastic_daemon.node.processes.exit_detection import watch_lifeline
from elastic_daemon.node.processes.exit_status import read_exit_reason
from elastic_daemon.node.processes.launcher import ChildProcess, ZygoteClient
from elastic_daemon.node.processes.startup import STACK_DUMP_DELAY_S
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire.zygote_messages import ChildInfo, ForkFrontend, ForkRank

log = structlog.get_logger(__name__)

MAX_NICENESS = 19


def lower_priority(pid: int) -> None:
    """Give a dying process the lowest priority.

    The kernel takes tens of milliseconds to free a rank's memory, and would take that CPU time from the survivors.
    """
    with contextlib.suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):  # niceness is per thread, and any may be the last to exit
            with contextlib.suppress(OSError):
                os.setpriority(os.PRIO_PROCESS, int(thread), MAX_NICENESS)


class ChildProcesses:
    """The rank and front-end processes of one node. An exit is reported before reaping, so recovery does not wait.

    `on_rank_exit(identity, exit_reason)` is called once, as soon as a rank starts to exit (see `lifeline.py`); the
    reason may still be unknown. `on_frontend_gone()` is called when the front end exits. `on_rank_reaped` and
    `on_frontend_exit` follow with the exit status.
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

    @property
    def rank_pids(self) -> dict[Identity, tuple[int, ...]]:
        """The pids of each rank, the engine core's first."""
        return {identity: (child.pid, *child.worker_pids) for identity, child in self._ranks.items()}

    def adopt(self, children: Iterable[ChildInfo], known: AbstractSet[Identity]) -> frozenset[Identity]:
        """Adopt the previous supervisor's children, and return the `known` ranks that are still alive.

        Other ranks were abandoned and are killed. Children that have already exited are reaped without a callback.
        """
        for child in children:
            if read_exit_reason(child.pid) is not None:
                self._tasks.spawn(self._reap(child.pid))
            elif child.rank is None or child.incarnation is None:
                self._frontend = ChildProcess(child.pid, self._on_frontend_pidfd)
            else:
                identity = child.rank, child.incarnation
                self._ranks[identity] = ChildProcess(child.pid, self._make_exit_callback(identity), child.worker_pids)
                if identity not in known:
                    self.kill_rank(identity, dump_stacks=False)
        return frozenset(known & self._ranks.keys())

    async def _reap(self, pid: int) -> None:
        """Reap a dying process only after it has exited: the driver of a lost GPU may hold it forever."""
        child = ChildProcess(pid, lambda _: None)
        child.kill()  # it counts as gone, so it must not continue
        await child.exited.wait()
        with contextlib.suppress(ControlClosed):
            await self._zygote.reap(child)

    @property
    def has_frontend(self) -> bool:
        return self._frontend is not None

    def _make_exit_callback(self, identity: Identity) -> Callable[[ChildProcess], None]:
        return lambda child: self._tasks.spawn(self._handle_rank_exit(identity, child))

    def _on_frontend_pidfd(self, child: ChildProcess) -> None:
        if child is self._frontend:  # otherwise it was discarded
            self._tasks.spawn(self._handle_frontend_exit(child))

    async def fork_rank(self, request: ForkRank) -> None:
        """Fork a rank. Raise ElasticError if the zygote cannot."""
        identity = (request.rank, request.incarnation)
        child = await self._zygote.fork(request, self._make_exit_callback(identity))
        self._ranks[identity] = child
        if identity in self._kill_requested:
            child.kill()

    def kill_rank(self, identity: Identity, dump_stacks: bool) -> None:
        self._kill_requested.add(identity)  # the fork may still be in progress
        child = self._ranks.get(identity)
        if child is not None and not dump_stacks:
            child.kill()
        elif child is not None:
            _dump_stacks_and_kill(child)

    def watch_lifeline(self, identity: Identity, lifeline: str) -> None:
        loop = asyncio.get_running_loop()

        def on_death() -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(self._on_lifeline_released, identity)

        try:
            watch_lifeline(Path(lifeline), on_death)
        except (OSError, RuntimeError) as error:  # RuntimeError: no thread. The pidfd still reports the exit, later.
            log.warning("lifeline_missing", file=lifeline, error=str(error))

    async def fork_frontend(self, request: ForkFrontend) -> None:
        """Fork the front end. Raise ElasticError if the zygote cannot."""
        self._frontend = await self._zygote.fork(request, self._on_frontend_pidfd)

    async def discard_frontend(self) -> None:
        """End a front end that has not served yet, without any callback."""
        child, self._frontend = self._frontend, None
        if child is not None:
            child.kill()
            await child.exited.wait()
            await self._zygote.reap(child)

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
        """Wait until all children have exited, or return after `timeout_s`."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*(child.exited.wait() for child in self._children)), timeout_s)

    @property
    def _children(self) -> tuple[ChildProcess, ...]:
        return (*self._ranks.values(), *((self._frontend,) if self._frontend is not None else ()))

    def _on_lifeline_released(self, identity: Identity) -> None:
        if (child := self._ranks.get(identity)) is not None:
            self._dying.add(identity)
            self._on_rank_exit(identity, read_exit_reason(child.pid))
            for pid in (child.pid, *child.worker_pids):  # TP workers exit with their engine core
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
    child.signal(signal.SIGUSR1)
    asyncio.get_running_loop().call_later(STACK_DUMP_DELAY_S, child.kill)
