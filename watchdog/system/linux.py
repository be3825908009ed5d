"""Memory that was needed once and is kept by the allocator, given back to the kernel.

Whether SIGHUP may mean that a terminal has closed, for the watchdog and for the daemon.

Waits for one descriptor. `select` takes none beyond 1023, and a process may inherit more than that.

Ends with the parent: nothing that watches is left behind when who started it is killed.

Calls of Linux that a Python may lack: conda's is built for older systems than it runs on. All raise OSError.
"""

from __future__ import annotations

import ctypes
import os
import select
import signal
from typing import Protocol

_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434
"""The same on all processors. glibc has functions for them only from 2.36 on."""
_MFD_CLOEXEC, _RWF_NOWAIT = 1, 8

_libc = ctypes.CDLL(None, use_errno=True)


class _Iovec(ctypes.Structure):
    _fields_ = (("base", ctypes.c_void_p), ("size", ctypes.c_size_t))


def pidfd_open(pid: int) -> int:
    """It is closed at an exec."""
    return _syscall(_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, signum: int) -> None:
    _syscall(_PIDFD_SEND_SIGNAL, pidfd, signum, 0, 0)


def memfd_create(name: str, *, inheritable: bool = False) -> int:
    return _check_errno(_libc.memfd_create(name.encode(), 0 if inheritable else _MFD_CLOEXEC))


def probe_cached_byte(fd: int, offset: int) -> bool:
    """Whether the file is so long. BlockingIOError if that byte is not in the page cache."""
    byte = ctypes.c_char()
    into = _Iovec(ctypes.addressof(byte), 1)
    return _check_errno(_libc.preadv2(fd, ctypes.byref(into), 1, ctypes.c_int64(offset), _RWF_NOWAIT)) > 0


def _syscall(*numbers: int) -> int:
    return _check_errno(_libc.syscall(*map(ctypes.c_long, numbers)))


def _check_errno(result: int) -> int:
    if result < 0:
        raise OSError(number := ctypes.get_errno(), os.strerror(number))
    return result


_PR_SET_PDEATHSIG = 1


def die_with_parent(parent_pid: int) -> None:
    """SIGKILL this process when `parent` ends. Exits at once, with 0, when it has ended already."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent_pid:
        os._exit(0)  # callers are forks too, which must not run what their parent has set up


class HasFileno(Protocol):
    def fileno(self) -> int: ...


def wait_readable(source: int | HasFileno, timeout_s: float | None = None) -> bool:
    """Whether a read would not wait: something has come, or the end."""
    return _poll_fd(source, select.POLLIN, timeout_s)


def wait_writable(sink: int | HasFileno, timeout_s: float | None = None) -> bool:
    return _poll_fd(sink, select.POLLOUT, timeout_s)


def _poll_fd(descriptor: int | HasFileno, event: int, timeout_s: float | None) -> bool:
    poll = select.poll()
    poll.register(descriptor, event)
    return any(found != select.POLLNVAL for _, found in poll.poll(None if timeout_s is None else timeout_s * 1000))


def has_controlling_terminal() -> bool:
    """Whether this process belongs to a terminal that is still there."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK))  # a serial line may wait for a carrier
    except OSError:
        return False
    return True


def trim_heap() -> None:
    """To be called when a process has started. Compiling pynvml alone, where no compiled copy could be kept on disk,
    leaves more behind than the rest of a child takes. Nothing where the C library has no `malloc_trim` (not glibc)."""
    if (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(0)
