"""StateWriter retries failed writes in the background once the disk has space."""

import asyncio
import errno
import threading
from unittest.mock import AsyncMock

import pytest
from structlog.testing import capture_logs

from elastic_daemon.controller import protocol as p
from elastic_daemon.head.supervisor.state import writer as state_writer
from elastic_daemon.head.supervisor.state.writer import StateWriter
from elastic_daemon.node.runtime import state_files
from elastic_daemon.node.runtime.state_files import load_barred, load_target
from elastic_daemon.settings.sources import SettingsSources

pytestmark = pytest.mark.usefixtures("clean_environment")


class Disk:
    """A disk that starts full. If `gate` is set, the next successful write waits for it."""

    def __init__(self, write):
        self._write = write
        self.full, self.refused, self.gate = True, 0, None

    def write(self, path, data, durable=True):
        if self.full:
            self.refused += 1
            raise OSError(errno.ENOSPC, "No space left on device")
        gate, self.gate = self.gate, None
        if gate is not None:
            gate.wait(30)
        self._write(path, data)


@pytest.fixture
def disk(monkeypatch):
    disk = Disk(state_files.write_atomically)
    monkeypatch.setattr(state_files, "write_atomically", disk.write)
    monkeypatch.setattr(state_writer, "RETRY_BACKOFF_S", (0.001, 0.01))
    return disk


@pytest.fixture
def sources(tmp_path):
    return SettingsSources({"runtime_dir": tmp_path / "run", "state_dir": tmp_path / "state"}, {})


@pytest.fixture
def settings(sources):
    return sources.load().settings


@pytest.fixture
async def supervisor(settings, supervisors):
    return supervisors.make(state_dir=settings.state_dir, runtime_dir=settings.runtime_dir)


async def wait_until(condition):
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.002)


async def test_daemons_sharing_a_state_dir_merge_their_changes(settings):
    first, second = (state_writer.StateWriter(settings) for _ in range(2))
    await first.store(p.StoreBarred({"GPU-a": "why", "GPU-b": "why"}))
    second.barred_on_disk = dict(load_barred(settings))
    await first.store(p.StoreBarred({"GPU-b": "why", "GPU-c": "why"}))
    await second.store(p.StoreBarred({"GPU-a": "why", "GPU-d": "why"}))
    assert load_barred(settings).keys() == {"GPU-c", "GPU-d"}


async def test_newest_values_are_written_once_the_disk_has_space(disk, settings, supervisor):
    retrying = asyncio.create_task(next(job for name, job in supervisor._background_jobs() if name == "state_writer")())
    with capture_logs() as logs:
        for action in (p.StoreTarget(3), p.StoreBarred({"GPU-1": "why"}), p.StoreTarget(5)):
            await supervisor._persistence.writer.store(action)
        await wait_until(lambda: disk.refused > 20)
        assert [entry["event"] for entry in logs] == [
            "target_not_stored",
            "barred_gpus_not_stored",
            "target_not_stored",
        ]
        disk.full = False
        await wait_until(lambda: len(logs) == 5)
    retrying.cancel()
    assert {entry["event"] for entry in logs[3:]} == {"target_stored", "barred_gpus_stored"}
    assert (load_target(settings), load_barred(settings)) == (5, {"GPU-1": "why"})


async def test_cancelled_retry_cannot_overwrite_a_newer_value(disk, settings):
    writer, slow = StateWriter(settings), threading.Event()
    await writer.store(p.StoreTarget(3))
    disk.full, disk.gate = False, slow
    retrying = asyncio.create_task(writer.retry_failed_writes())
    await wait_until(lambda: disk.gate is None)
    retrying.cancel()
    newer = asyncio.create_task(writer.store(p.StoreTarget(5)))
    await asyncio.wait([newer], timeout=0.1)
    assert not newer.done()
    slow.set()
    await newer
    assert load_target(settings) == 5


@pytest.mark.parametrize("full", [True, False])
async def test_shutdown_retries_exactly_once(disk, settings, supervisor, full):
    supervisor.links.head_node.close = AsyncMock()
    await supervisor._persistence.writer.store(p.StoreTarget(3))
    disk.full = full
    await supervisor._clean_up()
    assert (load_target(settings), disk.refused) == ((None, 2) if full else (3, 1))


@pytest.mark.parametrize("action", [p.StoreTarget(3), p.StoreBarred({"GPU-1": "why"})])
async def test_state_dir_is_resolved_off_the_event_loop(settings, monkeypatch, tmp_path, action):
    threads = set()
    state_dir = property(lambda _: threads.add(threading.current_thread()) or tmp_path)
    monkeypatch.setattr(type(settings), "effective_state_dir", state_dir)
    await StateWriter(settings).store(action)
    assert threads and threading.current_thread() not in threads
