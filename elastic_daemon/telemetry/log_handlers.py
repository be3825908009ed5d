"""Handlers of a logging configuration, such as vLLM reads. They write for as long as it takes: to a syslog that stands
still, a pipe that nobody reads, or a file on storage that hangs. Ranks and front end do not wait that long."""

from __future__ import annotations

import contextlib
import logging
import os
import threading
from contextvars import Context, copy_context
from queue import SimpleQueue

import structlog

from watchdog.output import PATIENCE_S

log = structlog.get_logger(__name__)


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
                handler.handle = _Aside(handler).handle
