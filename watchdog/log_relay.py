"""The log relay, a process that copies the other processes' output so that their writes never block or fail.

    python -m watchdog.log_relay 5:2 6:1     copy socket 5 to file descriptor 2, and socket 6 to 1

A log reader can exit or stall, and a disk can fill up. That would affect any write, including those of libraries and of
torch's C++ code. The relay always reads, and writes from threads. Lines that cannot be written are buffered, then
dropped and counted; the count is logged in their place once writing succeeds again.

Lines are assembled per sender (SO_PASSCRED), so the output of different processes never mixes within a line.
"""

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
MAX_LINE_BYTES = 1 << 20  # longer lines are split
PARTIAL_LINE_TIMEOUT_S = 1.0  # an unfinished line is then written as it is
MAX_READS_PER_BATCH = 256  # many writes are single words
WRITE_RETRY_S = 1.0
CLOSE_POLL_S = 0.05
STALLED_READER_TIMEOUT_S = 1.0  # the final flush gives up if nothing is read for this long
FLUSH_TIMEOUT_S = 10.0  # ... and in any case after this time
NO_READER_REASON = "nobody reads the log"  # why lines were dropped if a write blocked instead of failing

_CREDENTIALS = struct.Struct("iII")


class LineAssembler:
    """Assembles complete lines from the interleaved chunks of several writers."""

    def __init__(self) -> None:
        self._partial: dict[int, tuple[bytes, float]] = {}

    @property
    def has_partial(self) -> bool:
        return bool(self._partial)

    def feed(self, writer: int, chunk: bytes, now: float) -> bytes:
        """Add a chunk, and return the lines that it completes."""
        partial, _ = self._partial.pop(writer, (b"", 0.0))
        complete, newline, rest = (partial + chunk).rpartition(b"\n")
        if len(rest) > MAX_LINE_BYTES:
            return complete + newline + rest + b"\n"
        if rest:
            self._partial[writer] = rest, now
        return complete + newline

    def flush_partial(self, cutoff: float) -> bytes:
        """Terminate and return the partial lines that have not grown since `cutoff`."""
        expired = [writer for writer, (_, updated_at) in self._partial.items() if updated_at <= cutoff]
        return b"".join(self._partial.pop(writer)[0] + b"\n" for writer in expired)


class LogWriter:
    """Writes complete lines to `fd` from its own thread. `format_loss(count, reason)` reports dropped lines."""

    def __init__(self, fd: int, format_loss: Callable[[int, str], bytes], max_bytes: int = MAX_BUFFER_BYTES) -> None:
        self._fd = fd
        self._format_loss = format_loss
        self._max_bytes = max_bytes
        self._queue: deque[bytes] = deque()
        self._queued_bytes = 0
        self._dropped_lines = 0
        self._write_error = self._drop_reason = NO_READER_REASON
        self._closing = False
        self._condition = threading.Condition()
        self._thread = threading.Thread(target=self._run, name=f"log-writer-{fd}", daemon=True)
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
        """Flush the buffer, giving up if the reader stalls."""
        with self._condition:
            self._closing = True
            self._condition.notify()
        unread_s = 0.0
        for _ in range(round(FLUSH_TIMEOUT_S / CLOSE_POLL_S)):
            self._thread.join(CLOSE_POLL_S)
            unread_s = 0.0 if wait_writable(self._fd, 0) else unread_s + CLOSE_POLL_S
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
            start = 0
            while start < len(lines):
                # Other processes may share the pipe, so write only as many lines as fit into one atomic write.
                end = lines.rfind(b"\n", start, start + select.PIPE_BUF) + 1 or lines.index(b"\n", start) + 1
                if not self._write(lines[start:end]):
                    return
                start = end

    def _dequeue(self) -> bytes:
        """Wait for lines. Return b"" once the writer is closing and the queue is empty."""
        with self._condition:
            self._condition.wait_for(lambda: self._queue or self._dropped_lines or self._closing)
            if not self._queue and self._dropped_lines:
                self._enqueue_loss_notice()
            lines = self._queue.popleft() if self._queue else b""
            self._queued_bytes -= len(lines)
            return lines

    def _write(self, lines: bytes) -> bool:
        """Write the lines, retrying after errors. Return False if a write fails while closing."""
        while lines:
            try:
                lines = lines[os.write(self._fd, lines) :]
                self._write_error = NO_READER_REASON
            except BlockingIOError:  # another process made the shared descriptor non-blocking
                wait_writable(self._fd, WRITE_RETRY_S)
            except OSError as error:
                with self._condition:
                    self._write_error = error.strerror or str(error)
                    if self._closing:
                        return False
                    self._condition.wait_for(lambda: self._closing, WRITE_RETRY_S)
        return True


def read_lines(source: socket.socket, assembler: LineAssembler, now: float) -> tuple[bytes, bool]:
    """Read without blocking. Return the complete lines, and whether EOF was reached."""
    lines: list[bytes] = []
    for _ in range(MAX_READS_PER_BATCH):
        try:
            data, ancillary, _, _ = source.recvmsg(1 << 16, socket.CMSG_SPACE(_CREDENTIALS.size), socket.MSG_DONTWAIT)
        except BlockingIOError:
            break
        if not data:
            return b"".join((*lines, assembler.flush_partial(now))), True
        pid = _CREDENTIALS.unpack(ancillary[0][2])[0] if ancillary else 0
        lines.append(assembler.feed(pid, data, now))
    return b"".join(lines), False


def run_relay(sources: dict[int, tuple[socket.socket, LogWriter]]) -> None:
    """Relay until all sources are at EOF."""
    assemblers = {fd: LineAssembler() for fd in sources}
    poller = select.poll()
    for fd in sources:
        poller.register(fd, select.POLLIN)
    while assemblers:
        has_partial = any(assembler.has_partial for assembler in assemblers.values())
        ready = poller.poll(PARTIAL_LINE_TIMEOUT_S * 1000 if has_partial else None)
        now = time.monotonic()
        for fd, _ in ready:
            source, sink = sources[fd]
            lines, at_eof = read_lines(source, assemblers[fd], now)
            sink.put(lines)
            if at_eof:
                poller.unregister(fd)
                del assemblers[fd]
        for fd, assembler in assemblers.items():
            sources[fd][1].put(assembler.flush_partial(now - PARTIAL_LINE_TIMEOUT_S))


def main() -> None:
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
        signal.signal(signum, signal.SIG_IGN)  # the relay must outlive its writers
    routes = [map(int, argument.split(":")) for argument in sys.argv[1:]]
    sources = {fd: (socket.socket(fileno=fd), LogWriter(target, format_lines_lost)) for fd, target in routes}
    run_relay(sources)
    for _, sink in sources.values():
        sink.close()
    os._exit(0)  # a writer thread may still be blocked


if __name__ == "__main__":
    main()
