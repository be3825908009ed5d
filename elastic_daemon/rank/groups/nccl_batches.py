"""Several collectives in one kernel, which NCCL calls a group of calls.

The kernel is launched when the batch ends. torch's `_group_end` keeps the GIL for that, and ctypes does not: see
`elastic_daemon/patches/gil.py`. Besides, torch only counts open batches, for when it makes a communicator or sends to
one peer. Neither happens in these.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
from collections.abc import Iterator

from elastic_daemon.rank.groups.nccl_errors import LIBRARY
from watchdog.heartbeat.nccl import describe


class Batches:
    """Those of the calling thread, on communicators that block."""

    def __init__(self) -> None:
        """Raises RuntimeError where torch's NCCL cannot be called."""
        try:
            library = ctypes.CDLL(LIBRARY, mode=os.RTLD_NOLOAD | os.RTLD_NOW)
            self._start, self._end = library.ncclGroupStart, library.ncclGroupEnd  # ncclResult_t (void), in nccl.h
        except (OSError, AttributeError) as error:
            raise RuntimeError(f"this build of torch must be linked with NCCL as a shared library: {error}") from error

    @contextlib.contextmanager
    def batch(self) -> Iterator[None]:
        """Collectives that are started meanwhile are launched in the end. Raises RuntimeError, as torch does."""
        _check("ncclGroupStart", self._start())
        try:
            yield
        finally:
            code = self._end()
        _check("ncclGroupEnd", code)

    def leave(self) -> None:
        """An all-to-all, or a collective of uneven parts, is a batch that torch leaves open when a call in it fails.

        NCCL's depth of batches is one for all communicators of a thread: until it is 0 again, it takes all collectives
        of later epochs without starting any. In no batch this is an error of NCCL's, and nothing else.
        """
        self._end()


def _check(name: str, code: int) -> None:
    if code != 0:
        raise RuntimeError(f"{name}: {describe(code)}")
