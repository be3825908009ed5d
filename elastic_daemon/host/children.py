"""The processes of a deployment, as the supervisor handles them: forked, given up, seen to end, reaped."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections.abc import Callable, Iterable
from collections.abc import Set as AbstractSet
from pathlib import Path

import structlog

from elastic_daemon.controller.protocol import Identity
from elastic_daemon.errors import ControlClosed
from elastic_daemon.host.endings import ending_of
from elastic_daemon.host.launcher import Child, Zygote
from elastic_daemon.host.lifeline import follow
from elastic_daemon.host.niceness import give_way
from elastic_daemon.host.stacks import STACKS_DELAY_S
from elastic_daemon.tasks import Tasks
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire.zygote_messages import ForkFrontend, ForkRank, LivingChild

log = structlog.get_logger(__name__)


class Processes:
    """Ranks by identity, and the front end. Ends are told before anything is reaped: recovery waits for no books.

    `on_rank_exit(identity, ending)` is called once, when a rank ends or has begun to end (see `lifeline`), with how, as
    far as that is known by then; `on_frontend_gone()` at the end of a front end, and `on_frontend_exit(status)` when it
    is known how that came about.
    """

    def __init__(
        self,
        zygote: Zygote,
        tasks: Tasks,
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
        self._ranks: dict[Identity, Child] = {}
        self._doomed: set[Identity] = set()
        self._dying: set[Identity] = set()
        self._frontend: Child | None = None
        self.on_rank_reaped: Callable[[Identity, str], None] = lambda _identity, _status: None
        """Called when it is known how a rank has ended."""

    @property
    def rank_pids(self) -> dict[Identity, tuple[int, ...]]:
        """The process with the engine core comes first."""
        return {identity: (child.pid, *child.followers) for identity, child in self._ranks.items()}

    def adopt(self, children: Iterable[LivingChild], known: AbstractSet[Identity]) -> frozenset[Identity]:
        """Take over what the zygote has forked for another supervisor. What has ended already is reaped without a word.

        Ranks that are not `known` were given up, and are killed. Returns the others.
        """
        for child in children:
            if ending_of(child.pid) is not None:
                self._tasks.spawn(self._reap(child.pid))
                continue
            if child.rank is None or child.incarnation is None:
                self._frontend = Child(child.pid, lambda one: self._tasks.spawn(self._frontend_exited(one)))
                continue
            identity = child.rank, child.incarnation
            self._ranks[identity] = Child(child.pid, self._when_rank_ends(identity), child.followers)
            if identity not in known:
                self.kill_rank(identity, doubtful=False)
        return frozenset(known & self._ranks.keys())

    async def _reap(self, pid: int) -> None:
        """One that is ending, once it has ended: the driver of a lost GPU may hold it for ever."""
        child = Child(pid, lambda _: None)
        child.kill()  # it counts as gone, so that it must not go on
        await child.exited.wait()
        with contextlib.suppress(ControlClosed):
            await self._zygote.reap(child)

    @property
    def has_frontend(self) -> bool:
        return self._frontend is not None

    def _when_rank_ends(self, identity: Identity) -> Callable[[Child], None]:
        return lambda child: self._tasks.spawn(self._rank_exited(identity, child))

    async def fork_rank(self, order: ForkRank) -> None:
        """Raises ElasticError when the zygote cannot."""
        identity = (order.rank, order.incarnation)
        child = await self._zygote.fork(order, self._when_rank_ends(identity))
        self._ranks[identity] = child
        if identity in self._doomed:
            child.kill()

    def kill_rank(self, identity: Identity, doubtful: bool) -> None:
        """`doubtful`: ask for its stacks first."""
        self._doomed.add(identity)  # its fork may still be under way
        child = self._ranks.get(identity)
        if child is not None and not doubtful:
            child.kill()
        elif child is not None:
            _kill_after_stacks(child)

    def follow_rank(self, identity: Identity, lifeline: str) -> None:
        """Be told of its end by what it holds there."""
        loop = asyncio.get_running_loop()

        def tell() -> None:
            with contextlib.suppress(RuntimeError):  # this process has ended its loop first
                loop.call_soon_threadsafe(self._rank_dying, identity)

        try:
            follow(Path(lifeline), tell)
        except (OSError, RuntimeError) as error:  # the latter: no thread. Its pidfd tells of its end, a little later
            log.warning("lifeline_missing", file=lifeline, error=str(error))

    async def fork_frontend(self, order: ForkFrontend) -> None:
        """Raises ElasticError when the zygote cannot."""
        self._frontend = await self._zygote.fork(order, lambda child: self._tasks.spawn(self._frontend_exited(child)))

    def kill_frontend(self) -> None:
        if self._frontend is not None:
            self._frontend.kill()

    def kill_hung_frontend(self) -> None:
        if self._frontend is not None:
            _kill_after_stacks(self._frontend)

    def kill_all(self) -> None:
        for child in self._children:
            child.kill()

    async def wait_all(self, timeout_s: float) -> None:
        """Until all have ended, or the time is over."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*(child.exited.wait() for child in self._children)), timeout_s)

    @property
    def _children(self) -> tuple[Child, ...]:
        return (*self._ranks.values(), *((self._frontend,) if self._frontend is not None else ()))

    def _rank_dying(self, identity: Identity) -> None:
        if (child := self._ranks.get(identity)) is not None:
            self._dying.add(identity)
            self._on_rank_exit(identity, ending_of(child.pid))
            for pid in (child.pid, *child.followers):  # whose followers end with it
                give_way(pid)

    async def _rank_exited(self, identity: Identity, child: Child) -> None:
        if identity not in self._dying:
            self._on_rank_exit(identity, ending_of(child.pid))
        self._dying.discard(identity)
        self._ranks.pop(identity, None)
        self._doomed.discard(identity)
        with contextlib.suppress(ControlClosed):
            status = await self._zygote.reap(child)
            self._events.record("rank_reaped", {"rank": identity[0], "pid": child.pid, "status": status})
            self.on_rank_reaped(identity, status)

    async def _frontend_exited(self, child: Child) -> None:
        self._frontend = None
        self._on_frontend_gone()
        try:
            status = await self._zygote.reap(child)
        except ControlClosed as error:
            status = str(error)
        self._on_frontend_exit(status)


def _kill_after_stacks(child: Child) -> None:
    child.signal(signal.SIGUSR1)  # for the log: what was it doing?
    asyncio.get_running_loop().call_later(STACKS_DELAY_S, child.kill)
