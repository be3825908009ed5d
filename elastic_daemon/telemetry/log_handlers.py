"""Handlers of a logging configuration, such as vLLM reads. They write for as long as it takes: to a syslog that stands
still, a pipe that nobody reads, or a file on storage that hangs. Ranks and front end do not wait that long, nor
fail with a file that cannot be opened."""

from __future__ import annotations

import contextlib
import errno
import io
import logging
import os
import threading
from contextvars import Context, copy_context
from queue import SimpleQueue
from typing import Any
from weakref import WeakSet

import structlog

from elastic_daemon import patches
from watchdog.system.logs import format_lines_lost
from watchdog.system.output import WRITE_TIMEOUT_S, LossyStream

log = structlog.get_logger(__name__)

_UNWRITABLE_HANDLERS: WeakSet[logging.FileHandler] = WeakSet()
_ORIGINAL_OPEN = logging.FileHandler._open


class _ThreadedHandler:
    """Has a thread do what a handler does. Who logs waits for it, so that the last lines of a process are written."""

    def __init__(self, handler: logging.Handler) -> None:
        """Raises RuntimeError if there is no room for a thread."""
        self._handler, self._handle = handler, handler.handle
        self._queue: SimpleQueue[tuple[Context, logging.LogRecord, threading.Event]] = SimpleQueue()
        self._stalled_write: threading.Event | None = None
        self._owner_pid = os.getpid()
        self._thread = threading.Thread(target=self._run, name="log-handler", daemon=True)
        self._thread.start()

    def handle(self, record: logging.LogRecord) -> bool:
        if os.getpid() != self._owner_pid or threading.current_thread() is self._thread:
            return self._handle(record)
        if self._stalled_write is not None and not self._stalled_write.is_set():
            return False
        self._queue.put((copy_context(), record, written := threading.Event()))
        if not written.wait(WRITE_TIMEOUT_S):
            self._stalled_write = written
            log.warning("log_handler_stalled", handler=self._handler.name)
        return True

    def _run(self) -> None:
        while True:
            self._write(*self._queue.get())  # keeps no record, whose error would keep its frames

    def _write(self, context: Context, record: logging.LogRecord, written: threading.Event) -> None:
        try:
            context.run(self._handle, record)
        except Exception:
            self._handler.handleError(record)
        finally:
            written.set()


def limit_handler_blocking() -> None:
    """From here on a line holds this process up for `WRITE_TIMEOUT_S` at most, and later ones are dropped until it is
    written. Once, and not in a process that has to do without threads."""
    loggers = (logging.root, *logging.root.manager.loggerDict.values())
    for handler in {handler for logger in loggers for handler in getattr(logger, "handlers", ())}:
        # Only a configuration gives names. It has two streams to choose from, and both are shielded.
        if handler.name is not None and type(handler) is not logging.StreamHandler:
            with contextlib.suppress(RuntimeError):
                patches.apply("logging.bounded_wait", handler, handle=_ThreadedHandler(handler).handle)


def patch_file_handlers() -> None:
    """For all handlers of files, also those that are made later."""
    patches.apply("logging.file_errors", logging.FileHandler, handle=_handle_ignoring_os_errors, _open=_open_file)


def _handle_ignoring_os_errors(handler: logging.FileHandler, record: logging.LogRecord) -> bool:
    """For the files of a logging configuration, such as vLLM reads. Python's handlers pass over errors as they write,
    but not as they open a file again after a rotation: that would end a rank, or a request, for a line of its log."""
    try:
        taken = logging.Handler.handle(handler, record)
    except OSError as error:
        if handler not in _UNWRITABLE_HANDLERS:
            _UNWRITABLE_HANDLERS.add(handler)
            log.warning("log_file_unwritable", file=handler.baseFilename, reason=error.strerror)
        return False
    if taken:
        _UNWRITABLE_HANDLERS.discard(handler)
    return taken


def _open_file(handler: logging.FileHandler) -> io.TextIOWrapper:
    """Such a file may be /dev/stdout or /dev/stderr. They are sockets here, which cannot be opened by a name."""
    try:
        return _ORIGINAL_OPEN(handler)
    except OSError as error:
        for fd in (1, 2):
            if error.errno == errno.ENXIO and os.path.samestat(os.stat(handler.baseFilename), os.fstat(fd)):
                outlet: Any = LossyStream(fd, format_lines_lost)
                return io.TextIOWrapper(outlet, "utf-8", "backslashreplace")
        raise
