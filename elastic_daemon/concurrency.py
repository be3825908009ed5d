"""Threads that the end of a process does not wait for.

Tasks that nobody awaits: none is lost, and none fails unheard.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any, NoReturn, TypeVar

import structlog

log = structlog.get_logger(__name__)

CoroutineFactory = Callable[[], Coroutine[Any, Any, None]]


async def run_with_restart(
    name: str, work: CoroutineFactory, initial_backoff_s: float = 0.1, max_backoff_s: float = 60.0
) -> None:
    """Do `work` until it is cancelled, and begin it again if it fails. For what is not worth the end of its process.

    The pause doubles with each failure, unless the work has lasted longer than the longest pause.
    """
    pause_s = initial_backoff_s
    while True:
        began = time.monotonic()
        try:
            return await work()
        except Exception as error:
            if time.monotonic() - began > max_backoff_s:
                pause_s = initial_backoff_s
            log.error("chore_failed", chore=name, again_in_s=pause_s, exc_info=error)
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, max_backoff_s)


class BackgroundTasks:
    """`on_error` is called with "ErrorType: message" when a task fails."""

    def __init__(self, on_error: Callable[[str], None]) -> None:
        self._on_error = on_error
        self._running: set[asyncio.Task[None]] = set()

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(coroutine)
        self._running.add(task)
        task.add_done_callback(self._on_task_done)

    async def drain(self, timeout_s: float) -> None:
        """Let all finish within `timeout_s`; what is left then is cancelled."""
        if self._running:
            _, unfinished = await asyncio.wait(self._running, timeout=timeout_s)
            for task in unfinished:
                task.cancel()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            described = f"{type(error).__name__}: {error}"
            log.error("task_failed", error=described)
            self._on_error(described)


T = TypeVar("T")
DAEMON_THREAD_NAME = "may be abandoned"
"""Name of threads for which the end of the process does not wait."""
THREAD_RETRY_INTERVAL_S = 0.2


async def run_in_daemon_thread(fn: Callable[[], T]) -> T:
    """As `asyncio.to_thread`, but for what may take long and is of no use once the daemon stops. Needs `leave`.

    Waits for as long as the host has no room for a thread.
    """
    loop = asyncio.get_running_loop()
    result: asyncio.Future[T] = loop.create_future()

    def deliver(set_it: Callable[[Any], None], value: Any) -> None:
        if not result.done():
            set_it(value)

    def run() -> None:
        try:
            found = result.set_result, fn()
        except BaseException as error:
            found = result.set_exception, error  # type: ignore[assignment]
        with contextlib.suppress(RuntimeError):  # the loop has ended
            loop.call_soon_threadsafe(deliver, *found)

    while True:
        try:
            threading.Thread(target=run, name=DAEMON_THREAD_NAME, daemon=True).start()
        except RuntimeError:
            await asyncio.sleep(THREAD_RETRY_INTERVAL_S)
        else:
            return await result


def exit_process(code: int) -> NoReturn:
    """End the process. The interpreter's own end could crash a loose thread that is importing a library."""
    if any(thread.name == DAEMON_THREAD_NAME for thread in threading.enumerate()):
        atexit._run_exitfuncs()
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(OSError, ValueError):
                stream.flush()
        os._exit(code)
    sys.exit(code)
