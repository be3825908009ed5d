"""Tests `status --watch` without a terminal, as plain text and as JSON lines."""

import json
import time
from pathlib import Path
from typing import Any

import pytest

from elastic_daemon.cli.client import DaemonEndpoint
from tests.unit.cli.command_line import Plane, run, serving

pytestmark = pytest.mark.long


class FakeSleep:
    """Replaces `time.sleep`, records the intervals, and raises KeyboardInterrupt in the last one."""

    def __init__(self, count: int) -> None:
        self.remaining, self._sleep = count, time.sleep
        self.seconds: list[float] = []

    def __call__(self, seconds: float) -> None:
        if seconds < 0.05:  # the test server's own polling
            self._sleep(seconds)
            return
        self.seconds.append(seconds)
        self.remaining -= 1
        if not self.remaining:
            raise KeyboardInterrupt


def run_watch(socket_dir: Path, monkeypatch: pytest.MonkeyPatch, sleep: FakeSleep, *args: str) -> int:
    monkeypatch.setattr("elastic_daemon.cli.commands.status.time.sleep", sleep)
    return run("status", "--watch", *args, "--runtime-dir", str(socket_dir))


def test_watch_repeats_until_interrupted(
    socket_dir: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    sleep = FakeSleep(3)
    with serving(Plane(), socket_dir):
        assert run_watch(socket_dir, monkeypatch, sleep) == 130
    out = capsys.readouterr().out
    assert out.count("degraded: rank 2") == 3
    assert "\x1b" not in out
    assert sleep.seconds == [1.0] * 3


def test_watch_as_json_prints_one_line_per_update(
    socket_dir: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    sleep = FakeSleep(2)
    with serving(Plane(), socket_dir):
        run_watch(socket_dir, monkeypatch, sleep, "0.5", "--json")
    assert [json.loads(line)["status"] for line in capsys.readouterr().out.splitlines()] == ["degraded"] * 2
    assert sleep.seconds == [0.5] * 2


def test_watch_outlives_the_daemon(
    socket_dir: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    calls = 0
    health = DaemonEndpoint.health

    def first_call_succeeds(endpoint: DaemonEndpoint) -> dict[str, Any]:
        nonlocal calls
        calls += 1
        return health(endpoint if calls == 1 else DaemonEndpoint(socket_dir / "gone"))

    monkeypatch.setattr(DaemonEndpoint, "health", first_call_succeeds)
    with serving(Plane(), socket_dir):
        run_watch(socket_dir, monkeypatch, FakeSleep(2), "--json")
    assert [json.loads(line)["status"] for line in capsys.readouterr().out.splitlines()] == ["degraded", "unreachable"]


def test_watch_without_daemon(socket_dir: Path) -> None:
    assert run("status", "--watch", "--runtime-dir", str(socket_dir)) == 3
