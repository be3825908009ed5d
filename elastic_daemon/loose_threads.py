"""Threads that the end of a process does not wait for."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
import sys
import threading
from collections.abc import Callable
from typing import Any, NoReturn, TypeVar

T = TypeVar("T")
ABANDONED = "may be abandoned"
"""Name of threads for which the end of the process does not wait."""
AGAIN_S = 0.2


async def in_loose_thread(work: Callable[[], T]) -> T:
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
            found = result.set_result, work()
        except BaseException as error:
            found = result.set_exception, error  # type: ignore[assignment]
        with contextlib.suppress(RuntimeError):  # the loop has ended
            loop.call_soon_threadsafe(deliver, *found)

    while True:
        try:
            threading.Thread(target=run, name=ABANDONED, daemon=True).start()
        except RuntimeError:
            await asyncio.sleep(AGAIN_S)
        else:
            return await result


def leave(code: int) -> NoReturn:
    """End the process. The interpreter's own end could crash a loose thread that is importing a library."""
    if any(thread.name == ABANDONED for thread in threading.enumerate()):
        atexit._run_exitfuncs()
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(OSError, ValueError):
                stream.flush()
        os._exit(code)
    sys.exit(code)
