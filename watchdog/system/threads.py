"""Threads on a host that may have no room for another one: a limit of tasks is reached, or memory is short."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeVar

T = TypeVar("T")


def is_thread_start_error(error: RuntimeError) -> bool:
    """Python has no class for this error."""
    return "can't start new thread" in str(error)


def disable_blocking_vfork() -> None:
    """Let other threads run while one starts a program. Python before 3.11.5, as in Debian 12, has all of them wait
    for the exec after a vfork, and so for the storage that the program is on."""
    if sys.version_info < (3, 11, 5):
        subprocess._USE_VFORK = False  # type: ignore[misc]


class CallerRunsExecutor(ThreadPoolExecutor):
    """Where it would need another thread and gets none, whoever submits the work does it: that is only slower."""

    def submit(self, fn: Callable[..., T], /, *arguments: Any, **options: Any) -> Future[T]:
        outcome: Future[T] = Future()
        taken = threading.Lock()  # work for which no thread was started stays in the queue, and others find it there

        def run() -> None:
            if taken.acquire(blocking=False) and outcome.set_running_or_notify_cancel():
                try:
                    outcome.set_result(fn(*arguments, **options))
                except BaseException as error:
                    outcome.set_exception(error)

        try:
            super().submit(run)
        except RuntimeError as error:
            if not is_thread_start_error(error):
                raise
            run()
        return outcome


def install_caller_runs_executor() -> None:
    """Have `asyncio.to_thread` of the running loop do its work in the loop if there is no thread for it."""
    asyncio.get_running_loop().set_default_executor(CallerRunsExecutor(thread_name_prefix="asyncio"))
