"""Helpers for background tasks, and for threads that must not delay process exit."""

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any

import structlog

from watchdog.system.exit import DAEMON_THREAD_NAME

log = structlog.get_logger(__name__)

CoroutineFactory = Callable[[], Coroutine[Any, Any, None]]

THREAD_RETRY_INTERVAL_S = 0.2


async def run_with_restart(
    name: str, work: CoroutineFactory, initial_backoff_s: float = 0.1, max_backoff_s: float = 60.0
) -> None:
    """Run `work`, and restart it if it raises. Use this for tasks whose failure should not exit the process.

    The backoff doubles with each failure, and resets after a run that lasted longer than `max_backoff_s`.
    """
    backoff_s = initial_backoff_s
    while True:
        started_at = time.monotonic()
        try:
            return await work()
        except Exception as error:
            if time.monotonic() - started_at > max_backoff_s:
                backoff_s = initial_backoff_s
            log.error("chore_failed", chore=name, again_in_s=backoff_s, exc_info=error)
        await asyncio.sleep(backoff_s)
        backoff_s = min(2 * backoff_s, max_backoff_s)


class BackgroundTasks:
    """Keeps references to unawaited tasks, and calls `on_error("ErrorType: message")` when one fails."""

    def __init__(self, on_error: Callable[[str], None]) -> None:
        self._on_error = on_error
        self._running: set[asyncio.Task[None]] = set()

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(coroutine)
        self._running.add(task)
        task.add_done_callback(self._on_task_done)

    async def drain(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for all tasks, then cancel the rest."""
        if self._running:
            _, unfinished = await asyncio.wait(self._running, timeout=timeout_s)
            for task in unfinished:
                task.cancel()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            message = f"{type(error).__name__}: {error}"
            log.error("task_failed", error=message)
            self._on_error(message)


async def run_in_daemon_thread[T](fn: Callable[[], T]) -> T:
    """Run `fn` like `asyncio.to_thread`, in a thread that `exit_process` abandons.

    If no thread can be started, retry until one can.
    """
    loop = asyncio.get_running_loop()
    result: asyncio.Future[T] = loop.create_future()

    def deliver(setter: Callable[[Any], None], value: Any) -> None:
        if not result.done():
            setter(value)

    def run() -> None:
        try:
            outcome = result.set_result, fn()
        except BaseException as error:
            outcome = result.set_exception, error  # type: ignore[assignment]
        with contextlib.suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(deliver, *outcome)

    while True:
        try:
            threading.Thread(target=run, name=DAEMON_THREAD_NAME, daemon=True).start()
        except RuntimeError:
            await asyncio.sleep(THREAD_RETRY_INTERVAL_S)
        else:
            return await result
