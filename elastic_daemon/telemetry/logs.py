"""Structured logs: for people on a terminal, for the journal under systemd, as JSON lines elsewhere.

`ELASTIC_LOG_FORMAT=json|text|journal` decides otherwise.
"""

from __future__ import annotations

import logging
import os
import sys
from typing import Any

import structlog

_PROCESS: dict[str, object] = {}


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
        from elastic_daemon.telemetry.log_handlers import guard_files  # it needs `watchdog` too

        shield(loss_line)
        guard_files()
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
