"""Several collectives in one kernel, which NCCL calls a group of calls.

The kernel is launched when the batch ends. torch's `_group_end` keeps the GIL for that, and ctypes does not: see
`elastic_daemon/patches/gil.py`. Besides, torch only counts open batches, for when it makes a communicator or sends to
one peer. Neither happens in these.

NCCL's asynchronous error, onto the rank's heartbeat page.

NCCL notices in threads of its own when a peer is gone or a link fails; nobody hears of it who does not ask. The main
thread cannot ask: it may wait for a kernel that will never end. So a thread does, and the watchdog has a second witness
when ranks stand still. vLLM's binding lacks the function, and torch's is for its own watchdog, which is off.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import threading
from collections.abc import Callable, Iterator
from typing import Protocol

import structlog

from watchdog.nccl import NCCL_IN_PROGRESS, describe_nccl_error

log = structlog.get_logger(__name__)

TORCH_CUDA_LIBRARY = "libtorch_cuda.so"
"""A name is looked up in it and what it was linked with. So this finds the NCCL that torch made the communicator with,
also where vLLM has loaded another one (`VLLM_NCCL_SO_PATH`)."""
ERROR_POLL_INTERVAL_S = 0.1


class ErrorPage(Protocol):
    """Where it is written: `watchdog.heartbeat.writer.HeartbeatWriter`."""

    def report_async_error(self, code: int) -> None: ...


class HasNcclComm(Protocol):
    """torch's ProcessGroupNCCL. vLLM asks it for its communicator the same way."""

    def _comm_ptr(self) -> int: ...


class AsyncErrorReader:
    """The asynchronous error of one group's communicator, by `ncclCommGetAsyncError`."""

    def __init__(self, group: HasNcclComm) -> None:
        """To be called where the group's device is the current one: torch looks for the communicator there.

        Raises OSError where torch has not loaded its library for GPUs, AttributeError where a function is missing.
        """
        library = ctypes.CDLL(TORCH_CUDA_LIBRARY, mode=os.RTLD_NOLOAD | os.RTLD_NOW)
        self._get_async_error = library.ncclCommGetAsyncError
        self._get_async_error.argtypes = [
            ctypes.c_void_p,
            ctypes.POINTER(ctypes.c_int),
        ]  # ncclComm_t, ncclResult_t * (nccl.h)
        self._get_async_error.restype = ctypes.c_int
        self._communicator = group._comm_ptr()

    def read(self) -> int:
        """A `ncclResult_t`: 0 for none, also while an operation is under way. That of the call itself if it fails.

        The communicator must not be destroyed or aborted before this returns.
        """
        found = ctypes.c_int()
        code = self._get_async_error(self._communicator, ctypes.byref(found)) or found.value
        return 0 if code == NCCL_IN_PROGRESS else int(code)


def make_async_error_reader(group: HasNcclComm) -> AsyncErrorReader | None:
    """None, and a line in the log, where it cannot be had: a rank serves without."""
    try:
        return AsyncErrorReader(group)
    except (OSError, AttributeError) as error:
        log.warning("nccl_errors_unknown", error=str(error))
        return None


class AsyncErrorPoller:
    """A thread that asks `error` and writes what it says to `page`, until it says None or `close` is called."""

    def __init__(
        self, read_error: Callable[[], int | None], page: ErrorPage, poll_s: float = ERROR_POLL_INTERVAL_S
    ) -> None:
        """Begins with 0 on the page: what is there is of the communicator before."""
        self._read_error, self._page, self._poll_s = read_error, page, poll_s
        self._stopped = threading.Event()
        self._page.report_async_error(0)
        self._thread = threading.Thread(target=self._run, name="nccl-errors", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Nothing is written once this has returned."""
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        said = 0
        while not self._stopped.wait(self._poll_s) and (code := self._read_error()) is not None:
            if code != said:
                said = code
                with contextlib.suppress(ValueError):  # the page is closed: this process ends
                    self._page.report_async_error(code)
                log.warning("nccl_async_error", code=code, error=describe_nccl_error(code))


class NcclGroupCalls:
    """Those of the calling thread, on communicators that block."""

    def __init__(self) -> None:
        """Raises RuntimeError where torch's NCCL cannot be called."""
        try:
            library = ctypes.CDLL(TORCH_CUDA_LIBRARY, mode=os.RTLD_NOLOAD | os.RTLD_NOW)
            self._group_start, self._group_end = (
                library.ncclGroupStart,
                library.ncclGroupEnd,
            )  # ncclResult_t (void), in nccl.h
        except (OSError, AttributeError) as error:
            raise RuntimeError(f"this build of torch must be linked with NCCL as a shared library: {error}") from error

    @contextlib.contextmanager
    def batch(self) -> Iterator[None]:
        """Collectives that are started meanwhile are launched in the end. Raises RuntimeError, as torch does."""
        _check_nccl("ncclGroupStart", self._group_start())
        try:
            yield
        finally:
            code = self._group_end()
        _check_nccl("ncclGroupEnd", code)

    def end_open_batch(self) -> None:
        """An all-to-all, or a collective of uneven parts, is a batch that torch leaves open when a call in it fails.

        NCCL's depth of batches is one for all communicators of a thread: until it is 0 again, it takes all collectives
        of later epochs without starting any. In no batch this is an error of NCCL's, and nothing else.
        """
        self._group_end()


def _check_nccl(name: str, code: int) -> None:
    if code != 0:
        raise RuntimeError(f"{name}: {describe_nccl_error(code)}")
