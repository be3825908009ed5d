"""What the page cache has lost of a checkpoint comes back, if there is room."""

import asyncio
import errno
import os
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from structlog.testing import capture_logs

from elastic_daemon.checkpoint import resident
from elastic_daemon.checkpoint.resident import ResidentCheckpoint, keep_resident, prefetch_checkpoint

SIZE = 32 << 20


def from_disk():
    return psutil.Process().io_counters().read_bytes


def evict(path):
    with path.open("rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def is_resident(path):
    """It is afterwards."""
    before = from_disk()
    path.read_bytes()
    return from_disk() - before < SIZE // 8


@pytest.fixture
def weights(tmp_path):
    (path := tmp_path / "model.safetensors").write_bytes(os.urandom(SIZE))
    evict(path)
    if is_resident(path):
        pytest.skip("this file system has no disk")
    return path


async def test_weights_come_back_each_time(weights):
    keeping = asyncio.create_task(keep_resident(weights.parent, lambda: True, lambda: None, 0.01))
    try:
        for _ in range(2):
            before = from_disk()
            evict(weights)
            async with asyncio.timeout(30):
                while from_disk() - before < SIZE * 0.9:
                    await asyncio.sleep(0.01)
            assert is_resident(weights)
    finally:
        keeping.cancel()


async def test_no_host_reads_before_it_is_wanted(weights):
    evict(weights)
    serves, told = iter([False, False, True]), asyncio.Event()

    def look():
        assert not told.is_set()
        assert from_disk() - before < SIZE // 8
        return next(serves)

    before = from_disk()
    keeping = asyncio.create_task(keep_resident(weights.parent, look, told.set, 60))
    await asyncio.wait_for(told.wait(), 30)
    keeping.cancel()
    assert next(serves, None) is None


def test_nothing_is_read_that_does_not_fit(weights, monkeypatch):
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=SIZE, total=2 * SIZE))
    evict(weights)
    with pytest.raises(OSError, match="32 of 64 MiB") as caught:
        prefetch_checkpoint(weights.parent)
    assert caught.value.errno == errno.ENOSPC
    assert not is_resident(weights)


async def test_nothing_is_fetched_from_a_mount_that_forgets_it_at_each_open(weights, monkeypatch):
    def forgetful(path, *args, **kwargs):
        file = open(path, *args, **kwargs)  # noqa: SIM115
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return file

    monkeypatch.setattr(resident, "read_ahead", (read := []).extend)
    here = ResidentCheckpoint()
    with capture_logs() as logs, monkeypatch.context() as mount:
        mount.setattr(Path, "open", forgetful)
        for _ in range(2):
            await here.prefetch(weights.parent, ())
    assert [line["event"] for line in logs] == ["checkpoint_not_kept"]
    assert "drops the page cache" in logs[0]["reason"]
    assert not read
    await here.prefetch(weights.parent, ())
    assert read


@pytest.mark.parametrize(
    ("flags", "name"), [((), "consolidated.safetensors"), (("--load_form=hf",), "model-1.safetensors")]
)
def test_of_weights_that_are_there_twice_one_copy_is_kept(tmp_path, monkeypatch, flags, name):
    for one in ("consolidated.safetensors", "model-1.safetensors"):
        (tmp_path / one).write_bytes(b"weights")
    (tmp_path / "model.safetensors.index.json").write_text('{"weight_map": {"a": "model-1.safetensors"}}')
    monkeypatch.setattr(resident, "read_ahead", (read := []).extend)
    prefetch_checkpoint(tmp_path, ("--model", str(tmp_path), "-tp", "2", *flags))
    assert [file.path for file in read] == [str(tmp_path / name)]
