"""`Child` starts, watches and restarts an auxiliary process, as its `RestartPolicy` says.

It has no thread or event loop of its own, and never blocks except in `start`. Its owner calls `poll` from any kind of
loop, and logs the events that it returns.
"""

import math
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

from watchdog.system.observer_clock import ObserverClock

MAX_POLL_GAP_S: Final = 1.0
"""At most this much silence counts between two polls, because a stalled owner cannot receive heartbeats."""


@dataclass(frozen=True)
class RestartPolicy:
    """When a process is restarted, and when it counts as hung."""

    backoff_s: tuple[float, ...]
    """The delay after each failure in a row. The last one repeats, unless `gives_up` is set."""

    gives_up: bool = False

    window_s: float = math.inf
    """Failures are forgotten after this time, but not before a heartbeat if the process sends any."""

    spawn_retry_s: float = 0.5
    """The delay if no process could be created. That is no failure of the child: memory or pids have run out."""

    hang_timeout_s: float = math.inf
    """The longest time between heartbeats. A process without this timeout needs to send none."""

    start_timeout_s: float | None = None
    """The longest time until the first heartbeat, if it is not `hang_timeout_s`."""

    dump_signal: signal.Signals | None = None
    """Makes a hung process log its stacks. SIGKILL follows after `dump_grace_s`."""

    dump_grace_s: float = 0.0

    abandons_hung: bool = False
    """Replace a hung process at once, in case it is stuck in the kernel. The owner reaps it as an orphan."""

    def restart_delay(self, failures: int) -> float | None:
        """Return the delay after this many failures in a row, or None to give up."""
        if self.gives_up and failures > len(self.backoff_s):
            return None
        return self.backoff_s[min(failures, len(self.backoff_s)) - 1] if failures else 0.0

    def silence_limit(self, *, has_heartbeat: bool) -> float:
        return self.hang_timeout_s if has_heartbeat or self.start_timeout_s is None else self.start_timeout_s


class Process(Protocol):
    """The part of `subprocess.Popen` that `Child` needs."""

    @property
    def pid(self) -> int: ...

    def poll(self) -> int | None: ...

    def send_signal(self, signum: int, /) -> None: ...


@dataclass(frozen=True)
class Started:
    pid: int


@dataclass(frozen=True)
class NotStarted:
    """No process could be created. `repeated` means that the previous attempt failed too."""

    error: OSError
    repeated: bool


@dataclass(frozen=True)
class Hung:
    """The process was silent for `timeout_s`, and is being killed."""

    timeout_s: float


@dataclass(frozen=True)
class Exited:
    """`returncode` is negative for a signal, as in `subprocess`."""

    returncode: int


ChildEvent = Started | NotStarted | Hung | Exited


class Child[ProcessT: Process]:
    """Keeps one process running. `spawn` creates it or raises OSError, and `process` is one that already runs."""

    def __init__(
        self,
        spawn: Callable[[], ProcessT],
        policy: RestartPolicy,
        process: ProcessT | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._spawn, self._policy, self._clock = spawn, policy, clock
        self._failure_times: list[float] = []
        self._backoff_from = -math.inf
        self._spawn_failed = self._stopped = False
        self._watch(process)

    def _watch(self, process: ProcessT | None) -> None:
        self._observer = ObserverClock(MAX_POLL_GAP_S)
        self._observer.advance(self._clock())
        self._has_heartbeat = self._is_hung = False
        self._kill_at = math.inf
        self.silent_s = 0.0
        self.process = process

    @property
    def pid(self) -> int:
        """The pid, or 0 while no process runs."""
        return 0 if self.process is None else self.process.pid

    @property
    def is_responsive(self) -> bool:
        """Whether the process has sent a heartbeat, and has neither hung nor exited since."""
        return self._has_heartbeat and not self._is_hung

    @property
    def failures(self) -> int:
        """The number of failures that count toward the backoff."""
        return len(self._failure_times)

    @property
    def restart_delay_s(self) -> float | None:
        """The time from the last exit or attempt to the next start, or None if there will be no start."""
        if self._stopped:
            return None
        return self._policy.spawn_retry_s if self._spawn_failed else self._policy.restart_delay(self.failures)

    @property
    def is_start_due(self) -> bool:
        return self.process is None and self._clock() >= self._start_at

    @property
    def next_poll_s(self) -> float:
        """How long the owner may wait until the next `poll`. Polling sooner only reveals an exit sooner."""
        due_at = self._start_at if self.process is None else self._kill_at
        return min(max(due_at - self._clock(), 0.0), MAX_POLL_GAP_S)

    @property
    def _start_at(self) -> float:
        return math.inf if (delay_s := self.restart_delay_s) is None else self._backoff_from + delay_s

    def poll(self) -> ChildEvent | None:
        """Take the next step that is due. If starting must not block, call `check` and `start` separately."""
        return self.start() if self.is_start_due else self.check()

    def start(self) -> Started | NotStarted:
        """Start a process, regardless of the backoff. This may run in another thread, while the owner does not poll."""
        assert self.process is None, "the previous process is still running"
        try:
            process = self._spawn()
        except OSError as error:
            repeated, self._spawn_failed, self._backoff_from = self._spawn_failed, True, self._clock()
            return NotStarted(error, repeated)
        self._spawn_failed = False
        self._watch(process)
        if self._stopped:
            process.send_signal(signal.SIGKILL)
        return Started(process.pid)

    def check(self) -> Hung | Exited | None:
        """Reap the process if it has exited, and kill it if it hangs. After `stop`, report nothing."""
        if (process := self.process) is None:
            return None
        now = self._clock()
        if (returncode := process.poll()) is not None:
            self._record_failure(now)
            return None if self._stopped else Exited(returncode)
        self.silent_s += self._observer.advance(now)
        if now >= self._kill_at:
            self._kill(now)
        limit_s = self._policy.silence_limit(has_heartbeat=self._has_heartbeat)
        if self._is_hung or self._stopped or self.silent_s < limit_s:
            return None
        self._is_hung = True
        if self._policy.dump_signal is None:
            self._kill(now)
        else:
            process.send_signal(self._policy.dump_signal)
            self._kill_at = now + self._policy.dump_grace_s
        return Hung(limit_s)

    def heartbeat(self) -> None:
        if self.process is not None and not self._is_hung:
            self._observer.advance(self._clock())
            self._has_heartbeat, self.silent_s = True, 0.0
            self._forget_old_failures()

    def reset_backoff(self) -> None:
        """Forget all failures so far, because a process has proven that it works."""
        self._failure_times.clear()

    def send_signal(self, signum: int) -> None:
        if self.process is not None:
            self.process.send_signal(signum)

    def stop(self, signum: int = signal.SIGKILL) -> None:
        """Signal the process, and start no other. A later `poll` reaps it."""
        self._stopped = True
        self.send_signal(signum)

    def _kill(self, now: float) -> None:
        self._kill_at = math.inf
        self.send_signal(signal.SIGKILL)
        if self._policy.abandons_hung:
            self._record_failure(now)

    def _forget_old_failures(self) -> None:
        oldest = self._clock() - self._policy.window_s
        self._failure_times = [at for at in self._failure_times if at >= oldest]

    def _record_failure(self, now: float) -> None:
        if math.isinf(self._policy.hang_timeout_s):  # it sends no heartbeats
            self._forget_old_failures()
        self._failure_times.append(now)
        self._backoff_from = now
        self._watch(None)
