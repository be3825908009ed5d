"""Redirection of stdout and stderr, so that writing to them neither blocks nor fails.

`redirect_to_relay` replaces both file descriptors with sockets that a relay process (`watchdog/log_relay.py`) always
reads. This also covers child processes and C libraries. Output that goes to the journal needs no relay.
"""

import atexit
import contextlib
import io
import os
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Callable
from typing import Any, NamedTuple

from watchdog.system.child import Child, RestartPolicy
from watchdog.system.linux import wait_writable

RELAY_SOCKETS_ENV = "ELASTIC_OUTPUT"
"""Lists the relayed sockets for child processes as `DEVICE:INODE`, plus `:terminal` if the relay writes to one."""

WRITE_TIMEOUT_S = 0.5
"""The longest time that a write blocks. In a series of failing writes, only the first one blocks."""

SEND_BUFFER_BYTES = 1 << 20
"""Kernel buffer for times when the relay gets no CPU; unprivileged processes get less. A larger buffer would block
writers for longer, because they wake up only when three quarters of it have been read."""

RELAY_POLICY = RestartPolicy(backoff_s=(0.0, 10.0), window_s=20.0, spawn_retry_s=10.0)
RELAY_EXIT_TIMEOUT_S = 30.0  # the relay exits sooner, even if its output is not read, unless it gets no CPU

RELAY_ENV_PREFIXES = ("ELASTIC_LOG_FORMAT", "LANG", "LC_", "LD_", "PYTHON")
"""The relay inherits only these environment variables: it must not see keys or notify systemd."""

_SO_SNDBUFFORCE = 32

LossFormatter = Callable[[int, str], bytes]
"""Formats the notice for dropped lines, given their count and the reason."""

# Keeps long lines of different threads apart. It is held across fork, so that no thread is in the middle of a write.
_write_lock = threading.RLock()
os.register_at_fork(before=_write_lock.acquire, after_in_parent=_write_lock.release, after_in_child=_write_lock.release)


class LossyStream(io.RawIOBase):
    """A stream whose writes always succeed. Lines that `fd` does not accept in time are dropped and counted."""

    def __init__(
        self, fd: int, format_loss: LossFormatter, is_tty: bool = False, before_write: Callable[[], None] | None = None
    ) -> None:
        self._fd = fd
        self._format_loss = format_loss
        self._is_tty = is_tty
        self.before_write: Callable[[], None] = before_write or (lambda: None)
        self._dropped_lines = 0
        self._drop_reason = ""
        self._partial_line = False

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._fd

    def isatty(self) -> bool:
        return self._is_tty

    def write(self, data: Any) -> int:
        content = bytes(data)
        with _write_lock:
            self.before_write()
            if (self._dropped_lines and not self._write_loss_notice()) or not self._send(content):
                self._dropped_lines += max(1, content.count(b"\n"))
        return len(content)

    def _write_loss_notice(self) -> bool:
        """Report the dropped lines. Return False if that fails too, in which case further writes are pointless."""
        if wait_writable(self._fd, 0) and self._send(
            b"\n" * self._partial_line + self._format_loss(self._dropped_lines, self._drop_reason)
        ):
            self._dropped_lines = 0
        return not self._dropped_lines

    def _send(self, data: bytes) -> bool:
        remaining = data
        try:
            while remaining:
                remaining = remaining[os.write(self._fd, remaining) :]
        except OSError as error:
            self._drop_reason = "nobody reads the log" if isinstance(error, BlockingIOError) else str(error.strerror)
            self._partial_line = self._partial_line or len(remaining) < len(data)
            return False
        self._partial_line = False
        return True


class _Route(NamedTuple):
    """A socket that the relay reads, and the file descriptor to which it copies the data."""

    source: socket.socket
    target: int


class _RelayProcess:
    """A handle to the relay process. The constructor starts it, and may raise OSError."""

    def __init__(self, routes: list[_Route], restart_in_thread: bool) -> None:
        self._restart_in_thread = restart_in_thread
        self._restart_thread: threading.Thread | None = None
        self._routes = routes
        self._owner_pid = os.getpid()
        self._child = Child(self._spawn, RELAY_POLICY, self._spawn())

    def restart_if_dead(self) -> None:
        """Restart the relay if it was killed; output waits in the sockets meanwhile. This does nothing in a fork."""
        if os.getpid() != self._owner_pid or (self._restart_thread is not None and self._restart_thread.is_alive()):
            return
        self._child.check()
        if not self._child.is_start_due:
            return
        if self._restart_in_thread:
            thread = threading.Thread(target=self._child.start, name="log-relay", daemon=True)
            with contextlib.suppress(RuntimeError):  # if no thread can start, neither can a process
                thread.start()
                self._restart_thread = thread
        else:
            self._child.start()

    def stop(self) -> None:
        """Flush all output and wait for the relay to exit. Later writes are lost. A fork only flushes."""
        _flush_std_streams()
        if os.getpid() != self._owner_pid:
            return
        for route in self._routes:
            route.source.shutdown(socket.SHUT_RD)
        if self._restart_thread is not None:
            self._restart_thread.join(RELAY_EXIT_TIMEOUT_S)
        if (process := self._child.process) is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(RELAY_EXIT_TIMEOUT_S)
        self._child.stop()

    def _spawn(self) -> subprocess.Popen[bytes]:
        pairs = [(route.source.fileno(), route.target) for route in self._routes]
        return subprocess.Popen(
            [sys.executable, "-m", "watchdog.log_relay", *(f"{source}:{target}" for source, target in pairs)],
            pass_fds=[fd for pair in pairs for fd in pair],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=self._routes[-1].target,
            env={name: value for name, value in os.environ.items() if name.startswith(RELAY_ENV_PREFIXES)},
            start_new_session=True,  # out of reach of signals from the terminal
        )


