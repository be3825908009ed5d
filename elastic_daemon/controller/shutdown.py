"""Graceful shutdown: running requests may finish until a deadline, and the rest get an error."""

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.state import TRANSITION_PHASES, ControllerState, Phase

EXIT_STOPPED, EXIT_BAD_CONFIG, EXIT_START_FAILED, EXIT_FRONTEND_FAILED = 0, 2, 3, 4

REASON_DRAIN_TIMEOUT = "the shutdown timeout expired"
REASON_NOT_SERVING = "stopped on request while not serving"


class Shutdown:
    """Takes the controller through the phases `STOPPING`, `ABORTING` and `EXITED`."""

    def __init__(self, core: ControllerState) -> None:
        self._core = core
        self._cause: str | None = None  # None for an operator's request
        self._deferred_deadline: float | None = None  # set while the shutdown waits for a group change
        self.exit_result: tuple[int, str] | None = None  # the exit status and reason, set once requests are aborted

    @property
    def is_requested(self) -> bool:
        return self._core.phase in (Phase.STOPPING, Phase.ABORTING) or self._deferred_deadline is not None

    @property
    def deadline(self) -> float | None:
        """The time by which running requests must finish, once a shutdown is requested."""
        return self._core.deadlines.get(Deadline.SHUTDOWN_DRAIN)

    @property
    def is_due(self) -> bool:
        """True if a deferred shutdown can continue, because the group change has finished."""
        return self._deferred_deadline is not None and self._core.phase not in (*TRANSITION_PHASES, Phase.RESUMING)

    def request(self, timeout_s: float, cause: str | None, frontend_ready: bool) -> None:
        """Start the shutdown, or defer it until the running group change has finished."""
        self._cause = cause or self._cause
        core, deadline = self._core, self._core.now + timeout_s
        if core.phase is Phase.ABORTING:
            return
        if core.phase is Phase.STOPPING:  # a repeated request can only shorten the timeout
            deadline = min(deadline, *core.deadlines.by_rank(Deadline.SHUTDOWN_DRAIN).values())
        elif core.phase in TRANSITION_PHASES and frontend_ready:
            core.deadlines.shorten(Deadline.QUIESCE, core.now + core.policy.quiesce_timeout_s)
            if self._deferred_deadline is None or deadline < self._deferred_deadline:
                self._deferred_deadline = deadline
            core.record_event("stop_waits", reason="requests are waiting for a group change to finish")
            return core.deadlines.arm(Deadline.SHUTDOWN_DRAIN, self._deferred_deadline)
        elif not frontend_ready:
            return self.exit(EXIT_STOPPED, REASON_NOT_SERVING)
        elif core.phase is not Phase.SERVING:
            return self.abort_requests(REASON_NOT_SERVING)
        core.enter_phase(Phase.STOPPING)
        core.deadlines.clear(*(set(Deadline) - {Deadline.FAULT_GRACE}))  # a pending fault blocks all steps
        self.close_admission(deadline)
        core.publish()

    def resume_deferred(self, frontend_ready: bool) -> None:
        assert self._deferred_deadline is not None
        deadline, self._deferred_deadline = self._deferred_deadline, None
        self.request(max(deadline - self._core.now, 0.0), None, frontend_ready)

    def defer(self) -> None:
        """Pause the shutdown for a recovery, without extending its deadline."""
        self._deferred_deadline = self.deadline

    def close_admission(self, deadline: float) -> None:
        """Reject new requests, and give running ones until `deadline`."""
        core = self._core
        core.admission_closed = True
        core.status_reason = self._cause or "stop requested"
        core.deadlines.arm(Deadline.SHUTDOWN_DRAIN, deadline)

    def abort_requests(self, reason: str) -> None:
        """Fail the remaining requests, so that their clients get an error instead of a dropped connection."""
        core = self._core
        core.enter_phase(Phase.ABORTING)
        self._deferred_deadline = None
        self.exit_result = EXIT_STOPPED, self._with_cause(reason)
        core.admission_closed = True
        core.status_reason = f"the daemon is stopping: {reason}"
        core.deadlines.clear()
        core.arm(Deadline.SHUTDOWN_ABORT, core.policy.abort_timeout_s)
        core.publish()

    def _with_cause(self, reason: str) -> str:
        return f"{self._cause}: {reason}" if self._cause else reason

    def exit(self, code: int, reason: str) -> None:
        """Stop all processes and exit. After `abort_requests`, its status and reason take precedence."""
        core = self._core
        if self.exit_result is not None:
            code, reason = self.exit_result
        elif code == EXIT_STOPPED:
            reason = self._with_cause(reason)
        core.enter_phase(Phase.EXITED)
        self._deferred_deadline = None
        core.status_reason = reason
        self.exit_result = code, reason
        core.deadlines.clear()
        core.record_event("exit", code=code, reason=reason)
        core.publish()
        core.emit(p.StopAll())
        core.emit(p.Exit(code, reason))
