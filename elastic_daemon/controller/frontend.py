"""Starts and restarts of the front end's process."""

from enum import StrEnum

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.policy import count_in_window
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
        self._crash_times: list[float] = []  # of front ends that had become ready
        self._failed_start_times: list[float] = []  # since the last of those started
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
        """Adopt a previous controller's front end, or start one if it is down."""
        self.state = state
        if not self.is_up:
            self.start()

    def arm_start_timeout(self) -> None:
        """Arm the start timeout once the ranks serve, because the front end may have to wait for them."""
        core = self._core
        is_armed = Deadline.FRONTEND_START in core.deadlines
        if self.state is FrontendState.STARTING and core.phase is Phase.SERVING and not is_armed:
            core.arm(Deadline.FRONTEND_START, core.policy.frontend_start_timeout_s)

    def on_ready(self) -> None:
        if self.state is FrontendState.STARTING:
            self.state = FrontendState.READY
            self._failed_start_times.clear()
            self._core.deadlines.disarm(Deadline.FRONTEND_START)
            self._core.record_event("frontend_ready")
            self._core.publish()

    def on_start_timeout(self) -> None:
        self.arm_start_timeout()  # repeat the kill until the exit is reported
        self._core.emit(p.KillFrontend(f"not ready within {self._core.policy.frontend_start_timeout_s:g} s"))

    def on_exited(self, status: str) -> None:
        """Schedule a restart, or exit the daemon if the front end cannot start. The ranks are not affected.

        A request may have crashed a ready front end, and no client must be able to stop the daemon.
        """
        core, policy = self._core, self._core.policy
        was_ready, self.state = self.is_ready, FrontendState.DOWN
        core.deadlines.disarm(Deadline.FRONTEND_START)
        core.record_event("frontend_exited", status=status)
        if self._shutdown.is_requested:
            return self._shutdown.exit(EXIT_STOPPED, "the front end exited, and its requests are lost")
        times = self._crash_times if was_ready else self._failed_start_times
        exits = count_in_window(times, core.now, policy.frontend_window_s)
        if not was_ready and exits > policy.max_frontend_failed_starts:
            reason = f"the front end failed to start {exits} times in {policy.frontend_window_s:g} s, last: {status}"
            return self._shutdown.exit(EXIT_FRONTEND_FAILED, reason)
        core.arm(Deadline.FRONTEND_RESTART, policy.backoff(exits))
