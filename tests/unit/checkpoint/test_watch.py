"""Checkpoint changes that would fail the next recovery are reported in advance."""

import asyncio
import os
import shutil
import subprocess
import threading

import pytest

from elastic_daemon.checkpoint import identity as file_identity
from elastic_daemon.checkpoint.identity import identify_files
from elastic_daemon.node.checkpoint_watch import CheckpointMonitor, watch_checkpoint
from elastic_daemon.wire.zygote_messages import ModelInfo

SHARDS = [f"model-{index}.safetensors" for index in range(5)]


@pytest.fixture
def model(tmp_path):
    (directory := tmp_path / "model").mkdir()
    for name in ("config.json", *SHARDS):
        (directory / name).write_bytes(bytes(16))
    return directory


def make_model_info(model):
    return ModelInfo("m", 16, 8, directory=str(model), files=identify_files(str(model)))


async def no_error(directory):
    return None


class Monitor(CheckpointMonitor):
    def __init__(self, model_info):
        self.errors = []
        super().__init__(model_info, lambda status: self.errors.append(status.error), no_error)

    async def find_error(self):
        await self.check()
        return self.errors[-1]


async def test_unchanged_files_are_not_opened(model, monkeypatch):
    monitor = Monitor(make_model_info(model))
    os.utime(model / "config.json", (1, 1))
    assert not await monitor.find_error()
    monkeypatch.setattr(file_identity, "open", None, raising=False)
    assert not await monitor.find_error()


async def test_hub_snapshot_only_has_to_exist(model):
    monitor = Monitor(ModelInfo("m", 16, 8, directory=str(model)))
    assert not await monitor.find_error()
    shutil.rmtree(model)
    assert "No such file" in await monitor.find_error()


async def test_hung_storage_is_reported_while_it_hangs(model, monkeypatch):
    monitor, responds, listdir = Monitor(make_model_info(model)), threading.Event(), os.listdir
    monkeypatch.setattr(os, "listdir", lambda path: responds.wait(30) and listdir(path))
    task = asyncio.create_task(monitor.check(timeout_s=0))
    async with asyncio.timeout(30):
        while not monitor.errors:
            await asyncio.sleep(0.01)
    responds.set()
    await task
    assert [bool(error) for error in monitor.errors] == [True, False]


async def test_child_process_accesses_storage_before_a_thread(model, monkeypatch):
    """A thread that hangs on FUSE would keep its process from exiting."""
    monitor, accesses, listdir, call = Monitor(make_model_info(model)), [], os.listdir, subprocess.call
    monkeypatch.setattr(os, "listdir", lambda path: accesses.append("thread") or listdir(path))
    monkeypatch.setattr(
        subprocess, "call", lambda command, **kwargs: accesses.append((command[-1], call(command, **kwargs)))
    )
    assert not await monitor.find_error()
    assert accesses == [(str(model), 0), "thread"]


async def test_files_are_compared_with_their_state_at_startup(model):
    """This also holds after a supervisor failover, and on a node that learns its model later."""
    model_infos = [None, make_model_info(model)]
    (model / SHARDS[0]).unlink()
    reports = asyncio.Queue()
    watch = watch_checkpoint(lambda: model_infos.pop(0) if model_infos else None, reports.put_nowait, no_error, 0.001)
    task = asyncio.create_task(watch)
    assert SHARDS[0] in (await asyncio.wait_for(reports.get(), 30)).error
    task.cancel()
