"""Standard output and error that nobody who writes there has to wait for, or can fail at.

`shield` does it for a process and for all that it starts, their C libraries included: both descriptors become sockets
of a relay (`watchdog/log_relay.py`), which always reads. The journal is such a relay already.
"""

from __future__ import annotations

import atexit
import contextlib
import io
import os
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from watchdog.system.linux import wait_writable

RELAY_SOCKETS_ENV = "ELASTIC_OUTPUT"
"""Tells children which sockets a relay reads: `DEVICE:INODE`, and `:terminal` where it writes to one."""

WRITE_TIMEOUT_S = 0.5
"""So long a write waits at the most, and in a series that fails only the first."""

SEND_BUFFER_BYTES = 1 << 20
"""What the kernel is to keep while the relay gets no processor; it gives less to who is not root. With more, who waits
for room would wait longer: until three quarters have been read."""

RELAY_RESTART_INTERVAL_S = 10.0
RELAY_EXIT_TIMEOUT_S = 30.0
"""The relay ends sooner, also where nobody reads, unless it gets no processor."""

RELAY_ENV_PREFIXES = ("ELASTIC_LOG_FORMAT", "LANG", "LC_", "LD_", "PYTHON")
"""What the variables begin with that the relay gets: keys are not for it, and it must not speak to systemd."""

_SO_SNDBUFFORCE = 32

LossFormatter = Callable[[int, str], bytes]
"""Makes the line that stands where others are missing, of their number and the reason."""

_write_lock = threading.RLock()
"""So that long lines of several threads do not mix. Held over a fork: nobody is in the middle of one then."""
os.register_at_fork(before=_write_lock.acquire, after_in_parent=_write_lock.release, after_in_child=_write_lock.release)


class LossyStream(io.RawIOBase):
    """Takes everything. What `fd` does not take in time is lost, and counted."""

    def __init__(
        self, fd: int, format_loss: LossFormatter, is_tty: bool = False, before_write: Callable[[], None] | None = None
    ) -> None:
        """`terminal`: whether there is one at the other end. `look` is called before each write."""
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
        """Whether it could be told: only then is there a point in writing more."""
        if wait_writable(self._fd, 0) and self._send(
            b"\n" * self._partial_line + self._format_loss(self._dropped_lines, self._drop_reason)
        ):
            self._dropped_lines = 0
        return not self._dropped_lines

    def _send(self, data: bytes) -> bool:
        left = data
        try:
            while left:
                left = left[os.write(self._fd, left) :]
        except OSError as error:
            self._drop_reason = "nobody reads the log" if isinstance(error, BlockingIOError) else str(error.strerror)
            self._partial_line = self._partial_line or len(left) < len(data)
            return False
        self._partial_line = False
        return True


class _Route(NamedTuple):
    """What the relay reads, and the descriptor that it writes to."""

    source: socket.socket
    target: int


