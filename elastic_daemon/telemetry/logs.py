"""Structured logs: for people on a terminal, for the journal under systemd, as JSON lines elsewhere.

`ELASTIC_LOG_FORMAT=json|text|journal` decides otherwise.
"""

from __future__ import annotations

import errno
import io
import logging
import os
import sys
from typing import Any
from weakref import WeakSet

import structlog

log = structlog.get_logger(__name__)

_PROCESS: dict[str, object] = {}
_UNWRITABLE: WeakSet[logging.FileHandler] = WeakSet()
_OPEN = logging.FileHandler._open


def bind_process(**fields: object) -> None:
    """Have each line that this process logs from now on say this, in whatever thread. What a line itself says wins.

    Context variables would not do: a thread begins without those of its parent.
    """
    _PROCESS.update(fields)


def _add_process(_: object, __: str, event: structlog.types.EventDict) -> structlog.types.EventDict:
    return {**_PROCESS, **event}


def configure_logging(level: str | None = None) -> None:
    """Events go to standard error: a stable snake_case name plus fields. Idempotent.

    Without a `level`, at the start of a process: the environment has it, and from here on nobody who writes a log has
    to wait for its reader, or can fail at it.
    """
    from watchdog.journal import log_format  # not at the top: `serve` says it clearly where another `watchdog` is
    from watchdog.logs import loss_line
    from watchdog.output import shield

    if level is None:
        shield(loss_line)
        logging.FileHandler.handle = _to_file_if_possible  # type: ignore[method-assign,assignment]
        logging.FileHandler._open = _open_file  # type: ignore[method-assign,assignment]
    threshold = logging.getLevelNamesMapping()[(level or os.environ.get("ELASTIC_LOG_LEVEL", "info")).upper()]
    structlog.configure(
        processors=[
            _add_process,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info,
            _renderer(log_format()),
        ],
        wrapper_class=structlog.make_filtering_bound_logger(threshold),
        logger_factory=structlog.WriteLoggerFactory(sys.stderr),
        cache_logger_on_first_use=False,
    )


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
    from watchdog.logs import loss_line
    from watchdog.output import Outlet

    try:
        return _OPEN(handler)
    except OSError as error:
        for fd in (1, 2):
            if error.errno == errno.ENXIO and os.path.samestat(os.stat(handler.baseFilename), os.fstat(fd)):
                outlet: Any = Outlet(fd, loss_line)
                return io.TextIOWrapper(outlet, "utf-8", "backslashreplace")
        raise


def _renderer(form: str) -> structlog.types.Processor:
    if form == "journal":
        from watchdog.journal import stderr_is_journal

        return _enter_into_journal if stderr_is_journal() else _render_for_journal
    if form == "text":
        return structlog.dev.ConsoleRenderer(colors=sys.stderr.isatty() and not os.environ.get("NO_COLOR"))
    return structlog.processors.JSONRenderer()


def _enter_into_journal(logger: object, method: str, event: structlog.types.EventDict) -> str:
    from watchdog.journal import send

    if send("elastic-daemon", *_parts(event)):
        raise structlog.DropEvent
    return _render_for_journal(logger, method, event)


def _render_for_journal(_: object, __: str, event: structlog.types.EventDict) -> str:
    from watchdog.journal import journal_line

    return journal_line(*_parts(event))


def _parts(event: structlog.types.EventDict) -> tuple[str, str, dict[str, Any]]:
    """Event, level and fields. The journal has the time of its own."""
    own = ("event", "level", "timestamp")
    return str(event["event"]), event["level"], {k: v for k, v in event.items() if k not in own}
