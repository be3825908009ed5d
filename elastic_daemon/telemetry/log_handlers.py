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
from watchdog.logs import loss_line
from watchdog.output import PATIENCE_S, Outlet

log = structlog.get_logger(__name__)

_UNWRITABLE: WeakSet[logging.FileHandler] = WeakSet()
_OPEN = logging.FileHandler._open


class _Aside:
    """Has a thread do what a handler does. Who logs waits for it, so that the last lines of a process are written."""

    def __init__(self, handler: logging.Handler) -> None:
        """Raises RuntimeError if there is no room for a thread."""
        self._handler, self._handle = handler, handler.handle
        self._lines: SimpleQueue[tuple[Context, logging.LogRecord, threading.Event]] = SimpleQueue()
        self._late: threading.Event | None = None
        self._owner = os.getpid()
        self._thread = threading.Thread(target=self._work, name="log-handler", daemon=True)
        self._thread.start()

    def handle(self, record: logging.LogRecord) -> bool:
        if os.getpid() != self._owner or threading.current_thread() is self._thread:
            return self._handle(record)
        if self._late is not None and not self._late.is_set():
            return False
        self._lines.put((copy_context(), record, written := threading.Event()))
        if not written.wait(PATIENCE_S):
            self._late = written
            log.warning("log_handler_stalled", handler=self._handler.name)
        return True

    def _work(self) -> None:
        while True:
            self._write(*self._lines.get())  # keeps no record, whose error would keep its frames

    def _write(self, context: Context, record: logging.LogRecord, written: threading.Event) -> None:
        try:
            context.run(self._handle, record)
        except Exception:
            self._handler.handleError(record)
        finally:
            written.set()


def bound_handlers() -> None:
    """From here on a line holds this process up for `PATIENCE_S` at most, and later ones are dropped until it is
    written. Once, and not in a process that has to do without threads."""
    loggers = (logging.root, *logging.root.manager.loggerDict.values())
    for handler in {handler for logger in loggers for handler in getattr(logger, "handlers", ())}:
        # Only a configuration gives names. It has two streams to choose from, and both are shielded.
        if handler.name is not None and type(handler) is not logging.StreamHandler:
            with contextlib.suppress(RuntimeError):
                patches.apply("logging.bounded_wait", handler, handle=_Aside(handler).handle)


def guard_files() -> None:
    """For all handlers of files, also those that are made later."""
    patches.apply("logging.file_errors", logging.FileHandler, handle=_to_file_if_possible, _open=_open_file)


def _to_file_if_possible(handler: logging.FileHandler, record: logging.LogRecord) -> bool:
    """For the files of a logging configuration, such as vLLM reads. Python's handlers pass over errors as they write,
    but not as they open a file again after a rotation: that would end a rank, or a request, for a line of its log."""
    try:
        taken = logging.Handler.handle(handler, record)
    except OSError as error:
        if handler not in _UNWRITABLE:
            _UNWRITABLE.add(handler)
            log.warning("log_file_unwritable", file=handler.baseFilename, reason=error.strerror)
        return False
    if taken:
        _UNWRITABLE.discard(handler)
    return taken


def _open_file(handler: logging.FileHandler) -> io.TextIOWrapper:
    """Such a file may be /dev/stdout or /dev/stderr. They are sockets here, which cannot be opened by a name."""
    try:
        return _OPEN(handler)
    except OSError as error:
        for fd in (1, 2):
            if error.errno == errno.ENXIO and os.path.samestat(os.stat(handler.baseFilename), os.fstat(fd)):
                outlet: Any = Outlet(fd, loss_line)
                return io.TextIOWrapper(outlet, "utf-8", "backslashreplace")
        raise
