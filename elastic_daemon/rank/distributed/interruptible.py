"""Work that can be left: it has a thread of its own, since nothing interrupts it where it waits."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

from elastic_daemon.errors import PeerLost

ABORT_POLL_INTERVAL_S = 0.05
"""How often it is looked up whether somebody still waits for the work. Work that ends is taken up at once."""

T = TypeVar("T")


def always_false() -> bool:
    return False


def run_interruptible(fn: Callable[[], T], is_aborted: Callable[[], bool], thread_name: str) -> T:
    """What `work` makes. What it makes, or raises, after it was left goes nowhere.

    `name`: of the thread. Raises what `work` raises, and PeerLost when `is_void()` says that nobody waits for it.
    """
    if is_aborted():
        raise PeerLost("void before it began")
    return wait_interruptible(run_in_thread(fn, thread_name), is_aborted)


def run_in_thread(fn: Callable[[], T], thread_name: str) -> Future[T]:
    """In a thread of this name, which the end of the process does not wait for."""

    def run(outcome: Future[T]) -> None:
        try:
            made = fn()
        except BaseException as error:
            outcome.set_exception(error.with_traceback(None))
        else:
            outcome.set_result(made)

    outcome: Future[T] = Future()
    threading.Thread(target=run, args=(outcome,), name=thread_name, daemon=True).start()
    return outcome


def wait_interruptible(future: Future[T], is_aborted: Callable[[], bool]) -> T:
    """Raises as `run_interruptible` does."""
    try:
        while True:
            try:
                return future.result(ABORT_POLL_INTERVAL_S)
            except TimeoutError:
                if is_aborted():
                    raise PeerLost("left before it was complete") from None
    finally:
        del future  # it holds the error whose traceback holds this frame: a cycle would keep sockets open
