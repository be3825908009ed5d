"""Forks, kills and reaps the ranks of one node through its zygote, and reports their exits."""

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
from elastic_daemon.wire.node_messages import RankExited, RankReaped
from elastic_daemon.wire.zygote_messages import ChildInfo, ForkRank

log = structlog.get_logger(__name__)

PREDECESSOR_TIMEOUT_S = 1.0

MAX_NICENESS = 19


def lower_priority(pid: int) -> None:
    """Give a dying process the lowest priority.

    The kernel takes tens of milliseconds to free a rank's memory, and would take that CPU time from the survivors.
    """
    with contextlib.suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):  # niceness is per thread, and any may be the last to exit
            with contextlib.suppress(OSError):
                os.setpriority(os.PRIO_PROCESS, int(thread), MAX_NICENESS)


def dump_stacks_and_kill(child: ChildProcess) -> None:
    child.signal(signal.SIGUSR1)
    asyncio.get_running_loop().call_later(STACK_DUMP_DELAY_S, child.kill)


class RankProcesses:
    """Reports `RankExited` once, as soon as a rank starts to exit, so that recovery does not wait for `RankReaped`."""

    def __init__(
        self,
        zygote: ZygoteClient,
        tasks: BackgroundTasks,
        events: EventLog,
        report: Callable[[RankExited | RankReaped], None],
    ) -> None:
        self._zygote = zygote
        self._tasks = tasks
        self._events = events
        self._report = report
        self._ranks: dict[Identity, ChildProcess] = {}
        self._kill_requested: set[Identity] = set()
        self._watched: set[Identity] = set()
        self._dying: set[Identity] = set()

    @property
    def pids(self) -> dict[Identity, tuple[int, ...]]:
        """The pids of each rank, the engine core's first."""
        return {identity: (child.pid, *child.worker_pids) for identity, child in self._ranks.items()}

    def adopt(self, children: Iterable[ChildInfo], known: AbstractSet[Identity]) -> list[ChildInfo]:
        """Adopt the previous supervisor's ranks, and return the zygote's other live children.

        Ranks that are not `known` were abandoned and are killed. Children that have exited are reaped without a report.
        """
        others = []
        for child in children:
            if read_exit_reason(child.pid) is not None:
                self._tasks.spawn(self._reap(child.pid))
            elif child.rank is None or child.incarnation is None:
                others.append(child)
            else:
                identity = child.rank, child.incarnation
                self._ranks[identity] = ChildProcess(child.pid, self._make_exit_callback(identity), child.worker_pids)
                if identity not in known:
                    self.kill(identity, dump_stacks=False)
        return others

    async def _reap(self, pid: int) -> None:
        """Reap a dying process only after it has exited: the driver of a lost GPU may hold it forever."""
        child = ChildProcess(pid, lambda _: None)
        child.kill()  # it counts as gone, so it must not continue
        await child.exited.wait()
        with contextlib.suppress(ControlClosed):
            await self._zygote.reap(child)

    async def fork(self, request: ForkRank) -> tuple[int, ...]:
        """Fork a rank and return its pids. Raise ElasticError if the zygote cannot."""
        identity = request.rank, request.incarnation
        child = self._ranks[identity] = await self._zygote.fork(request, self._make_exit_callback(identity))
        if identity in self._kill_requested:
            child.kill()
        return child.pid, *child.worker_pids

    def kill(self, identity: Identity, dump_stacks: bool) -> None:
        self._kill_requested.add(identity)  # the fork may still be in progress
        child = self._ranks.get(identity)
        if child is not None and not dump_stacks:
            child.kill()
        elif child is not None:
            dump_stacks_and_kill(child)

    def kill_all(self) -> None:
        for child in self._ranks.values():
            child.kill()

    async def wait_all(self, timeout_s: float) -> None:
        """Wait until all ranks have exited, or return after `timeout_s`."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*(child.exited.wait() for child in self._ranks.values())), timeout_s)

    async def wait_for_predecessor(self, rank: int) -> None:
        """Let the rank's last process free its GPU memory. The driver of a lost GPU may never release it."""
        exits = [child.exited.wait() for (other, _), child in self._ranks.items() if other == rank]
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*exits), PREDECESSOR_TIMEOUT_S)

    def watch_lifeline(self, identity: Identity, lifeline: str) -> None:
        """Each supervisor asks for this, but a lifeline can have only one watcher."""
        if identity in self._watched:
            return
        loop = asyncio.get_running_loop()

        def on_death() -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(self._on_lifeline_released, identity)

        try:
            watch_lifeline(Path(lifeline), on_death)
            self._watched.add(identity)
        except (OSError, RuntimeError) as error:  # RuntimeError: no thread. The pidfd still reports the exit, later.
            log.warning("lifeline_missing", file=lifeline, error=str(error))

    def _on_lifeline_released(self, identity: Identity) -> None:
        if (child := self._ranks.get(identity)) is not None:
            self._dying.add(identity)
            self._report(RankExited(*identity, read_exit_reason(child.pid)))
            for pid in (child.pid, *child.worker_pids):  # TP workers exit with their engine core
                lower_priority(pid)

    def _make_exit_callback(self, identity: Identity) -> Callable[[ChildProcess], None]:
        return lambda child: self._tasks.spawn(self._handle_exit(identity, child))

    async def _handle_exit(self, identity: Identity, child: ChildProcess) -> None:
        if identity not in self._dying:
            self._report(RankExited(*identity, read_exit_reason(child.pid)))
        self._ranks.pop(identity, None)
        for identities in (self._dying, self._kill_requested, self._watched):
            identities.discard(identity)
        with contextlib.suppress(ControlClosed):
            status = await self._zygote.reap(child)
            self._events.record("rank_reaped", {"rank": identity[0], "pid": child.pid, "status": status})
            self._report(RankReaped(*identity, status))
