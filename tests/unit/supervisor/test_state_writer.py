"""What a full disk did not take is written when it has room, and nobody waits for that."""

import asyncio
import errno
import threading
from unittest.mock import AsyncMock, Mock

import pytest
from structlog.testing import capture_logs

from elastic_daemon.controller import protocol as p
from elastic_daemon.process import state_files
from elastic_daemon.process.state_files import load_barred, load_target
from elastic_daemon.settings.sources import load_settings
from elastic_daemon.supervisor import state_writer
from elastic_daemon.supervisor.process import Supervisor
from elastic_daemon.supervisor.state_writer import StateWriter

pytestmark = pytest.mark.usefixtures("clean_environment")


class Disk:
    """Full at first. The next write that it takes waits for `holding`, if that is given."""

    def __init__(self, write):
        self._write = write
        self.full, self.refused, self.holding = True, 0, None

    def write(self, path, data):
        if self.full:
            self.refused += 1
            raise OSError(errno.ENOSPC, "No space left on device")
        holding, self.holding = self.holding, None
        if holding is not None:
            holding.wait(30)
        self._write(path, data)


@pytest.fixture
def disk(monkeypatch):
    disk = Disk(state_files.write_atomically)
    monkeypatch.setattr(state_files, "write_atomically", disk.write)
    monkeypatch.setattr(state_writer, "RETRY_BACKOFF_S", (0.001, 0.01))
    return disk


@pytest.fixture
def settings(tmp_path):
    return load_settings({"runtime_dir": tmp_path / "run", "state_dir": tmp_path / "state"})


async def until(condition):
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.002)


async def test_daemons_that_share_the_directory_keep_what_the_other_has_decided(settings):
    first, second = (state_writer.StateWriter(settings) for _ in range(2))
    await first.store(p.StoreBarred({"GPU-a": "why", "GPU-b": "why"}))
    second.set_barred_on_disk(load_barred(settings))
    await first.store(p.StoreBarred({"GPU-b": "why", "GPU-c": "why"}))
    await second.store(p.StoreBarred({"GPU-a": "why", "GPU-d": "why"}))
    assert load_barred(settings).keys() == {"GPU-c", "GPU-d"}


async def test_the_newest_of_each_kind_is_written_when_there_is_room(disk, settings):
    supervisor = Supervisor(settings)
    catching_up = asyncio.create_task(
        next(work for name, work in supervisor._background_jobs("") if name == "state_writer")()
    )
    with capture_logs() as logs:
        for order in (p.StoreTarget(3), p.StoreBarred({"GPU-1": "why"}), p.StoreTarget(5)):
            await supervisor._state_writer.store(order)
        await until(lambda: disk.refused > 20)
        assert [line["event"] for line in logs] == ["target_not_stored", "barred_gpus_not_stored", "target_not_stored"]
        disk.full = False
        await until(lambda: len(logs) == 5)
    catching_up.cancel()
    assert {line["event"] for line in logs[3:]} == {"target_stored", "barred_gpus_stored"}
    assert (load_target(settings), load_barred(settings)) == (5, {"GPU-1": "why"})


async def test_an_older_one_that_is_under_way_at_a_stop_does_not_win(disk, settings):
    writer, slow = StateWriter(settings), threading.Event()
    await writer.store(p.StoreTarget(3))
    disk.full, disk.holding = False, slow
    catching_up = asyncio.create_task(writer.retry_failed_writes())
    await until(lambda: disk.holding is None)
    catching_up.cancel()
    newer = asyncio.create_task(writer.store(p.StoreTarget(5)))
    await asyncio.wait([newer], timeout=0.1)
    assert not newer.done()
    slow.set()
    await newer
    assert load_target(settings) == 5


async def test_a_hand_over_tries_once_more(disk, settings):
    supervisor = Supervisor(settings)
    supervisor._snapshot_record, supervisor._master = Mock(), AsyncMock()
    await supervisor._state_writer.store(p.StoreBarred({"GPU-1": "why"}))
    await supervisor.upgrade()
    await until(lambda: disk.refused == 2)
    disk.full = False
    await supervisor.upgrade()
    await until(lambda: load_barred(settings) == {"GPU-1": "why"})


@pytest.mark.parametrize("full", [True, False])
async def test_a_stop_tries_once_more_and_no_longer(disk, settings, full):
    supervisor = Supervisor(settings)
    supervisor._processes = AsyncMock()
    await supervisor._state_writer.store(p.StoreTarget(3))
    disk.full = full
    await supervisor._clean_up()
    assert (load_target(settings), disk.refused) == ((None, 2) if full else (3, 1))


@pytest.mark.parametrize("order", [p.StoreTarget(3), p.StoreBarred({"GPU-1": "why"})])
async def test_the_loop_does_not_look_for_the_directory(settings, monkeypatch, tmp_path, order):
    threads = set()
    looked_for = property(lambda _: threads.add(threading.current_thread()) or tmp_path)
    monkeypatch.setattr(type(settings), "effective_state_dir", looked_for)
    await StateWriter(settings).store(order)
    assert threads and threading.current_thread() not in threads
