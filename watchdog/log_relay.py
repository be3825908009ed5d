"""The process between what others write and where that goes, so that none of them ever waits or fails.

    python -m watchdog.log_relay 5:2 6:1     read socket 5 and write to descriptor 2, read 6 and write to 1

Who reads a log may leave, stand still, or be a disk that is full. A write then fails or never returns, and it may be
anybody's: a `print` of a library, C++ of torch, the interpreter's last words. So `watchdog/system/output.py` makes
standard output and error of all processes sockets of this one. It always reads, and writes in threads. What cannot be
written is kept while there is room, then counted; the count is said in its place, as soon as something can be written
again.

The kernel says who wrote what. Lines are put together by that: those of several processes never mix, however many
writes each of them takes.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import struct
import sys
import threading
import time
from collections import deque
from collections.abc import Callable

from watchdog.system.linux import wait_writable
from watchdog.system.logs import format_lines_lost

MAX_BUFFER_BYTES = 4 << 20
"""What is kept of a log that cannot be written."""

MAX_LINE_BYTES = 1 << 20
"""What is longer is cut."""

PARTIAL_LINE_TIMEOUT_S = 1.0
"""A line that nobody goes on with for so long counts as finished."""

MAX_READS_PER_BATCH = 256
"""Pieces that are read before any of them is handed on: many come as single words."""

WRITE_RETRY_S = 1.0
CLOSE_POLL_S = 0.05

STALLED_READER_TIMEOUT_S = 1.0
FLUSH_TIMEOUT_S = 10.0
"""After the end of all that write: who does not read for the one, and writing that takes the other, is given up."""

NO_READER_REASON = "nobody reads the log"
"""Why nothing can be written where no error says so."""

_CREDENTIALS = struct.Struct("iII")


class LineAssembler:
    """Whole lines out of what several writers write in pieces. Pure."""

    def __init__(self) -> None:
        self._partial: dict[int, tuple[bytes, float]] = {}

    @property
    def has_partial(self) -> bool:
        return bool(self._partial)

    def feed(self, writer: int, chunk: bytes, now: float) -> bytes:
        """The lines of `writer` that are complete now."""
        begun, _ = self._partial.pop(writer, (b"", 0.0))
        whole, newline, rest = (begun + chunk).rpartition(b"\n")
        if len(rest) > MAX_LINE_BYTES:
            return whole + newline + rest + b"\n"
        if rest:
            self._partial[writer] = rest, now
        return whole + newline

    def flush_partial(self, cutoff: float) -> bytes:
        """What was begun and not gone on with since `until`, as lines."""
        late = [writer for writer, (_, at) in self._partial.items() if at <= cutoff]
        return b"".join(self._partial.pop(writer)[0] + b"\n" for writer in late)


class LogWriter:
    """Writes whole lines to `fd` in a thread of its own, as far as that takes them.

    `loss(count, reason)` makes the line that stands where others are missing.
    """

    def __init__(self, fd: int, format_loss: Callable[[int, str], bytes], max_bytes: int = MAX_BUFFER_BYTES) -> None:
        self._fd = fd
        self._format_loss = format_loss
        self._max_bytes = max_bytes
        self._queue: deque[bytes] = deque()
        self._queued_bytes = 0
        self._dropped_lines = 0
        self._write_error = NO_READER_REASON
        self._drop_reason = NO_READER_REASON
        self._closing = False
        self._condition = threading.Condition()
        self._thread = threading.Thread(target=self._run, name=f"write to {fd}", daemon=True)
        self._thread.start()

    def put(self, lines: bytes) -> None:
        if not lines:
            return
        with self._condition:
            if self._dropped_lines and self._queued_bytes <= self._max_bytes // 2:
                self._enqueue_loss_notice()
            if self._dropped_lines or self._queued_bytes + len(lines) > self._max_bytes:
                self._dropped_lines += lines.count(b"\n")
                self._drop_reason = self._write_error
            else:
                self._enqueue(lines)
            self._condition.notify()

    def close(self) -> None:
        """Write what is left, as far as that is possible."""
        with self._condition:
            self._closing = True
            self._condition.notify()
        unread_s = 0.0
        for _ in range(round(FLUSH_TIMEOUT_S / CLOSE_POLL_S)):
            self._thread.join(CLOSE_POLL_S)
            taken = wait_writable(self._fd, 0)
            unread_s = 0.0 if taken else unread_s + CLOSE_POLL_S
            if not self._thread.is_alive() or unread_s > STALLED_READER_TIMEOUT_S:
                return

    def _enqueue(self, lines: bytes) -> None:
        self._queue.append(lines)
        self._queued_bytes += len(lines)

    def _enqueue_loss_notice(self) -> None:
        self._enqueue(self._format_loss(self._dropped_lines, self._drop_reason))
        self._dropped_lines = 0

    def _run(self) -> None:
        while lines := self._dequeue():
            at = 0
            while at < len(lines):  # as many as a pipe takes in one piece, or one: others may write there too
                end = lines.rfind(b"\n", at, at + select.PIPE_BUF) + 1 or lines.index(b"\n", at) + 1
                if not self._write(lines[at:end]):
                    return
                at = end

    def _dequeue(self) -> bytes:
        """Waits for lines. Nothing at the end."""
        with self._condition:
            self._condition.wait_for(lambda: self._queue or self._dropped_lines or self._closing)
            if not self._queue and self._dropped_lines:
                self._enqueue_loss_notice()
            lines = self._queue.popleft() if self._queue else b""
            self._queued_bytes -= len(lines)
            return lines

    def _write(self, lines: bytes) -> bool:
        """False: it cannot be, and there is no time left."""
        while lines:
            try:
                lines = lines[os.write(self._fd, lines) :]
                self._write_error = NO_READER_REASON
            except BlockingIOError:  # whoever shares the descriptor has made it so
                wait_writable(self._fd, WRITE_RETRY_S)
            except OSError as error:
                if not self._wait_for_retry(error):
                    return False
        return True

    def _wait_for_retry(self, error: OSError) -> bool:
        """Before the next try. False: there is none."""
        with self._condition:
            self._write_error = error.strerror or str(error)
            if not self._closing:
                self._condition.wait_for(lambda: self._closing, WRITE_RETRY_S)
                return True
            return False


def read_lines(source: socket.socket, assembler: LineAssembler, now: float) -> tuple[bytes, bool]:
    """The lines that are complete in what is there now, and whether that was the last."""
    out: list[bytes] = []
    for _ in range(MAX_READS_PER_BATCH):
        try:
            data, ancillary, _, _ = source.recvmsg(1 << 16, socket.CMSG_SPACE(_CREDENTIALS.size), socket.MSG_DONTWAIT)
        except BlockingIOError:
            break
        if not data:
            return b"".join((*out, assembler.flush_partial(now))), True
        writer = _CREDENTIALS.unpack(ancillary[0][2])[0] if ancillary else 0
        out.append(assembler.feed(writer, data, now))
    return b"".join(out), False


def run_relay(sources: dict[int, tuple[socket.socket, LogWriter]]) -> None:
    """Until all who can write have ended."""
    lines = {fd: LineAssembler() for fd in sources}
    poller = select.poll()
    for fd in sources:
        poller.register(fd, select.POLLIN)
    while lines:
        ready = poller.poll(PARTIAL_LINE_TIMEOUT_S * 1000 if any(one.has_partial for one in lines.values()) else None)
        now = time.monotonic()
        for fd, _ in ready:
            source, sink = sources[fd]
            whole, ended = read_lines(source, lines[fd], now)
            sink.put(whole)
            if ended:
                poller.unregister(fd)
                del lines[fd]
        for fd, some in lines.items():
            sources[fd][1].put(some.flush_partial(now - PARTIAL_LINE_TIMEOUT_S))


def main() -> None:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
        signal.signal(number, signal.SIG_IGN)  # it ends after those that write
    pairs = [tuple(map(int, pair.split(":"))) for pair in sys.argv[1:]]
    sinks = [LogWriter(target, format_lines_lost) for _, target in pairs]
    run_relay({fd: (socket.socket(fileno=fd), sink) for (fd, _), sink in zip(pairs, sinks, strict=True)})
    for sink in sinks:
        sink.close()
    os._exit(0)  # a thread may still wait for a reader


if __name__ == "__main__":
    main()
