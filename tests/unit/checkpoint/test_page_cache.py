"""Evicted checkpoint pages are prefetched again, if they fit in memory."""

import asyncio
import errno
import os
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import psutil
import pytest
from structlog.testing import capture_logs

from elastic_daemon.head.supervisor.expert_sources import keep_checkpoint_cached
from elastic_daemon.node import checkpoint_cache as page_cache
from elastic_daemon.node.checkpoint_cache import ResidentCheckpoint, prefetch_checkpoint
from elastic_daemon.settings.schema import Device
from elastic_daemon.wire.node_messages import PrefetchCheckpoint, StartRank
from elastic_daemon.wire.zygote_messages import ModelInfo
from tests.unit.head.supervisor.harness import make_supervisors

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


@pytest.fixture
def make_node(clean_environment, socket_dir, weights):
    async def make(**flags):
        node = supervisors.make(**flags).links.head_node
        model = ModelInfo("m", 16, 8, directory=str(weights.parent))
        node.zygote.list_children = AsyncMock(return_value=Mock(model_info=model))
        await node.restore(Mock(arguments=()), 1.0)
        return node

    with make_supervisors(socket_dir) as supervisors:
        yield make


async def test_evicted_weights_are_prefetched_repeatedly(weights, make_node):
    task = asyncio.create_task(keep_checkpoint_cached(lambda: True, (await make_node()).handle, 0.01))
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


async def test_no_node_prefetches_before_it_is_needed():
    needed, commands = iter([False, False, True]), asyncio.Queue()
    task = asyncio.create_task(keep_checkpoint_cached(needed.__next__, commands.put_nowait, 60))
    assert await asyncio.wait_for(commands.get(), 30) == PrefetchCheckpoint()
    task.cancel()
    assert next(needed, None) is None


@pytest.mark.parametrize("local_ranks", [0, 2])
async def test_only_a_node_with_ranks_prefetches(make_node, monkeypatch, local_ranks):
    read = []
    monkeypatch.setattr(page_cache, "prefetch_checkpoint", lambda *arguments: read.append(arguments))
    node = await make_node(local_ranks=local_ranks, hosts_listen="127.0.0.1:7700", hosts_key="hosts.pem")
    permanent = asyncio.all_tasks()
    node.handle(PrefetchCheckpoint())
    await asyncio.gather(*asyncio.all_tasks() - permanent)
    assert bool(read) is bool(local_ranks)


@pytest.mark.parametrize("device", Device)
async def test_rank_starts_light_on_every_device(weights, make_node, device):
    node = await make_node()
    node._config = replace(node._config, device=device)
    node.ranks.fork = AsyncMock(return_value=(1,))
    node._owner = Mock(check_runtime_dir=AsyncMock())
    await node._start_rank(StartRank(1, 5, (0, 1), 16, (), "info", host_copies=False, is_light=True))
    assert node.ranks.fork.call_args.args[0].is_light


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
