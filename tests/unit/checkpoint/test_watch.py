"""A checkpoint that would fail the next recovery is in the log before that."""

import asyncio
import os
import shutil
import subprocess
import threading

import pytest
from structlog.testing import capture_logs

from elastic_daemon.checkpoint.watch import CheckpointMonitor, watch_checkpoint
from elastic_daemon.model_size import file_identity
from elastic_daemon.model_size.file_identity import identify_files
from elastic_daemon.wire.zygote_messages import ModelInfo

SHARDS = [f"model-{number}.safetensors" for number in range(5)]


@pytest.fixture
def model(tmp_path):
    (directory := tmp_path / "model").mkdir()
    for name in ("config.json", *SHARDS):
        (directory / name).write_bytes(bytes(16))
    return directory


def judged(model):
    return ModelInfo("m", 16, 8, directory=str(model), files=identify_files(str(model)))


async def said(watch):
    with capture_logs() as logs:
        await watch.check()
    return logs


async def test_what_has_not_changed_is_not_opened(model, monkeypatch):
    watch = CheckpointMonitor(judged(model))
    os.utime(model / "config.json", (1, 1))
    assert not await said(watch)
    monkeypatch.setattr(file_identity, "open", None, raising=False)
    assert not await said(watch)


async def test_each_new_date_is_said_once_with_its_repair(model):
    watch = CheckpointMonitor(judged(model))
    for name in SHARDS:
        os.utime(model / name, (1, 1))
    first, *dates = await said(watch)
    assert first["event"] == "checkpoint_unusable" and "4 more files" in first["reason"]
    assert [line["file"] for line in dates] == SHARDS
    assert not await said(watch)
    await asyncio.to_thread(subprocess.check_call, ["sh", "-ec", "\n".join(line["if_same_bytes"] for line in dates)])
    assert [line["event"] for line in await said(watch)] == ["checkpoint_usable"]


async def test_a_model_of_the_hub_only_has_to_be_there(model):
    watch = CheckpointMonitor(ModelInfo("m", 16, 8, directory=str(model)))
    assert not await said(watch)
    shutil.rmtree(model)
    assert "No such file" in (await said(watch))[0]["reason"]


async def test_a_storage_that_hangs_is_said_while_it_does(model, monkeypatch):
    watch, answers, listdir = CheckpointMonitor(judged(model)), threading.Event(), os.listdir
    monkeypatch.setattr(os, "listdir", lambda path: answers.wait(30) and listdir(path))
    with capture_logs() as logs:
        looking = asyncio.create_task(watch.check(timeout_s=0))
        async with asyncio.timeout(30):
            while not logs:
                await asyncio.sleep(0.01)
        answers.set()
        await looking
    assert [line["event"] for line in logs] == ["checkpoint_unusable", "checkpoint_usable"]


async def test_a_child_goes_to_the_storage_before_a_thread_does(model, monkeypatch):
    """If that hangs on FUSE, the thread would keep its process from ending."""
    watch, asked, listdir, call = CheckpointMonitor(judged(model)), [], os.listdir, subprocess.call
    monkeypatch.setattr(os, "listdir", lambda path: asked.append("thread") or listdir(path))
    monkeypatch.setattr(subprocess, "call", lambda command, **more: asked.append((command[-1], call(command, **more))))
    assert not await said(watch)
    assert asked == [(str(model), 0), "thread"]


async def test_it_is_compared_with_what_the_start_has_found(model):
    """Also by a supervisor that takes over, and by a host that learns of its model later."""
    served = [None, judged(model)]
    (model / SHARDS[0]).unlink()
    with capture_logs() as logs:
        watching = asyncio.create_task(watch_checkpoint(lambda: served.pop(0) if served else None, 0.001))
        async with asyncio.timeout(30):
            while not logs:
                await asyncio.sleep(0.01)
        watching.cancel()
    assert f"{SHARDS[0]} is gone" in logs[0]["reason"]
