"""ctypes bindings for NCCL's asynchronous error and group calls, which torch and vLLM lack in a usable form."""

from __future__ import annotations

import contextlib
import ctypes
import threading
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import structlog

from elastic_daemon.vllm_compat.nccl_library import get_nccl_function
from watchdog.nccl import NCCL_IN_PROGRESS, describe_nccl_error

if TYPE_CHECKING:
    from elastic_daemon.rank.heartbeat.reporter import HeartbeatPage

log = structlog.get_logger(__name__)

ERROR_POLL_INTERVAL_S = 0.1


def make_async_error_reader(group: Any) -> Callable[[], int] | None:
    """Return a function that reads a ProcessGroupNCCL's asynchronous error, or log a warning and return None.

    The group's device must be current, because torch looks up the communicator by it. The function returns an
    `ncclResult_t`, and must not run during or after an abort.
    """
    try:
        get_async_error, communicator = get_nccl_function("ncclCommGetAsyncError"), group._comm_ptr()
    except (OSError, AttributeError) as error:
        log.warning("nccl_errors_unknown", error=str(error))
        return None

    def read() -> int:
        result = ctypes.c_int()
        code = get_async_error(ctypes.c_void_p(communicator), ctypes.byref(result)) or result.value
        return 0 if code == NCCL_IN_PROGRESS else int(code)

    return read


class AsyncErrorPoller:
    """A thread that copies NCCL's asynchronous error to the heartbeat page until `read_error` returns None.

    NCCL's threads detect lost peers and failed links, but report them only when polled. The main thread cannot poll,
    since it may be waiting for a stuck kernel. The watchdog uses the error as further evidence in a standstill.
    """

    def __init__(
        self, read_error: Callable[[], int | None], page: HeartbeatPage, poll_s: float = ERROR_POLL_INTERVAL_S
    ) -> None:
        self._read_error, self._page, self._poll_s = read_error, page, poll_s
        self._stopped = threading.Event()
        self._page.report_async_error(0)  # clear the previous communicator's error
        self._thread = threading.Thread(target=self._run, name="nccl-errors", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop the thread. Nothing is written to the page after this returns."""
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        last_code = 0
        while not self._stopped.wait(self._poll_s) and (code := self._read_error()) is not None:
            if code != last_code:
                last_code = code
                with contextlib.suppress(ValueError):  # the page is closed because the process is exiting
                    self._page.report_async_error(code)
                log.warning("nccl_async_error", code=code, error=describe_nccl_error(code))


class NcclGroupCalls:
    """Batches the calling thread's collectives into one kernel, with ncclGroupStart and ncclGroupEnd.

    torch's `_group_end` holds the GIL during the launch, and ctypes does not (see `elastic_daemon/patches/gil.py`).
    Bypassing torch is safe: it tracks open batches only for creating communicators and for point-to-point sends, and
    neither happens in these batches. Communicators must be blocking.
    """

    def __init__(self) -> None:
        try:
            self._group_start, self._group_end = map(get_nccl_function, ("ncclGroupStart", "ncclGroupEnd"))
        except (OSError, AttributeError) as error:
            raise RuntimeError(f"this build of torch must be linked with NCCL as a shared library: {error}") from error

    @contextlib.contextmanager
    def batch(self) -> Iterator[None]:
        """Launch the collectives of this block together on exit. Raises RuntimeError, as torch does."""
        _check_nccl("ncclGroupStart", self._group_start())
        try:
            yield
        finally:
            code = self._group_end()
        _check_nccl("ncclGroupEnd", code)

    def end_open_batch(self) -> None:
        """End the batch that torch leaves open when an all-to-all or an uneven collective fails.

        NCCL's nesting depth is per thread, so until it is 0 again, NCCL would queue the collectives of later epochs
        without launching them. If no batch is open, NCCL only returns an error.
        """
        self._group_end()


def _check_nccl(name: str, code: int) -> None:
    if code != 0:
        raise RuntimeError(f"{name}: {describe_nccl_error(code)}")
