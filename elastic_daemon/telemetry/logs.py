"""Structured logs: for people on a terminal, for the journal under systemd, as JSON lines elsewhere.

`ELASTIC_LOG_FORMAT=json|text|journal` decides otherwise.
"""

from __future__ import annotations

import logging
import os
import sys
from typing import Any

import structlog

_PROCESS_FIELDS: dict[str, object] = {}


def bind_process_fields(**fields: object) -> None:
    """Have each line that this process logs from now on say this, in whatever thread. What a line itself says wins.

    Context variables would not do: a thread begins without those of its parent.
    """
    _PROCESS_FIELDS.update(fields)


def _add_process_fields(_: object, __: str, event: structlog.types.EventDict) -> structlog.types.EventDict:
    return {**_PROCESS_FIELDS, **event}


def configure_logging(level: str | None = None) -> None:
    """Events go to standard error: a stable snake_case name plus fields. Idempotent.

    Without a `level`, at the start of a process: the environment has it, and from here on nobody who writes a log has
    to wait for its reader, or can fail at it.
    """
    from watchdog.system.logs import (
        detect_log_format,  # not at the top: `serve` says it clearly where another `watchdog` is
        format_lines_lost,
    )
    from watchdog.system.output import redirect_to_relay

    if level is None:
        from elastic_daemon.telemetry.log_handlers import patch_file_handlers  # it needs `watchdog` too

        redirect_to_relay(format_lines_lost)
        patch_file_handlers()
    threshold = logging.getLevelNamesMapping()[(level or os.environ.get("ELASTIC_LOG_LEVEL", "info")).upper()]
    structlog.configure(
        processors=[
            _add_process_fields,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info,
            _make_renderer(detect_log_format()),
        ],
        wrapper_class=structlog.make_filtering_bound_logger(threshold),
        logger_factory=structlog.WriteLoggerFactory(sys.stderr),
        cache_logger_on_first_use=False,
    )


def _make_renderer(format_name: str) -> structlog.types.Processor:
    if format_name == "journal":
        from watchdog.system.logs import stderr_is_journal

        return _send_to_journal if stderr_is_journal() else _render_for_journal
    if format_name == "text":
        return structlog.dev.ConsoleRenderer(colors=sys.stderr.isatty() and not os.environ.get("NO_COLOR"))
    return structlog.processors.JSONRenderer()


def _send_to_journal(logger: object, method: str, event: structlog.types.EventDict) -> str:
    from watchdog.system.logs import send_to_journal

    if send_to_journal("elastic-daemon", *_split_event(event)):
        raise structlog.DropEvent
    return _render_for_journal(logger, method, event)


def _render_for_journal(_: object, __: str, event: structlog.types.EventDict) -> str:
    from watchdog.system.logs import format_journal_line

    return format_journal_line(*_split_event(event))


def _split_event(event: structlog.types.EventDict) -> tuple[str, str, dict[str, Any]]:
    """Event, level and fields. The journal has the time of its own."""
    own = ("event", "level", "timestamp")
    return str(event["event"]), event["level"], {k: v for k, v in event.items() if k not in own}
