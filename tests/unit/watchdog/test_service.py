"""How the service handles an unreadable state file or heartbeat page."""

import asyncio
import errno
import os
import time
from pathlib import Path

import pytest

from elastic_daemon.node.watchdog.process import WatchdogProcess
from elastic_daemon.settings.schema import WatchdogMode
from elastic_daemon.telemetry.events import EventLog
from tests.support.timing import wait_until
from watchdog.bindings import Binding, Bindings
from watchdog.heartbeat import layout
from watchdog.heartbeat.writer import HeartbeatWriter, page_path
from watchdog.policy.signals import load_signal_table
from watchdog.policy.state import STATE_FILE_NAME, StateStore
from watchdog.policy.verdict import VerdictPolicy
from watchdog.service import WatchdogService, WatchdogSettings
from watchdog.status import read_status, summarize_status


async def test_release_applies_to_quarantine_that_is_loaded_later(tmp_path: Path) -> None:
    earlier, file, moved = StateStore.load(tmp_path), tmp_path / STATE_FILE_NAME, tmp_path / "away"
    for gpu in ("GPU-a", "GPU-b"):
        earlier.add_failure(gpu, VerdictPolicy(quarantine_failures=1), time.time() - 60)
    earlier.save()
    file.rename(moved)
    file.mkdir()  # makes the state file unreadable
    service = WatchdogService(WatchdogSettings(tmp_path, tmp_path, load_signal_table()))
    service._apply_bindings(Bindings(released={"GPU-a": time.time()}))
    file.rmdir()
    moved.rename(file)
    saver = asyncio.create_task(service._save_loop())
    await wait_until(lambda: not service._state.dirty)
    saver.cancel()
    quarantined = [gpu for gpu in earlier.gpus if service._state.get_record(gpu).history.quarantined]
    assert quarantined == ["GPU-b"]


@pytest.mark.parametrize("cause", ["version", "io"])
async def test_daemon_reports_unreadable_heartbeat_page(
    cause: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> bytes:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    def observe() -> None:
        service._heartbeats.observe(service._tracker.bindings, service._tracker, time.monotonic())
        service._write_status(service._build_status())

    monkeypatch.setattr("elastic_daemon.node.watchdog.process.ERROR_DEBOUNCE_S", 0.0)
    monkeypatch.setattr("elastic_daemon.node.watchdog.process.POLL_INTERVAL_S", 0.01)
    service = WatchdogService(WatchdogSettings(tmp_path, tmp_path, load_signal_table()))
    service._apply_bindings(Bindings(1, (Binding(0, 1, heartbeat=page_path(tmp_path, 1)),)))
    observe()
    assert "heartbeat" not in summarize_status(read_status(tmp_path)), "a starting rank has no page yet"
    HeartbeatWriter(tmp_path, rank=0, incarnation=1).close()
    process = WatchdogProcess(WatchdogMode.EXTERNAL, tmp_path, (), EventLog())
    supervising = asyncio.create_task(process.run())
    with monkeypatch.context() as broken:
        if cause == "io":
            broken.setattr(os, "pread", fail)
        else:
            broken.setattr(layout, "VERSION", layout.VERSION + 1)
        observe()
    reason = read_status(tmp_path)["page_not_read"]
    assert ("version" if cause == "version" else os.strerror(errno.EIO)) in reason
    assert reason in summarize_status(read_status(tmp_path))
    await wait_until(lambda: process.error)
    assert process.error.endswith(f"rank: {reason}")
    observe()
    await wait_until(lambda: process.error is None)
    await process.close()
    await supervising
    service._heartbeats.close()
