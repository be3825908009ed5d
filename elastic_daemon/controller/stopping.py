"""How the daemon stops: what runs may finish, within a time. Pure."""

from __future__ import annotations

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.core import Core
from elastic_daemon.controller.deadlines import NO_RANK, Wait
from elastic_daemon.controller.phases import CHANGING, Phase

EXIT_STOPPED, EXIT_REFUSED, EXIT_START, EXIT_FRONTEND = 0, 2, 3, 4

TIME_OVER = "the time to drain is over"
NOT_SERVING = "stopped on request; nothing was being served"


class Stopping:
    def __init__(self, core: Core) -> None:
        self._core = core
        self._cause: str | None = None  # where it is not an operator who wants it
        self.ended: tuple[int, str] | None = None  # with what code, and why: known as soon as it parts
        self._by: float | None = None  # asked to stop, at the latest then, and the group is changing

    @property
    def asked(self) -> bool:
        return self._core.phase in (Phase.STOPPING, Phase.PARTING) or self._by is not None

    @property
    def by(self) -> float | None:
        """When running requests end at the latest, once a stop was asked for."""
        return self._core.deadlines.of(Wait.DRAIN).get(NO_RANK)

    @property
    def is_due(self) -> bool:
        """Whether a stop that has waited for a change of the group can go on: its requests do so first."""
        return self._by is not None and self._core.phase not in (*CHANGING, Phase.RESUMING)

    def ask(self, timeout_s: float, cause: str | None, frontend_ready: bool) -> None:
        self._cause = cause or self._cause
        core, deadline = self._core, self._core.now + timeout_s
        if core.phase is Phase.PARTING:
            return
        if core.phase is Phase.STOPPING:  # asked again: may shorten the wait
            deadline = min(deadline, *core.deadlines.of(Wait.DRAIN).values())
        elif core.phase in CHANGING and frontend_ready:
            core.deadlines.hasten(Wait.QUIESCE, core.now + core.policy.quiesce_timeout_s)
            self._by = deadline if self._by is None else min(deadline, self._by)
            core.record("stop_waits", reason="the group is changing, and requests wait for it")
            core.deadlines.arm(Wait.DRAIN, self._by)
            return
        elif not frontend_ready:
            return self.exit(EXIT_STOPPED, NOT_SERVING)
        elif core.phase is not Phase.SERVING:
            return self.part(NOT_SERVING)
        self._drain(deadline)

    def begin(self, frontend_ready: bool) -> None:
        """What was asked for is due."""
        assert self._by is not None
        by, self._by = self._by, None
        self.ask(max(by - self._core.now, 0.0), None, frontend_ready)

    def interrupt(self) -> None:
        """The group has to change before running requests can finish. They get no more time for that."""
        self._by = self.by

    def close(self, deadline: float) -> None:
        """No new request is taken, and the others have until then."""
        core = self._core
        core.closed = True
        core.trouble = self._cause or "stop requested"
        core.deadlines.arm(Wait.DRAIN, deadline)

    def _drain(self, deadline: float) -> None:
        core = self._core
        core.enter(Phase.STOPPING)
        core.deadlines.clear(*(set(Wait) - {Wait.GRACE}))  # after a fault nobody steps until that is over
        self.close(deadline)
        core.publish()

    def part(self, reason: str) -> None:
        """Requests that are left cannot finish. Their clients get an error, so that no connection is just cut."""
        core = self._core
        core.enter(Phase.PARTING)
        self._by = None
        self.ended = EXIT_STOPPED, self._with_cause(reason)
        core.closed = True
        core.trouble = f"the daemon stops: {reason}"
        core.deadlines.clear()
        core.deadlines.arm(Wait.PARTING, core.now + core.policy.parting_s)
        core.publish()

    def _with_cause(self, reason: str) -> str:
        return f"{self._cause}: {reason}" if self._cause else reason

    def exit(self, code: int, reason: str) -> None:
        """After parting, the reason for that stands."""
        core = self._core
        if self.ended is not None:
            code, reason = self.ended
        elif code == EXIT_STOPPED:
            reason = self._with_cause(reason)
        core.enter(Phase.EXITED)
        self._by = None
        core.trouble = reason
        self.ended = code, reason
        core.deadlines.clear()
        core.record("exit", code=code, reason=reason)
        core.publish()
        core.emit(p.StopAll())
        core.emit(p.Exit(code, reason))