def redirect_to_relay(format_loss: LossFormatter, *, restart_in_thread: bool = False) -> None:
    """Route stdout and stderr through a relay. Call this before starting threads or children. May raise OSError.

    With `restart_in_thread`, a killed relay is restarted in a thread, because exec can block on storage. Do not use
    that in a process that forks: the fork would inherit the file descriptors that the thread has open.
    """
    if isinstance(getattr(sys.stderr, "buffer", None), LossyStream):
        return
    for name, fd in (("stdin", 0), ("stdout", 1), ("stderr", 2)):
        if getattr(sys, name) is None:
            _open_devnull_as(fd)
    _flush_std_streams()
    relayed = _relayed_sockets()
    unrelayed_fds = [fd for fd in (1, 2) if _file_id(fd) not in relayed]
    restart_if_dead = _start_relay(unrelayed_fds, restart_in_thread).restart_if_dead if unrelayed_fds else None
    relayed = _relayed_sockets()
    for name, fd in (("stdout", 1), ("stderr", 2)):
        if _file_id(fd) == os.environ.get("JOURNAL_STREAM"):
            with contextlib.suppress(OSError), socket.socket(fileno=os.dup(fd)) as journal:
                _set_send_timeout(journal)
        raw: Any = LossyStream(fd, format_loss, relayed[_file_id(fd)], restart_if_dead)
        stream = io.TextIOWrapper(raw, "utf-8", "backslashreplace", line_buffering=True)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def ensure_relay_running() -> None:
    """Restart a dead relay. A process that rarely writes, but whose forks do, must call this periodically."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(raw := getattr(stream, "buffer", None), LossyStream):
            raw.before_write()


def _open_devnull_as(fd: int) -> None:
    """Occupy a closed standard descriptor, or libraries would write into the next file that gets its number."""
    null = os.open(os.devnull, os.O_RDWR)
    if null != fd:
        os.dup2(null, fd)
        os.close(null)
    os.set_inheritable(fd, True)


def _start_relay(fds: list[int], restart_in_thread: bool) -> _RelayProcess:
    """Replace `fds` with sockets of a new relay. Descriptors of the same file share a socket."""
    fds_by_file: dict[str, list[int]] = {}
    for fd in fds:
        fds_by_file.setdefault(_file_id(fd), []).append(fd)
    senders, routes = [], []
    for file_fds in fds_by_file.values():
        sender, source = socket.socketpair()
        source.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        _set_send_timeout(sender)
        with contextlib.suppress(PermissionError):
            sender.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, SEND_BUFFER_BYTES)
        senders.append(sender)
        routes.append(_Route(source, os.dup(file_fds[0])))
    relay = _RelayProcess(routes, restart_in_thread)
    entries = [os.environ.get(RELAY_SOCKETS_ENV, "")]
    for file_fds, sender, route in zip(fds_by_file.values(), senders, routes, strict=True):
        entries.append(f"{_file_id(sender.fileno())}{':terminal' * os.isatty(route.target)}")
        for fd in file_fds:
            os.dup2(sender.fileno(), fd)
        sender.close()
    os.environ[RELAY_SOCKETS_ENV] = " ".join(entries).strip()
    atexit.register(relay.stop)
    return relay


def _flush_std_streams() -> None:
    for stream in (sys.stdout, sys.stderr):
        if stream is not None:
            with contextlib.suppress(OSError):
                stream.flush()


def _set_send_timeout(sender: socket.socket) -> None:
    """Set the timeout on the socket itself, so that it also applies to C libraries."""
    sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("@ll", 0, int(WRITE_TIMEOUT_S * 1e6)))


def _relayed_sockets() -> dict[str, bool]:
    """Return the IDs of the sockets that a relay or the journal reads, and whether each leads to a terminal."""
    sockets = {}
    for entry in os.environ.get(RELAY_SOCKETS_ENV, "").split():
        device, inode, *terminal = entry.split(":")
        sockets[f"{device}:{inode}"] = bool(terminal)
    if journal := os.environ.get("JOURNAL_STREAM"):
        sockets[journal] = False
    return sockets


def _file_id(fd: int) -> str:
    stat = os.fstat(fd)
    return f"{stat.st_dev}:{stat.st_ino}"
