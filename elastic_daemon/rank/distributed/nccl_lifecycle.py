"""Creates and aborts NCCL communicators in background threads, so that a recovery never blocks on either.

Creating a communicator waits for all members, and cannot be interrupted until the communicator exists. A rank that is
fenced meanwhile abandons the thread, and the communicator is aborted as soon as there is one.

An abort stops the kernels within milliseconds, then takes half a second to free memory and close connections. A
recovery needs only the first part, so the next communicator is created while the previous one is torn down.

Stopping an abandoned thread would need non-blocking communicators, and torch's support for them is untested.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, ClassVar

import structlog

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.distributed.interruptible import run_interruptible

log = structlog.get_logger(__name__)

IN_USE_WAIT_S = 0.02  # NCCL calls take microseconds, unless they wait for a peer and need the abort to return


class NcclAbort:
    """Aborts one communicator, at most once, in the background. Thread-safe."""

    _in_progress: ClassVar[set[NcclAbort]] = set()

    def __init__(self, abort: Callable[[], None]) -> None:
        self._abort: Callable[[], None] | None = abort  # dropped after the call, which releases the communicator
        self._use_lock, self._query_lock, self._start_lock = threading.Lock(), threading.Lock(), threading.Lock()
        self._thread: threading.Thread | None = None
        self.is_aborted = False

    @staticmethod
    def in_progress() -> tuple[NcclAbort, ...]:
        """Return the aborts in this process whose communicators may still hold memory."""
        return tuple(NcclAbort._in_progress)

    def mark_aborted(self) -> None:
        """Refuse new collectives and invalidate the results of running ones, without stopping their kernels yet."""
        self.is_aborted = True

    def start(self) -> bool:
        """Start the abort without waiting for it. Return False if it was already started."""
        self.mark_aborted()
        with self._start_lock:
            if self._thread is not None:
                return False
            NcclAbort._in_progress.add(self)
            thread = threading.Thread(target=self._run, name="nccl-abort", daemon=True)
            thread.start()
            self._thread = thread  # only after start(), because wait() joins it
        return True

    def wait(self, timeout_s: float) -> bool:
        """Return True if the abort was started and finishes within `timeout_s`."""
        if self._thread is not None:
            self._thread.join(timeout_s)
        return self._thread is not None and not self._thread.is_alive()

    @contextlib.contextmanager
    def in_use(self) -> Iterator[None]:
        """Keep the communicator alive while a collective is launched. Raises PeerLost if it is aborted."""
        with self._use_lock:
            if self.is_aborted:
                raise PeerLost("the group was aborted")
            yield

    def query_unless_aborted(self, query: Callable[[], int]) -> int | None:
        """Return `query()`, or None if aborted. Does not wait for `in_use`, whose holder may be stuck in NCCL."""
        with self._query_lock:
            return None if self.is_aborted else query()

    def _run(self) -> None:
        started = time.monotonic()
        abort, self._abort = self._abort, None
        assert abort is not None
        for lock in (self._use_lock, self._query_lock):
            if lock.acquire(timeout=IN_USE_WAIT_S):  # wait for the current user; `is_aborted` keeps new ones out
                lock.release()
        try:
            abort()
        except RuntimeError as error:
            log.error("nccl_abort_failed", error=str(error))  # if its kernels keep running, this rank misses the fence
        else:
            log.info("nccl_aborted", seconds=round(time.monotonic() - started, 3))
        finally:
            del abort
            NcclAbort._in_progress.discard(self)


class PendingCommunicator:
    """A communicator that one thread creates and another may cancel. It is aborted once both have happened."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._cancelled = False
        self.abort_handle: NcclAbort | None = None

    def on_created(self, group: Any) -> None:
        with self._lock:
            self.abort_handle = NcclAbort(group.abort)
            if self._cancelled:
                self.abort_handle.start()

    def cancel(self) -> None:
        with self._lock:
            self._cancelled = True
            if self.abort_handle is not None:
                self.abort_handle.start()
            else:
                log.warning("nccl_connecting_left")  # the thread runs until NCCL times out


def connect_interruptible(
    connect: Callable[[PendingCommunicator], Any], is_aborted: Callable[[], bool]
) -> tuple[Any, NcclAbort]:
    """Run `connect` in a thread, and return the ProcessGroupNCCL that it creates with its abort handle.

    `connect` must call `on_created` as soon as the communicator exists. Raises RuntimeError if NCCL fails, and PeerLost
    once `is_aborted()` is true.
    """
    pending = PendingCommunicator()
    try:
        group = run_interruptible(lambda: connect(pending), is_aborted, "nccl-connect")
    except (RuntimeError, PeerLost):
        pending.cancel()
        raise
    assert pending.abort_handle is not None
    return group, pending.abort_handle
