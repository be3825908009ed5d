"""Escapes control characters in the log records of vLLM and other libraries, which quote clients' text as it came."""

import contextlib
import logging
from collections.abc import Callable, Iterator
from typing import Any

from watchdog.system.terminal import escape_controls, format_traceback

TABLE_LOGGERS = frozenset({"vllm.v1.metrics.loggers", "vllm.model_executor.model_loader.base_loader"})
"""These print tables on request, and never a client's text."""

MAX_ESCAPED_CHARS = 1 << 16
"""Text that needs escaping is cut off here, because a client could send millions of control characters."""


def escape_log_records() -> None:
    """Escape all later records of this process and its forks, whichever loggers and handlers are configured."""
    logging.setLogRecordFactory(_with_escaping(logging.getLogRecordFactory()))


def _with_escaping(factory: Callable[..., logging.LogRecord]) -> Callable[..., logging.LogRecord]:
    def make_record(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = factory(*args, **kwargs)
        if record.name not in TABLE_LOGGERS:
            with contextlib.suppress(Exception):  # handlers report a record that cannot be formatted, without raising
                _escape_record(record)
        return record

    return make_record


def _escape_record(record: logging.LogRecord) -> None:
    if not (message := record.getMessage()).isprintable():
        record.msg, record.args = escape_controls(message[:MAX_ESCAPED_CHARS].strip("\n")), ()
    error = record.exc_info[1] if record.exc_info else None
    if error is not None and not all(str(link).isprintable() for link in _iter_chain(error, set())):
        # Formatters use this text in place of their own. Formatting is slow, and a filter may yet drop the record.
        record.exc_text = format_traceback(error, MAX_ESCAPED_CHARS)


def _iter_chain(error: BaseException | None, seen: set[int]) -> Iterator[BaseException]:
    if error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        for linked in (error.__cause__, error.__context__, *members):
            yield from _iter_chain(linked, seen)
