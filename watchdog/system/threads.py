"""Threading helpers for nodes where a task limit or low memory can prevent new threads."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any


def is_thread_start_error(error: RuntimeError) -> bool:
    """Return whether a thread could not be started. Python has no exception class for this."""
    return "can't start new thread" in str(error)


class CallerRunsExecutor(ThreadPoolExecutor):
    """A thread pool that runs the work in the submitting thread if it cannot start a worker thread."""

    def submit[T](self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        future: Future[T] = Future()
        claimed = threading.Lock()  # the work stays queued after a failed thread start, and must not run twice

        def run() -> None:
            if claimed.acquire(blocking=False) and future.set_running_or_notify_cancel():
                try:
                    future.set_result(fn(*args, **kwargs))
                except BaseException as error:
                    future.set_exception(error)

        try:
            super().submit(run)
        except RuntimeError as error:
            if not is_thread_start_error(error):
                raise
            run()
        return future


def install_caller_runs_executor() -> None:
    """Make `asyncio.to_thread` run its work in the event loop if no thread can be started."""
    asyncio.get_running_loop().set_default_executor(CallerRunsExecutor(thread_name_prefix="asyncio"))
