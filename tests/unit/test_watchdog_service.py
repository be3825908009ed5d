"""What the service makes of files that it cannot read: its state, and the pages of ranks."""

from __future__ import annotations

import asyncio
import errno
import os
import time
from pathlib import Path

import pytest

from elastic_daemon.host.watchdog import upkeep
from elastic_daemon.host.watchdog.process import WatchdogProcess
from elastic_daemon.settings.settings import WatchMode
from elastic_daemon.telemetry.events import EventLog
from tests.unit.test_watchdog_delivery import until
from watchdog.bindings import Binding, Bindings
from watchdog.heartbeat import layout
from watchdog.heartbeat.page import HeartbeatWriter, page_path
from watchdog.service import Service, Settings
from watchdog.signals import load_table
from watchdog.state import FILE_NAME, State
from watchdog.status import describe, read_status
from watchdog.verdict import Policy


async def test_a_release_holds_for_a_quarantine_that_is_read_after_it(tmp_path: Path) -> None:
    earlier, file, away = State.load(tmp_path), tmp_path / FILE_NAME, tmp_path / "away"
    for gpu in ("GPU-a", "GPU-b"):
        earlier.add_failure(gpu, Policy(quarantine_failures=1), time.time() - 60)
    earlier.save()
    file.rename(away)
    file.mkdir()  # which cannot be read
    service = Service(Settings(tmp_path, tmp_path, load_table()))
    service._rebind(Bindings(released={"GPU-a": time.time()}))
    file.rmdir()
    away.rename(file)
    keeping = asyncio.create_task(service._keep_state())
    await until(lambda: not service._state.dirty)
    keeping.cancel()
    quarantined = [gpu for gpu in earlier.gpus if service._state.record(gpu).history.quarantined]
    assert quarantined == ["GPU-b"]


@pytest.mark.parametrize("reason", ["must come from one release", os.strerror(errno.EIO)])
async def test_the_daemon_tells_of_a_page_that_is_there_and_cannot_be_read(
    reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> bytes:
        raise OSError(errno.EIO, reason)

    def look() -> None:
        service._heartbeats.observe(service._docket.bindings, service._docket, time.monotonic())
        service._write(service._status())

    monkeypatch.setattr(upkeep, "BLIND_S", 0.0)
    monkeypatch.setattr("elastic_daemon.host.watchdog.process.LOOK_S", 0.01)
    service = Service(Settings(tmp_path, tmp_path, load_table()))
    service._rebind(Bindings(1, (Binding(0, 1, heartbeat=page_path(tmp_path, 1)),)))
    look()
    assert "heartbeat" not in describe(read_status(tmp_path)), "a rank that starts has none yet"
    HeartbeatWriter(tmp_path, rank=0, incarnation=1).close()
    process = WatchdogProcess(WatchMode.EXTERNAL, tmp_path, (), EventLog())
    tending = asyncio.create_task(process.run())
    with monkeypatch.context() as broken:
        if reason == os.strerror(errno.EIO):
            broken.setattr(os, "pread", fail)
        else:
            broken.setattr(layout, "VERSION", layout.VERSION + 1)
        look()
    assert reason in describe(read_status(tmp_path))
    await until(lambda: process.trouble)
    assert process.trouble.startswith("the watchdog cannot watch a rank: ") and process.trouble.endswith(reason)
    look()
    await until(lambda: process.trouble is None)
    await process.close()
    await tending
    service._heartbeats.close()
