"""Evicted checkpoint pages are prefetched again, if they fit in memory."""

import asyncio
import errno
import os
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from structlog.testing import capture_logs

from elastic_daemon.node import checkpoint_cache as page_cache
from elastic_daemon.node.checkpoint_cache import ResidentCheckpoint, keep_resident, prefetch_checkpoint

SIZE = 32 << 20


def disk_read_bytes():
    return psutil.Process().io_counters().read_bytes


def evict(path):
    with path.open("rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def is_resident(path):
    """Return whether the file was cached. Reading it also caches it."""
    before = disk_read_bytes()
    path.read_bytes()
    return disk_read_bytes() - before < SIZE // 8


@pytest.fixture
def weights(tmp_path):
    (path := tmp_path / "model.safetensors").write_bytes(os.urandom(SIZE))
    evict(path)
    if is_resident(path):
        pytest.skip("this file system has no disk")
    return path


async def test_evicted_weights_are_prefetched_repeatedly(weights):
    task = asyncio.create_task(keep_resident(weights.parent, lambda: True, lambda: None, 0.01))
    try:
        for _ in range(2):
            before = disk_read_bytes()
            evict(weights)
            async with asyncio.timeout(30):
                while disk_read_bytes() - before < SIZE * 0.9:
                    await asyncio.sleep(0.01)
            assert is_resident(weights)
    finally:
        task.cancel()


async def test_no_node_prefetches_before_it_is_wanted(weights):
    evict(weights)
    wanted, remote_prefetched = iter([False, False, True]), asyncio.Event()

    def is_wanted():
        assert not remote_prefetched.is_set()
        assert disk_read_bytes() - before < SIZE // 8
        return next(wanted)

    before = disk_read_bytes()
    task = asyncio.create_task(keep_resident(weights.parent, is_wanted, remote_prefetched.set, 60))
    await asyncio.wait_for(remote_prefetched.wait(), 30)
    task.cancel()
    assert next(wanted, None) is None


async def test_a_head_without_ranks_only_triggers_the_workers(tmp_path, monkeypatch):
    rounds, read = asyncio.Queue(), []
    monkeypatch.setattr(page_cache, "prefetch_checkpoint", lambda *arguments: read.append(arguments))
    task = asyncio.create_task(keep_resident(tmp_path, lambda: True, lambda: rounds.put_nowait(1), 0, has_ranks=False))
    for _ in range(2):
        await asyncio.wait_for(rounds.get(), 30)
    task.cancel()
    assert not read


def test_checkpoint_larger_than_free_memory_is_not_read(weights, monkeypatch):
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=SIZE, total=2 * SIZE))
    evict(weights)
    with pytest.raises(OSError, match="32 of 64 MiB") as caught:
        prefetch_checkpoint(weights.parent)
    assert caught.value.errno == errno.ENOSPC
    assert not is_resident(weights)


async def test_mount_that_drops_cache_on_open_is_not_read(weights, monkeypatch):
    def open_and_evict(path, *args, **kwargs):
        file = open(path, *args, **kwargs)  # noqa: SIM115
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return file

    monkeypatch.setattr(page_cache, "read_ahead", (read := []).extend)
    checkpoint = ResidentCheckpoint()
    with capture_logs() as logs, monkeypatch.context() as mount:
        mount.setattr(Path, "open", open_and_evict)
        for _ in range(2):
            await checkpoint.prefetch(weights.parent, ())
    assert [entry["event"] for entry in logs] == ["checkpoint_not_kept"]
    assert "kernel_cache" in logs[0]["reason"]
    assert not read
    await checkpoint.prefetch(weights.parent, ())
    assert read


@pytest.mark.parametrize(
    ("flags", "name"), [((), "consolidated.safetensors"), (("--load_form=hf",), "model-1.safetensors")]
)
def test_only_the_weight_files_in_use_are_prefetched(tmp_path, monkeypatch, flags, name):
    for filename in ("consolidated.safetensors", "model-1.safetensors"):
        (tmp_path / filename).write_bytes(b"weights")
    (tmp_path / "model.safetensors.index.json").write_text('{"weight_map": {"a": "model-1.safetensors"}}')
    monkeypatch.setattr(page_cache, "read_ahead", (read := []).extend)
    prefetch_checkpoint(tmp_path, ("--model", str(tmp_path), "-tp", "2", *flags))
    assert [file.path for file in read] == [str(tmp_path / name)]
