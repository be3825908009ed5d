"""The shared log survives its writers."""

import os
import signal

import pytest

from elastic_daemon.node.runtime import shared_memory
from elastic_daemon.node.runtime.shared_memory import SharedLog


def test_lines_of_killed_writers_stay_in_order() -> None:
    log = SharedLog()
    for writer in range(3):
        if (child := os.fork()) == 0:
            log.append(f"one of {writer}".encode())
            log.append(f"two of {writer}".encode())
            os.kill(os.getpid(), signal.SIGKILL)
        os.waitpid(child, 0)
    assert log.lines() == [f"{which} of {writer}".encode() for writer in range(3) for which in ("one", "two")]


def test_oldest_lines_are_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_memory, "LOG_HALF_BYTES", 100)
    log = SharedLog()
    lines = [f"line {number:03d}".encode() for number in range(100)]
    for line in lines:
        log.append(line)
    log.append(b"x" * 100)  # too long, so it is dropped
    kept = log.lines()
    assert kept == lines[-len(kept) :]
    assert 100 <= sum(len(line) + 1 for line in kept) <= 200
