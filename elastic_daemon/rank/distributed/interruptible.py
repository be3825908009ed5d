"""Runs blocking calls that cannot be cancelled in a thread, so that a fence can abandon them."""

import threading
from collections.abc import Callable
from concurrent.futures import Future

from elastic_daemon.errors import PeerLost

ABORT_POLL_INTERVAL_S = 0.05  # delays only an abort; a result wakes the caller immediately


def always_false() -> bool:
    return False


def run_interruptible[T](fn: Callable[[], T], is_aborted: Callable[[], bool], thread_name: str) -> T:
    """Run `fn` in a thread and return its result, or raise its exception.

    Raise PeerLost once `is_aborted()` is true. A late result or exception is discarded.
    """
    if is_aborted():
        raise PeerLost("aborted before it started")
    return wait_interruptible(run_in_thread(fn, thread_name), is_aborted)


def run_in_thread[T](fn: Callable[[], T], thread_name: str) -> Future[T]:
    """Run `fn` in a daemon thread, which does not delay process exit."""

    def run(future: Future[T]) -> None:
        try:
            result = fn()
        except BaseException as error:
            future.set_exception(error.with_traceback(None))
        else:
            future.set_result(result)

    future: Future[T] = Future()
    threading.Thread(target=run, args=(future,), name=thread_name, daemon=True).start()
    return future


def wait_interruptible[T](future: Future[T], is_aborted: Callable[[], bool]) -> T:
    """Return the future's result, or raise PeerLost once `is_aborted()` is true."""
    try:
        while True:
            try:
                return future.result(ABORT_POLL_INTERVAL_S)
            except TimeoutError:
                if is_aborted():
                    raise PeerLost("aborted while waiting") from None
    finally:
        del future  # break the cycle future -> exception -> traceback -> this frame, which would keep sockets open
