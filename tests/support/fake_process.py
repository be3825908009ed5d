"""Processes and a clock for testing a `Child` in simulated time."""

from dataclasses import dataclass, field


@dataclass
class FakeProcess:
    """It records signals, and exits only when a test sets `returncode`."""

    pid: int
    returncode: int | None = None
    signals: list[int] = field(default_factory=list)

    def poll(self) -> int | None:
        return self.returncode

    def send_signal(self, signum: int) -> None:
        self.signals.append(signum)


class FakeSystem:
    def __init__(self) -> None:
        self.now = 100.0
        self.processes: list[FakeProcess] = []
        self.spawn_error: OSError | None = None

    def clock(self) -> float:
        return self.now

    def spawn(self) -> FakeProcess:
        if self.spawn_error is not None:
            raise self.spawn_error
        self.processes.append(FakeProcess(len(self.processes) + 1))
        return self.processes[-1]
