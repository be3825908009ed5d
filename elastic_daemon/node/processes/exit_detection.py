"""Lifelines: robust mutexes in shared memory that reveal a process exit before the kernel has torn the process down.

A pidfd fires only after teardown, which takes tens of milliseconds for hundreds of megabytes, and 170 ms with a CUDA
context. Linux releases a thread's robust mutexes before that (`mm_release`). So a rank's main thread holds one for
life, and a watcher thread blocks on it. The constants below are those of glibc and musl.
"""

import ctypes
import errno
import mmap
import os
import threading
from collections.abc import Callable
from pathlib import Path

import structlog

from elastic_daemon.node.runtime.rank_files import try_unlink

log = structlog.get_logger(__name__)

_PROCESS_SHARED = 1
_ROBUST = 1
_MUTEX_BYTES = 64
"""Enough for a mutex or its attributes, which take 40 and 4 bytes on x86-64, and 48 and 8 on arm64."""

_libc = ctypes.CDLL(None)


def acquire_lifeline(path: Path) -> None:
    """Create the lifeline at `path` and hold it until exit. Call this from the main thread. Raise OSError."""
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        os.posix_fallocate(fd, 0, mmap.PAGESIZE)
        mutex = _map_mutex(fd)
    finally:
        os.close(fd)
    attributes = ctypes.create_string_buffer(_MUTEX_BYTES)
    _check("pthread_mutexattr_init", _libc.pthread_mutexattr_init(attributes))
    _check("pthread_mutexattr_setpshared", _libc.pthread_mutexattr_setpshared(attributes, _PROCESS_SHARED))
    _check("pthread_mutexattr_setrobust", _libc.pthread_mutexattr_setrobust(attributes, _ROBUST))
    _check("pthread_mutex_init", _libc.pthread_mutex_init(mutex, attributes))
    _check("pthread_mutex_lock", _libc.pthread_mutex_lock(mutex))
    # Leak the mapping: the interpreter would unmap it at exit, and the kernel cannot release an unmapped mutex.
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(mutex))


def watch_lifeline(path: Path, on_death: Callable[[], None]) -> None:
    """When the holder of `path` exits, remove the file and call `on_death` from a new thread.

    The lifeline must already be held. Raise OSError if it cannot be opened.
    """
    fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        mutex = _map_mutex(fd)
    finally:
        os.close(fd)
    threading.Thread(target=_wait_for_death, args=(mutex, path, on_death), name=path.name, daemon=True).start()


def _wait_for_death(mutex: ctypes.Array[ctypes.c_char], path: Path, on_death: Callable[[], None]) -> None:
    code = _libc.pthread_mutex_lock(mutex)  # releases the GIL
    try_unlink(path)
    if code == errno.EOWNERDEAD:
        on_death()
    else:
        log.warning("lifeline_unusable", code=code)


def _map_mutex(fd: int) -> ctypes.Array[ctypes.c_char]:
    """Map the mutex for as long as the returned array lives."""
    return (ctypes.c_char * _MUTEX_BYTES).from_buffer(mmap.mmap(fd, mmap.PAGESIZE))


def _check(name: str, code: int) -> None:
    if code:
        raise OSError(code, f"{name}: {os.strerror(code)}")
