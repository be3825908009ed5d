"""What the service makes of files that it cannot read: its state, and the pages of ranks."""

from __future__ import annotations

import asyncio
import errno
import os
import time
from pathlib import Path

import pytest

from elastic_daemon.settings.schema import WatchdogMode
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.watchdog_link import process as upkeep
from elastic_daemon.watchdog_link.process import WatchdogProcess
from tests.unit.watchdog.test_delivery import until
from watchdog.bindings import Binding, Bindings
from watchdog.heartbeat import layout
from watchdog.heartbeat.writer import HeartbeatWriter, page_path
from watchdog.policy.signals import load_signal_table
from watchdog.policy.state import STATE_FILE_NAME, StateStore
from watchdog.policy.verdict import VerdictPolicy
from watchdog.service import WatchdogService, WatchdogSettings
from watchdog.status import read_status, summarize_status


async def test_a_release_holds_for_a_quarantine_that_is_read_after_it(tmp_path: Path) -> None:
    earlier, file, away = StateStore.load(tmp_path), tmp_path / STATE_FILE_NAME, tmp_path / "away"
    for gpu in ("GPU-a", "GPU-b"):
        earlier.add_failure(gpu, VerdictPolicy(quarantine_failures=1), time.time() - 60)
    earlier.save()
    file.rename(away)
    file.mkdir()  # which cannot be read
    service = WatchdogService(WatchdogSettings(tmp_path, tmp_path, load_signal_table()))
    service._apply_bindings(Bindings(released={"GPU-a": time.time()}))
    file.rmdir()
    away.rename(file)
    keeping = asyncio.create_task(service._save_state_loop())
    await until(lambda: not service._state.dirty)
    keeping.cancel()
    quarantined = [gpu for gpu in earlier.gpus if service._state.get_record(gpu).history.quarantined]
    assert quarantined == ["GPU-b"]


@pytest.mark.parametrize("reason", ["must come from one release", os.strerror(errno.EIO)])
async def test_the_daemon_tells_of_a_page_that_is_there_and_cannot_be_read(
    reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> bytes:
        raise OSError(errno.EIO, reason)

    def look() -> None:
        service._heartbeats.observe(service._tracker.bindings, service._tracker, time.monotonic())
        service._write_status(service._build_status())

    monkeypatch.setattr(upkeep, "ERROR_DEBOUNCE_S", 0.0)
    monkeypatch.setattr("elastic_daemon.watchdog_link.process.POLL_INTERVAL_S", 0.01)
    service = WatchdogService(WatchdogSettings(tmp_path, tmp_path, load_signal_table()))
    service._apply_bindings(Bindings(1, (Binding(0, 1, heartbeat=page_path(tmp_path, 1)),)))
    look()
    assert "heartbeat" not in summarize_status(read_status(tmp_path)), "a rank that starts has none yet"
    HeartbeatWriter(tmp_path, rank=0, incarnation=1).close()
    process = WatchdogProcess(WatchdogMode.EXTERNAL, tmp_path, (), EventLog())
    tending = asyncio.create_task(process.run())
    with monkeypatch.context() as broken:
        if reason == os.strerror(errno.EIO):
            broken.setattr(os, "pread", fail)
        else:
            broken.setattr(layout, "VERSION", layout.VERSION + 1)
        look()
    assert reason in summarize_status(read_status(tmp_path))
    await until(lambda: process.error)
    assert process.error.startswith("the watchdog cannot watch a rank: ") and process.error.endswith(reason)
    look()
    await until(lambda: process.error is None)
    await process.close()
    await tending
    service._heartbeats.close()
