"""Keeps the handlers of a user's vLLM logging configuration from blocking or crashing ranks and the front end.

A handler can block forever on a stalled syslog, an unread pipe or hung storage, and can raise when it opens its file.
"""

import contextlib
import errno
import io
import logging
import os
import sys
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
    """Runs a handler in a thread. The caller waits, up to a timeout, so that a process's last lines get written."""

    def __init__(self, handler: logging.Handler) -> None:
        """Raise RuntimeError if the thread cannot be started."""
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
            self._write(*self._queue.get())  # no local variable: a record's exception would keep its frames alive

    def _write(self, context: Context, record: logging.LogRecord, written: threading.Event) -> None:
        try:
            context.run(self._handle, record)
        except Exception:
            self._handler.handleError(record)
        finally:
            written.set()


def limit_handler_blocking() -> None:
    """Make a log call block for at most `WRITE_TIMEOUT_S`, and drop later records until the stalled one is written.

    Call this once, and not in a process that must stay single-threaded.
    """
    loggers = (logging.root, *logging.root.manager.loggerDict.values())
    for handler in {handler for logger in loggers for handler in getattr(logger, "handlers", ())}:
        # Only configured handlers have names. A plain StreamHandler writes to stdout or stderr, which never block.
        if handler.name is not None and type(handler) is not logging.StreamHandler:
            with contextlib.suppress(RuntimeError):
                patches.apply("logging.bounded_wait", handler, handle=_ThreadedHandler(handler).handle)


def patch_file_handlers() -> None:
    """Make all current and future file handlers tolerate errors when they open their file."""
    replacements = {"handle": _handle_ignoring_os_errors, "handleError": _raise_open_error, "_open": _open_file}
    patches.apply("logging.file_errors", logging.FileHandler, **replacements)


def _raise_open_error(handler: logging.FileHandler, record: logging.LogRecord) -> None:
    """Python catches a failure to reopen the file, and would print a traceback for every record."""
    if handler.stream is None and isinstance(error := sys.exception(), OSError):
        raise error
    logging.Handler.handleError(handler, record)


def _handle_ignoring_os_errors(handler: logging.FileHandler, record: logging.LogRecord) -> bool:
    """Python's handlers ignore write errors, but raise if reopening after a rotation fails, which would kill a rank."""
    try:
        handled = logging.Handler.handle(handler, record)
    except OSError as error:
        if handler not in _UNWRITABLE_HANDLERS:
            _UNWRITABLE_HANDLERS.add(handler)
            log.warning("log_file_unwritable", file=handler.baseFilename, reason=error.strerror)
        return False
    if handled:
        _UNWRITABLE_HANDLERS.discard(handler)
    return handled


def _open_file(handler: logging.FileHandler) -> io.TextIOWrapper:
    """Also support /dev/stdout and /dev/stderr, which are sockets in the daemon and cannot be opened by name."""
    try:
        return _ORIGINAL_OPEN(handler)
    except OSError as error:
        for fd in (1, 2):
            if error.errno == errno.ENXIO and os.path.samestat(os.stat(handler.baseFilename), os.fstat(fd)):
                stream: Any = LossyStream(fd, format_lines_lost)
                return io.TextIOWrapper(stream, "utf-8", "backslashreplace")
        raise
