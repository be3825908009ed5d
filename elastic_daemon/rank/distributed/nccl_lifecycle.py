"""How the members of a group meet over NCCL, and how one leaves that waits for a member that is gone.

The calls that make a communicator wait for all members: at the store, while they connect, and on the device for the
first collectives. There is no way to interrupt them before there is a communicator. So they have a thread of their own,
and a rank that is fenced meanwhile leaves it behind; the communicator is aborted, now or as soon as there is one.

The end of a communicator, in a thread of its own.

NCCL ends the kernels of an aborted communicator within milliseconds, and then spends half a second to give back its
memory and to close its connections, before the call returns. What a recovery waits for are the kernels. So it goes on
meanwhile: the next communicator is made beside the one that is being taken down.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from typing import ClassVar, Generic, Protocol, TypeVar

import structlog

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.distributed.interruptible import run_interruptible

log = structlog.get_logger(__name__)

IN_USE_WAIT_S = 0.02
"""How long an abort waits for a thread that is calling NCCL, mostly for microseconds. One that connects waits for peers
there, and needs the abort."""


class NcclAbort:
    """Aborts one communicator, once, in the background. All methods are for any thread."""

    _in_progress: ClassVar[set[NcclAbort]] = set()

    def __init__(self, abort: Callable[[], None]) -> None:
        """`abort`: the call that ends it. It, and with it the communicator, is let go of when it has returned."""
        self._abort: Callable[[], None] | None = abort
        self._use_lock, self._query_lock = threading.Lock(), threading.Lock()
        self._start_lock = threading.Lock()
        self._aborted = False
        self._thread: threading.Thread | None = None

    @staticmethod
    def in_progress() -> tuple[NcclAbort, ...]:
        """Those of this process whose communicators may still hold memory."""
        return tuple(NcclAbort._in_progress)

    @property
    def is_aborted(self) -> bool:
        return self._aborted

    def mark_aborted(self) -> None:
        """From here on nothing that the communicator does counts; `begin` ends it."""
        self._aborted = True

    def start(self) -> bool:
        """Have it aborted, without waiting for that. Returns whether this call was the first."""
        self.mark_aborted()
        with self._start_lock:
            if self._thread is not None:
                return False
            NcclAbort._in_progress.add(self)
            thread = threading.Thread(target=self._run, name="nccl-abort", daemon=True)
            thread.start()
            self._thread = thread  # only now: who waits for it joins it
        return True

    def wait(self, timeout_s: float) -> bool:
        """Whether an abort that was begun is over within that time."""
        if self._thread is not None:
            self._thread.join(timeout_s)
        return self._thread is not None and not self._thread.is_alive()

    @contextlib.contextmanager
    def in_use(self) -> Iterator[None]:
        """While a collective is started: the communicator is not freed meanwhile. Raises PeerLost once it is void."""
        with self._use_lock:
            if self._aborted:
                raise PeerLost("the group was aborted")
            yield

    def query_unless_aborted(self, query: Callable[[], int]) -> int | None:
        """What `ask` says about the communicator, None once it is void. Whoever starts a collective is not waited for:
        he may be stuck there, and NCCL knows why."""
        with self._query_lock:
            return None if self._aborted else query()

    def _run(self) -> None:
        started = time.monotonic()
        abort, self._abort = self._abort, None
        assert abort is not None, "the only thread of this abort"
        for lock in (self._use_lock, self._query_lock):
            if lock.acquire(timeout=IN_USE_WAIT_S):  # from here on nobody begins to use it: it is void
                lock.release()
        try:
            abort()
        except RuntimeError as error:
            log.error("nccl_abort_failed", error=str(error))  # if its kernels run on, this rank misses the fence
        else:
            log.info("nccl_aborted", seconds=round(time.monotonic() - started, 3))
        finally:
            del abort
            NcclAbort._in_progress.discard(self)


class Abortable(Protocol):
    """torch's ProcessGroupNCCL."""

    def abort(self) -> None: ...


GroupT = TypeVar("GroupT", bound=Abortable)


class PendingCommunicator(Generic[GroupT]):
    """What one thread makes and another may leave at any time. Then it is aborted once, whoever comes first."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._cancelled = False
        self._abort: NcclAbort | None = None

    def on_created(self, group: GroupT) -> None:
        """There is a communicator now. Called by who connects."""
        with self._lock:
            self._abort = NcclAbort(group.abort)
            if self._cancelled:
                self._abort.start()

    def cancel(self) -> None:
        with self._lock:
            self._cancelled = True
            if self._abort is not None:
                self._abort.start()
            else:
                log.warning("nccl_connecting_left")  # its thread goes on until NCCL gives up there

    @property
    def abort_handle(self) -> NcclAbort:
        """Of the group that was made."""
        assert self._abort is not None
        return self._abort


def connect_interruptible(
    connect: Callable[[PendingCommunicator[GroupT]], GroupT], is_aborted: Callable[[], bool]
) -> tuple[GroupT, NcclAbort]:
    """A group whose members have all taken part in its first collectives, and the means to end it.

    `connect`: makes the group, says so to the meeting as soon as there is a communicator, and waits for its first
    collectives; called in another thread.

    Raises RuntimeError when NCCL does, and PeerLost when `is_void()` says that nobody waits for this group any more.
    """
    meeting: PendingCommunicator[GroupT] = PendingCommunicator()
    try:
        group = run_interruptible(lambda: connect(meeting), is_aborted, "nccl-connect")
    except (RuntimeError, PeerLost):
        meeting.cancel()
        raise
    return group, meeting.abort_handle
