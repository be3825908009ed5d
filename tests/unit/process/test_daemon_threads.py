"""Threads that no end waits for."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from typing import Any

import pytest

from elastic_daemon.concurrency import DAEMON_THREAD_NAME, exit_process, run_in_daemon_thread

BUSY = """
import asyncio, atexit, sys, time
from elastic_daemon.concurrency import run_in_daemon_thread, exit_process

async def main():
    asyncio.ensure_future(run_in_daemon_thread(lambda: time.sleep(60)))
    await asyncio.sleep(0.1)

atexit.register(print, "the last word")
asyncio.run(main())
exit_process(3)
"""


async def test_its_result_and_its_error_arrive() -> None:
    assert await run_in_daemon_thread(lambda: 7) == 7
    with pytest.raises(ZeroDivisionError):
        await run_in_daemon_thread(lambda: 1 // 0)


async def test_who_does_not_wait_any_more_is_left_alone() -> None:
    troubles: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, trouble: troubles.append(trouble))
    end = threading.Event()
    waiting = asyncio.create_task(run_in_daemon_thread(end.wait))
    await asyncio.sleep(0)
    (thread,) = (thread for thread in threading.enumerate() if thread.name == DAEMON_THREAD_NAME)
    waiting.cancel()
    end.set()
    await asyncio.to_thread(thread.join, 10)
    await asyncio.sleep(0)
    assert waiting.cancelled() and not troubles


def test_a_process_ends_while_one_is_busy() -> None:
    done = subprocess.run([sys.executable, "-c", BUSY], capture_output=True, text=True, timeout=30, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (3, "the last word\n", "")


def test_without_one_it_is_a_common_end() -> None:
    with pytest.raises(SystemExit) as ended:
        exit_process(4)
    assert ended.value.code == 4
