"""Structured logging: text on a terminal, journal entries under systemd, and JSON lines elsewhere.

`ELASTIC_LOG_FORMAT=json|text|journal` overrides the format. `watchdog` is imported lazily, so that `serve` can report
a clear error if the unrelated PyPI package of that name shadows it.
"""

import json
import logging
import os
import sys
from dataclasses import dataclass

import structlog

_PROCESS_FIELDS: dict[str, object] = {}


def bind_process_fields(**fields: object) -> None:
    """Add default fields to every later log line of this process. Context variables would not reach new threads."""
    _PROCESS_FIELDS.update(fields)


def _add_process_fields(_: object, __: str, event: structlog.types.EventDict) -> structlog.types.EventDict:
    return {**_PROCESS_FIELDS, **event}


def configure_logging(level: str | None = None) -> None:
    """Configure structlog to write to standard error. Can be called repeatedly.

    The call at process start passes no `level`. It reads the level from the environment, and also protects the process
    from log readers that block or fail.
    """
    from watchdog.system.logs import detect_log_format, format_lines_lost
    from watchdog.system.output import redirect_to_relay

    if level is None:
        from elastic_daemon.telemetry.log_handlers import patch_file_handlers

        redirect_to_relay(format_lines_lost)
        patch_file_handlers()
    threshold = logging.getLevelNamesMapping()[(level or os.environ.get("ELASTIC_LOG_LEVEL", "info")).upper()]
    structlog.configure(
        processors=[
            _add_process_fields,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            *_make_renderers(detect_log_format()),
        ],
        wrapper_class=structlog.make_filtering_bound_logger(threshold),
        logger_factory=structlog.WriteLoggerFactory(sys.stderr),
        cache_logger_on_first_use=False,
    )


def _make_renderers(format_name: str) -> tuple[structlog.types.Processor, ...]:
    if format_name == "text":
        return _make_text_renderers()
    renderer = _make_journal_renderer() if format_name == "journal" else structlog.processors.JSONRenderer()
    return structlog.processors.format_exc_info, renderer


@dataclass(frozen=True)
class _Formatted:
    """A value that the console renderer prints as it is. It would escape the backslashes of a string again."""

    text: str

    def __repr__(self) -> str:
        return self.text


def _make_text_renderers() -> tuple[structlog.types.Processor, ...]:
    """Escape the fields before rendering, which adds the control characters of colors."""
    from watchdog.system.terminal import escape_controls, format_traceback

    def escape_value(value: object) -> object:
        if isinstance(value, str) and not value.isprintable():
            return _Formatted(escape_controls(json.dumps(value, ensure_ascii=False)))
        return value if isinstance(value, str) else _Formatted(escape_controls(repr(value)))

    def escape_fields(_: object, __: str, event: structlog.types.EventDict) -> structlog.types.EventDict:
        return {name: value if name == "exc_info" else escape_value(value) for name, value in event.items()}

    return (
        escape_fields,
        structlog.processors.ExceptionRenderer(lambda exc_info: format_traceback(exc_info[1])),
        structlog.dev.ConsoleRenderer(colors=sys.stderr.isatty() and not os.environ.get("NO_COLOR")),
    )


def _make_journal_renderer() -> structlog.types.Processor:
    """Send entries to the journal's socket if standard error is the journal. Otherwise, or on failure, format lines."""
    from watchdog.system.logs import format_journal_line, send_to_journal, stderr_is_journal

    use_socket = stderr_is_journal()

    def render(_: object, __: str, event: structlog.types.EventDict) -> str:
        fields = {key: value for key, value in event.items() if key not in ("event", "level", "timestamp")}
        entry = str(event["event"]), event["level"], fields
        if use_socket and send_to_journal("elastic-daemon", *entry):
            raise structlog.DropEvent
        return format_journal_line(*entry)

    return render
