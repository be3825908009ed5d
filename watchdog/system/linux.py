"""Wrappers for Linux system calls, which raise OSError on failure.

Several use ctypes because conda's Python is built for older systems and lacks them.
"""

import ctypes
import os
import select
import signal
from typing import Protocol

_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434  # the same on all architectures; glibc has wrappers only since 2.36
_MFD_CLOEXEC, _RWF_NOWAIT, _PR_SET_PDEATHSIG = 1, 8, 1

_libc = ctypes.CDLL(None, use_errno=True)


class _Iovec(ctypes.Structure):
    _fields_ = (("base", ctypes.c_void_p), ("size", ctypes.c_size_t))


def pidfd_open(pid: int) -> int:
    """Return a close-on-exec file descriptor that refers to the process."""
    return _syscall(_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, signum: int) -> None:
    _syscall(_PIDFD_SEND_SIGNAL, pidfd, signum, 0, 0)


def memfd_create(name: str, *, inheritable: bool = False) -> int:
    return _check_errno(_libc.memfd_create(name.encode(), 0 if inheritable else _MFD_CLOEXEC))


def probe_cached_byte(fd: int, offset: int) -> bool:
    """Return whether the file extends to `offset`. Raise BlockingIOError if that byte is not in the page cache."""
    byte = ctypes.c_char()
    iovec = _Iovec(ctypes.addressof(byte), 1)
    return _check_errno(_libc.preadv2(fd, ctypes.byref(iovec), 1, ctypes.c_int64(offset), _RWF_NOWAIT)) > 0


def _syscall(*args: int) -> int:
    return _check_errno(_libc.syscall(*map(ctypes.c_long, args)))


def _check_errno(result: int) -> int:
    if result < 0:
        raise OSError(errno := ctypes.get_errno(), os.strerror(errno))
    return result


def die_with_parent(parent_pid: int) -> None:
    """Have the kernel send SIGKILL to this process when its parent exits. Exit with 0 if that has already happened."""
    _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent_pid:
        os._exit(0)  # the caller may be a fork, which must not run its parent's exit handlers


class HasFileno(Protocol):
    def fileno(self) -> int: ...


def wait_readable(source: int | HasFileno, timeout_s: float | None = None) -> bool:
    """Wait until `source` has data or is at EOF. Return False on timeout."""
    return _poll_fd(source, select.POLLIN, timeout_s)


def wait_writable(sink: int | HasFileno, timeout_s: float | None = None) -> bool:
    return _poll_fd(sink, select.POLLOUT, timeout_s)


def _poll_fd(descriptor: int | HasFileno, event: int, timeout_s: float | None) -> bool:
    poller = select.poll()  # `select` rejects descriptors above 1023, and a process may inherit more than that
    poller.register(descriptor, event)
    return any(mask != select.POLLNVAL for _, mask in poller.poll(None if timeout_s is None else timeout_s * 1000))


def has_controlling_terminal() -> bool:
    """Return whether this process has a live controlling terminal, in which case SIGHUP may mean that it closed."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK))  # a serial line may wait for a carrier
    except OSError:
        return False
    return True


def trim_heap() -> None:
    """Return freed heap memory to the kernel (glibc only). Call this once startup is complete.

    Without a bytecode cache, compiling pynvml alone leaves more free memory behind than an NVML child uses.
    """
    if (trim := getattr(_libc, "malloc_trim", None)) is not None:
        trim(0)
