"""Threads that process exit does not wait for."""

import asyncio
import subprocess
import sys
import threading
from typing import Any

import pytest

from elastic_daemon.concurrency import run_in_daemon_thread
from watchdog.system.exit import DAEMON_THREAD_NAME, exit_process

BUSY = """
import asyncio, atexit, sys, time
from elastic_daemon.concurrency import run_in_daemon_thread
from watchdog.system.exit import exit_process

async def main():
    asyncio.ensure_future(run_in_daemon_thread(lambda: time.sleep(60)))
    await asyncio.sleep(0.1)

atexit.register(print, "atexit ran")
asyncio.run(main())
exit_process(3)
"""


async def test_result_and_error_are_delivered() -> None:
    assert await run_in_daemon_thread(lambda: 7) == 7
    with pytest.raises(ZeroDivisionError):
        await run_in_daemon_thread(lambda: 1 // 0)


async def test_cancelled_waiter_causes_no_error() -> None:
    errors: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    release = threading.Event()
    waiting = asyncio.create_task(run_in_daemon_thread(release.wait))
    await asyncio.sleep(0)
    (thread,) = (thread for thread in threading.enumerate() if thread.name == DAEMON_THREAD_NAME)
    waiting.cancel()
    release.set()
    await asyncio.to_thread(thread.join, 10)
    await asyncio.sleep(0)
    assert waiting.cancelled() and not errors


def test_process_exits_while_thread_is_busy() -> None:
    result = subprocess.run([sys.executable, "-c", BUSY], capture_output=True, text=True, timeout=30, check=False)
    assert (result.returncode, result.stdout, result.stderr) == (3, "atexit ran\n", "")


def test_normal_exit_without_daemon_threads() -> None:
    with pytest.raises(SystemExit) as exit_info:
        exit_process(4)
    assert exit_info.value.code == 4
