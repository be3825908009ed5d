"""SystemdReporter: the status line, readiness, and timeout extensions during startup and shutdown."""

import asyncio
import contextlib
import socket
import time
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from elastic_daemon.controller.membership import Status
from elastic_daemon.head.supervisor.links import systemd
from elastic_daemon.head.supervisor.links.systemd import SystemdReporter, format_status
from elastic_daemon.settings.schema import Settings
from watchdog.system.sd_notify import NotifyConfig, SystemdNotifier


@dataclass(frozen=True)
class FakeController:
    status: Status
    activity: str
    reason: str = ""

    def describe(self) -> str:
        return self.activity


def test_status_includes_the_reason() -> None:
    activity = "serving epoch 3 with 3 of 4 ranks"
    assert format_status(FakeController(Status.OK, activity)) == activity
    assert format_status(FakeController(Status.DEGRADED, activity, "rank 2: xid 79")) == f"{activity} (rank 2: xid 79)"


def test_status_does_not_repeat_the_reason() -> None:
    activity = "unavailable in epoch 5: 1 rank cannot hold 16 experts"
    assert format_status(FakeController(Status.UNAVAILABLE, activity, "1 rank cannot hold 16 experts")) == activity


@pytest.fixture
def manager(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.bind(str(tmp_path / "notify"))
        receiver.setblocking(False)
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        yield receiver


@pytest.mark.parametrize(
    ("status", "ready"), [(Status.STARTING, False), (Status.DEGRADED, True), (Status.OK, True)], ids=str
)
def test_ready_only_when_serving(manager: socket.socket, status: Status, ready: bool) -> None:
    SystemdReporter(Settings(), SystemdNotifier(NotifyConfig.pop_from_env()), lambda: None).tick(
        FakeController(status, "doing")
    )
    assert ("READY=1" in manager.recv(4096).decode().split("\n")) is ready


async def test_startup_wait_extends_the_timeout_until_the_first_future(manager: socket.socket) -> None:
    reporter = SystemdReporter(Settings(), SystemdNotifier(NotifyConfig.pop_from_env()), lambda: None)
    first: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    other: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    waiting = asyncio.create_task(reporter.wait_during_startup(first, other))
    await asyncio.sleep(0)
    assert "EXTEND_TIMEOUT_USEC=60000000" in manager.recv(4096).decode().split("\n")
    assert not waiting.done()
    first.set_result(None)
    await asyncio.wait_for(waiting, 5)
    assert reporter.is_loop_alive
    other.cancel()


async def test_startup_is_not_extended_beyond_start_timeout(manager: socket.socket) -> None:
    reporter = SystemdReporter(Settings(start_timeout=1e-9), SystemdNotifier(NotifyConfig.pop_from_env()), lambda: None)
    first: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    asyncio.get_running_loop().call_later(0.05, first.set_result, None)
    await asyncio.wait_for(reporter.wait_during_startup(first), 5)
    with pytest.raises(BlockingIOError):
        manager.recv(4096)


async def test_progress_is_shown_and_extends_the_timeout(manager: socket.socket, monkeypatch) -> None:
    reporter = SystemdReporter(Settings(start_timeout=300), SystemdNotifier(NotifyConfig.pop_from_env()), lambda: None)
    monkeypatch.setattr(systemd, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + 3600))
    reporter.report_progress("downloading a/b: 1.0 GB")
    first: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    waiting = asyncio.create_task(reporter.wait_during_startup(first))
    await asyncio.sleep(0)
    first.set_result(None)
    await asyncio.wait_for(waiting, 5)
    fields = manager.recv(4096).decode().split("\n")
    assert {"EXTEND_TIMEOUT_USEC=60000000", "STATUS=starting: downloading a/b: 1.0 GB"} <= set(fields)


@pytest.mark.parametrize("fails", [False, True])
def test_reload_is_reported_from_start_to_end(manager: socket.socket, fails: bool) -> None:
    reporter = SystemdReporter(Settings(), SystemdNotifier(NotifyConfig.pop_from_env(), ready=True), lambda: None)
    with contextlib.suppress(RuntimeError), reporter.reloading(lambda callback: callback()):
        assert manager.recv(4096).decode().startswith("RELOADING=1\n")
        with pytest.raises(BlockingIOError):
            manager.recv(4096)
        if fails:
            raise RuntimeError
    assert manager.recv(4096).decode() == "READY=1"


def test_stop_extends_the_timeout_by_drain_and_exit(manager: socket.socket) -> None:
    SystemdReporter(Settings(), SystemdNotifier(NotifyConfig.pop_from_env()), lambda: None).notify_stopping(100.0)
    assert manager.recv(4096).decode().split("\n") == ["STOPPING=1", "EXTEND_TIMEOUT_USEC=120000000"]