class _RelayProcess:
    """The relay's process, as who started it sees it."""

    def __init__(self, routes: list[_Route], restart_in_thread: bool) -> None:
        """Raises OSError."""
        self._restart_in_thread = restart_in_thread
        self._restart_thread: threading.Thread | None = None
        self._routes = routes
        self._owner_pid = os.getpid()
        self._start()

    def restart_if_dead(self) -> None:
        """Start another where it has been killed: what is written meanwhile waits for it. Forks leave that to us."""
        if os.getpid() != self._owner_pid or (self._restart_thread is not None and self._restart_thread.is_alive()):
            return
        if self._process.poll() is not None and time.monotonic() - self._started_at > RELAY_RESTART_INTERVAL_S:
            if self._restart_in_thread:
                starter = threading.Thread(target=self._restart, name="log-relay", daemon=True)
                with contextlib.suppress(RuntimeError):  # no room for a thread, so none for a process
                    starter.start()
                    self._restart_thread = starter
            else:
                self._restart()

    def stop(self) -> None:
        """Have it write what it has got. Whoever still writes, writes nothing more."""
        for route in self._routes:
            route.source.shutdown(socket.SHUT_RD)
        if self._restart_thread is not None:
            self._restart_thread.join(RELAY_EXIT_TIMEOUT_S)
        try:
            self._process.wait(RELAY_EXIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()

    def _restart(self) -> None:
        with contextlib.suppress(OSError):
            self._start()

    def _start(self) -> None:
        self._started_at = time.monotonic()
        pairs = [(route.source.fileno(), route.target) for route in self._routes]
        self._process = subprocess.Popen(
            [sys.executable, "-m", "watchdog.log_relay", *(f"{source}:{target}" for source, target in pairs)],
            pass_fds=[fd for pair in pairs for fd in pair],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=self._routes[-1].target,
            env={name: value for name, value in os.environ.items() if name.startswith(RELAY_ENV_PREFIXES)},
            start_new_session=True,  # what a terminal sends to all that were started there is not for it
        )


def redirect_to_relay(format_loss: LossFormatter, *, restart_in_thread: bool = False) -> None:
    """To be called in each process that serves, before it has threads or children. Raises OSError.

    `threads`: a relay that was killed is replaced in a thread, since a start waits for storage. Not for a process that
    forks: the fork would keep what that thread has open.
    """
    if isinstance(getattr(sys.stderr, "buffer", None), LossyStream):
        return
    for name, fd in (("stdin", 0), ("stdout", 1), ("stderr", 2)):
        if getattr(sys, name) is None:
            _open_devnull_as(fd)
    _flush_std_streams()
    known = _relayed_sockets()
    bare = [fd for fd in (1, 2) if _file_id(fd) not in known]
    look = _start_relay(bare, restart_in_thread) if bare else None
    for fd in (1, 2):
        if _file_id(fd) == os.environ.get("JOURNAL_STREAM"):
            with contextlib.suppress(OSError), socket.socket(fileno=os.dup(fd)) as stream:
                _set_send_timeout(stream)
    known = _relayed_sockets()
    for name, fd in (("stdout", 1), ("stderr", 2)):
        outlet: Any = LossyStream(fd, format_loss, known[_file_id(fd)], look)
        text = io.TextIOWrapper(outlet, "utf-8", "backslashreplace", line_buffering=True)
        setattr(sys, name, text)
        setattr(sys, f"__{name}__", text)


def ensure_relay_running() -> None:
    """To be called now and then by a process that writes little, and whose forks write more."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(outlet := getattr(stream, "buffer", None), LossyStream):
            outlet.before_write()


def _open_devnull_as(fd: int) -> None:
    """It was closed when this process started: else libraries would write into whatever gets its number next."""
    null = os.open(os.devnull, os.O_RDWR)
    if null != fd:
        os.dup2(null, fd)
        os.close(null)
    os.set_inheritable(fd, True)


def _start_relay(fds: list[int], restart_in_thread: bool) -> Callable[[], None]:
    """Put sockets of a new relay in the place of `fds`: one for those that are the same file. Returns its `look`."""
    files: dict[str, list[int]] = {}
    for fd in fds:
        files.setdefault(_file_id(fd), []).append(fd)
    senders, routes = [], []
    for same in files.values():
        sender, source = socket.socketpair()
        source.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        _set_send_timeout(sender)
        with contextlib.suppress(PermissionError):
            sender.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, SEND_BUFFER_BYTES)
        senders.append(sender)
        routes.append(_Route(source, os.dup(same[0])))
    relay = _RelayProcess(routes, restart_in_thread)
    marks = [os.environ.get(RELAY_SOCKETS_ENV, "")]
    for same, sender, route in zip(files.values(), senders, routes, strict=True):
        marks.append(f"{_file_id(sender.fileno())}{':terminal' * os.isatty(route.target)}")
        for fd in same:
            os.dup2(sender.fileno(), fd)
        sender.close()
    os.environ[RELAY_SOCKETS_ENV] = " ".join(marks).strip()
    atexit.register(_stop_relay, relay, os.getpid())
    return relay.restart_if_dead


def _stop_relay(relay: _RelayProcess, owner_pid: int) -> None:
    _flush_std_streams()
    if os.getpid() == owner_pid:  # not in a fork of it
        relay.stop()


def _flush_std_streams() -> None:
    for stream in (sys.stdout, sys.stderr):
        if stream is not None:
            with contextlib.suppress(OSError):
                stream.flush()


def _set_send_timeout(sender: socket.socket) -> None:
    """Of all who write there, C libraries too."""
    sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("@ll", 0, int(WRITE_TIMEOUT_S * 1e6)))


def _relayed_sockets() -> dict[str, bool]:
    """The sockets that somebody always reads, and whether a terminal is behind them."""
    known = {}
    for mark in os.environ.get(RELAY_SOCKETS_ENV, "").split():
        device, inode, *terminal = mark.split(":")
        known[f"{device}:{inode}"] = bool(terminal)
    return known | {journal: False for journal in (os.environ.get("JOURNAL_STREAM"),) if journal}


def _file_id(fd: int) -> str:
    found = os.fstat(fd)
    return f"{found.st_dev}:{found.st_ino}"
