"""The life of the front end's process. Pure."""

from __future__ import annotations

from collections import deque
from enum import StrEnum

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.shutdown import EXIT_FRONTEND_FAILED, EXIT_STOPPED, Shutdown
from elastic_daemon.controller.state import ControllerState, Phase


class FrontendState(StrEnum):
    DOWN = "down"
    STARTING = "starting"
    READY = "ready"


class FrontendLifecycle:
    def __init__(self, core: ControllerState, shutdown: Shutdown) -> None:
        self._core = core
        self._shutdown = shutdown
        self._exit_times: deque[float] = deque()
        self.state = FrontendState.DOWN

    @property
    def is_up(self) -> bool:
        return self.state is not FrontendState.DOWN

    @property
    def is_ready(self) -> bool:
        return self.state is FrontendState.READY

    def start(self) -> None:
        self.state = FrontendState.STARTING
        self._core.emit(p.StartFrontend())
        self.arm_start_timeout()

    def restore(self, state: FrontendState) -> None:
        """One that an earlier controller has started, unless it is down."""
        self.state = state
        if not self.is_up:
            self.start()

    def arm_start_timeout(self) -> None:
        """Its time to start runs from when the ranks first serve: it may have to wait for them. It runs once."""
        core = self._core
        watched = Deadline.FRONTEND_START in core.deadlines
        if self.state is FrontendState.STARTING and core.phase is Phase.SERVING and not watched:
            core.deadlines.arm(Deadline.FRONTEND_START, core.now + core.policy.frontend_start_timeout_s)

    def on_ready(self) -> None:
        if self.state is FrontendState.STARTING:
            self.state = FrontendState.READY
            self._core.deadlines.disarm(Deadline.FRONTEND_START)
            self._core.record_event("frontend_ready")
            self._core.publish()

    def on_start_timeout(self) -> None:
        self.arm_start_timeout()  # until its exit is reported
        self._core.emit(p.KillFrontend(f"not ready within {self._core.policy.frontend_start_timeout_s:g} s"))

    def on_exited(self, status: str) -> None:
        """Costs its requests; ranks and weights are untouched. It is started again, or the daemon ends."""
        core, policy, exits = self._core, self._core.policy, self._exit_times
        self.state = FrontendState.DOWN
        core.deadlines.disarm(Deadline.FRONTEND_START)
        core.record_event("frontend_exited", status=status)
        if self._shutdown.is_requested:
            return self._shutdown.exit(EXIT_STOPPED, "the front end is gone, and its requests with it")
        exits.append(core.now)
        while exits[0] < core.now - policy.frontend_window_s:
            exits.popleft()
        if len(exits) > policy.max_frontend_exits:
            often = f"the front end ended {len(exits)} times in {policy.frontend_window_s:g} s, last: {status}"
            return self._shutdown.exit(EXIT_FRONTEND_FAILED, often)
        core.deadlines.arm(Deadline.FRONTEND_RESTART, core.now + policy.backoff(len(exits)))
