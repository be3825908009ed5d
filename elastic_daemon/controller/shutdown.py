"""How the daemon stops: what runs may finish, within a time. Pure."""

from __future__ import annotations

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.deadlines import NO_RANK, Deadline
from elastic_daemon.controller.state import TRANSITION_PHASES, ControllerState, Phase

EXIT_STOPPED, EXIT_BAD_CONFIG, EXIT_START_FAILED, EXIT_FRONTEND_FAILED = 0, 2, 3, 4

REASON_DRAIN_TIMEOUT = "the time to drain is over"
REASON_NOT_SERVING = "stopped on request; nothing was being served"


class Shutdown:
    def __init__(self, core: ControllerState) -> None:
        self._core = core
        self._cause: str | None = None  # where it is not an operator who wants it
        self.exit_result: tuple[int, str] | None = None  # with what code, and why: known as soon as it parts
        self._deferred_deadline: float | None = None  # asked to stop, at the latest then, and the group is changing

    @property
    def is_requested(self) -> bool:
        return self._core.phase in (Phase.STOPPING, Phase.ABORTING) or self._deferred_deadline is not None

    @property
    def deadline(self) -> float | None:
        """When running requests end at the latest, once a stop was asked for."""
        return self._core.deadlines.by_rank(Deadline.SHUTDOWN_DRAIN).get(NO_RANK)

    @property
    def is_due(self) -> bool:
        """Whether a stop that has waited for a change of the group can go on: its requests do so first."""
        return self._deferred_deadline is not None and self._core.phase not in (*TRANSITION_PHASES, Phase.RESUMING)

    def request(self, timeout_s: float, cause: str | None, frontend_ready: bool) -> None:
        self._cause = cause or self._cause
        core, deadline = self._core, self._core.now + timeout_s
        if core.phase is Phase.ABORTING:
            return
        if core.phase is Phase.STOPPING:  # asked again: may shorten the wait
            deadline = min(deadline, *core.deadlines.by_rank(Deadline.SHUTDOWN_DRAIN).values())
        elif core.phase in TRANSITION_PHASES and frontend_ready:
            core.deadlines.shorten(Deadline.QUIESCE, core.now + core.policy.quiesce_timeout_s)
            self._deferred_deadline = (
                deadline if self._deferred_deadline is None else min(deadline, self._deferred_deadline)
            )
            core.record_event("stop_waits", reason="the group is changing, and requests wait for it")
            core.deadlines.arm(Deadline.SHUTDOWN_DRAIN, self._deferred_deadline)
            return
        elif not frontend_ready:
            return self.exit(EXIT_STOPPED, REASON_NOT_SERVING)
        elif core.phase is not Phase.SERVING:
            return self.abort_requests(REASON_NOT_SERVING)
        self._drain(deadline)

    def resume_deferred(self, frontend_ready: bool) -> None:
        """What was asked for is due."""
        assert self._deferred_deadline is not None
        by, self._deferred_deadline = self._deferred_deadline, None
        self.request(max(by - self._core.now, 0.0), None, frontend_ready)

    def defer(self) -> None:
        """The group has to change before running requests can finish. They get no more time for that."""
        self._deferred_deadline = self.deadline

    def close_admission(self, deadline: float) -> None:
        """No new request is taken, and the others have until then."""
        core = self._core
        core.admission_closed = True
        core.status_reason = self._cause or "stop requested"
        core.deadlines.arm(Deadline.SHUTDOWN_DRAIN, deadline)

    def _drain(self, deadline: float) -> None:
        core = self._core
        core.enter_phase(Phase.STOPPING)
        core.deadlines.clear(*(set(Deadline) - {Deadline.FAULT_GRACE}))  # after a fault nobody steps until that is over
        self.close_admission(deadline)
        core.publish()

    def abort_requests(self, reason: str) -> None:
        """Requests that are left cannot finish. Their clients get an error, so that no connection is just cut."""
        core = self._core
        core.enter_phase(Phase.ABORTING)
        self._deferred_deadline = None
        self.exit_result = EXIT_STOPPED, self._with_cause(reason)
        core.admission_closed = True
        core.status_reason = f"the daemon stops: {reason}"
        core.deadlines.clear()
        core.deadlines.arm(Deadline.SHUTDOWN_ABORT, core.now + core.policy.abort_timeout_s)
        core.publish()

    def _with_cause(self, reason: str) -> str:
        return f"{self._cause}: {reason}" if self._cause else reason

    def exit(self, code: int, reason: str) -> None:
        """After parting, the reason for that stands."""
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
