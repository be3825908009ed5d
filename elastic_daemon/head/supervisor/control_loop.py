"""The control loop: it passes events and the time to the controller, and the controller's actions to an executor."""

import asyncio
import contextlib
import math
import os
import sys
import time
from collections.abc import Callable, Collection
from typing import Any, Protocol

import structlog

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.deadlines import StallDetector
from elastic_daemon.controller.health_report import PlacementView
from elastic_daemon.controller.nodes.timeouts import CHECK_INTERVAL_S, RECONNECT_TIMEOUT_S
from elastic_daemon.controller.state import Phase
from elastic_daemon.head.master.process import EXIT_INTERNAL_ERROR

log = structlog.get_logger(__name__)

PAUSED_PHASES = (Phase.FENCING, Phase.REGROUPING, Phase.RESUMING)
MAX_DEFERRAL_S, DEFERRAL_POLL_S = 2.0, 0.1


class Executor(Protocol):
    def observe(self, event: p.Event, /) -> None:
        """Called before the controller handles an event."""

    def execute(self, actions: tuple[p.Action, ...], /) -> None: ...


class PendingEvents:
    """Events that arrive before the controller exists."""

    def __init__(self) -> None:
        self._events: list[p.Event] = []
        self._added = asyncio.Event()

    def add(self, event: p.Event) -> None:
        if isinstance(event, p.LoadSampled | p.GroupProgress):  # it would be stale
            return
        if isinstance(event, p.GpusSeen):  # an earlier list would remove GPUs that the controller starts with
            self._events = [event if isinstance(other, p.GpusSeen) else other for other in self._events]
        if not isinstance(event, p.GpusSeen) or event not in self._events:
            self._events.append(event)
        self._added.set()

    def drain(self) -> tuple[p.Event, ...]:
        events, self._events = tuple(self._events), []
        return events

    @property
    def automation_enabled(self) -> bool:
        return next((e.enabled for e in reversed(self._events) if isinstance(e, p.AutomationSwitched)), True)

    @property
    def removed_gpus(self) -> list[p.GpuSeen]:
        gpus = (gpu for event in self._events if isinstance(event, p.GpusSeen) for gpu in event.gpus)
        return [gpu for gpu in gpus if not gpu.fit and gpu.verdict in (p.VerdictKind.DRAIN, p.VerdictKind.EXCLUDE)]

    @property
    def frontend_is_ready(self) -> bool:
        return any(isinstance(event, p.FrontendReady) for event in self._events)

    async def wait_for_frontend(self) -> None:
        while not self.frontend_is_ready:
            self._added.clear()
            await self._added.wait()

    def forget_frontend(self) -> None:
        self._events = [event for event in self._events if not isinstance(event, p.FrontendReady)]

    async def wait_for_reconnect(self, ranks: Collection[p.Identity], has_frontend: bool) -> None:
        """Wait until `ranks` and the front end, if any, report ready, for at most `RECONNECT_TIMEOUT_S`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RECONNECT_TIMEOUT_S):
                while True:
                    ready = {(e.rank, e.incarnation) for e in self._events if isinstance(e, p.RankReady)}
                    if ready.issuperset(ranks) and (self.frontend_is_ready or not has_frontend):
                        return
                    self._added.clear()
                    await self._added.wait()


class ControlLoop:
    """Events wait in `pending` until `start`. `exit` is set when the daemon must stop."""

    def __init__(self, *, is_takeover: bool) -> None:
        self.pending = PendingEvents()
        self.exit: asyncio.Future[p.Exit] = asyncio.get_running_loop().create_future()
        self._is_takeover = is_takeover
        self._started: tuple[Controller, Executor] | None = None
        self._wake = asyncio.Event()
        self._wake_at = 0.0  # when `run` wakes by itself

    @property
    def controller(self) -> Controller | None:
        return None if self._started is None else self._started[0]

    @property
    def has_ranks(self) -> bool:
        """Whether ranks may be running, which a shutdown must drain and the next supervisor can take over."""
        return self._started is not None or self._is_takeover

    @property
    def min_ranks(self) -> int:
        return 1 if self.controller is None else self.controller.core.policy.min_ranks

    def allows_resets(self) -> bool:
        """Until there is a controller, it is unknown whether an earlier one had automation turned off."""
        return self.controller is not None and self.controller.automation_enabled

    def placement(self) -> PlacementView | None:
        return None if self.controller is None else self.controller.placement

    def health_snapshot(self) -> p.HealthSnapshot | None:
        return None if self.controller is None else self.controller.health_snapshot(time.monotonic())

    async def wait_out_recovery(self) -> None:
        """For work that can wait while clients do. A recovery that drags on delays it only by `MAX_DEFERRAL_S`."""
        deadline = time.monotonic() + MAX_DEFERRAL_S
        while self.controller is not None and self.controller.core.phase in PAUSED_PHASES:
            if time.monotonic() > deadline:
                return
            await asyncio.sleep(DEFERRAL_POLL_S)

    def start(self, controller: Controller, executor: Executor, actions: tuple[p.Action, ...]) -> None:
        """Execute the controller's first `actions`, and then give it the pending events."""
        self._started = controller, executor
        executor.execute(actions)
        for event in self.pending.drain():
            self.dispatch(event)

    def dispatch(self, event: p.Event, at: float | None = None) -> None:
        """Pass an event to the controller. `at` defaults to the current time."""
        if self._started is None:
            return self.pending.add(event)
        self._started[1].observe(event)
        self.decide(lambda controller: controller.handle(event, time.monotonic() if at is None else at))

    def decide(self, decision: Callable[[Controller], tuple[p.Action, ...]]) -> None:
        """Execute the actions that `decision` gets from the controller, if it is running."""
        if self._started is None or self.exit.done():
            return
        controller, executor = self._started
        try:
            executor.execute(actions := decision(controller))
            deadline = controller.next_deadline()
            # Most replies of ranks change nothing, and each iteration of `run` looks at all ranks.
            if actions or (deadline is not None and deadline < self._wake_at):
                self._wake.set()
        except Exception as error:
            self.on_unexpected_error(error)

    async def run(self, poll: Callable[[], None], before_tick: Callable[[Controller, float], None]) -> p.Exit:
        """Send the controller a Tick at each of its deadlines until the daemon exits. Each iteration calls `poll`."""
        try:
            stall_detector = StallDetector(time.monotonic())
            while not self.exit.done():
                poll()
                deadline = None if self.controller is None else self.controller.next_deadline()
                self._wake_at = min(time.monotonic() + CHECK_INTERVAL_S, math.inf if deadline is None else deadline)
                await self._sleep(delay := max(self._wake_at - time.monotonic(), 0.0))
                now = time.monotonic()  # read once, so that a stall below cannot make a rank miss its deadline
                if (stalled_s := stall_detector.measure_stall(now, delay)) > 0.0:
                    self.dispatch(p.Stalled(stalled_s), now)
                if self.controller is not None and deadline is not None and now >= deadline:
                    before_tick(self.controller, now)
                    self.dispatch(p.Tick(), now)
        except Exception as error:
            self.on_unexpected_error(error)
        return self.exit.result()

    async def _sleep(self, seconds: float) -> None:
        """Return early after an event that has led to an action or to an earlier deadline."""
        self._wake.clear()
        waker: asyncio.Future[Any] = asyncio.ensure_future(self._wake.wait())
        await asyncio.wait({waker, self.exit}, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        waker.cancel()

    def finish(self, result: p.Exit) -> None:
        if not self.exit.done():
            self.exit.set_result(result)

    def on_unexpected_error(self, error: Exception) -> None:
        """Abort after a bug, which may have left an action half done. A new supervisor starts from the actual state."""
        log.error("supervisor_failed", exc_info=error)
        self.abort(f"{type(error).__name__}: {error}")

    def abort(self, error: str) -> None:
        """Exit at once to trigger a failover, or stop the daemon if there is nothing to take over."""
        if not self.has_ranks or self.exit.done():
            return self.finish(p.Exit(1, error))
        log.error("supervisor_internal_error", error=error)
        sys.stderr.flush()
        os._exit(EXIT_INTERNAL_ERROR)
