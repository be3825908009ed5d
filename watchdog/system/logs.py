"""Structured logging: text on a terminal, journal entries under systemd, and JSON lines otherwise.

`ELASTIC_LOG_FORMAT` overrides the choice. The lines match those that the daemon writes with structlog, which is not
used here because it would double the watchdog's memory use.

The daemon shares the journal code. Each event is one native entry with its own fields, for queries such as
`journalctl ELASTIC_EVENT=rank_excluded ELASTIC_RANK=2`. If the journal rejects an entry, the event is written to stderr
as `<4>rank_excluded rank=2 reason="..."` (see sd-daemon(3)). An entry's MESSAGE is that line without the priority. It
can be parsed, because each value is a bare word or JSON.
"""

import json
import os
import re
import socket
import sys
from collections.abc import Mapping
from datetime import UTC, datetime
from enum import IntEnum
from typing import Any

from watchdog.errors import OptionError
from watchdog.system.terminal import escape_controls

SYSLOG_PRIORITIES = {"debug": 7, "info": 6, "warning": 4, "error": 3, "critical": 2}

JOURNAL_SOCKET = "/run/systemd/journal/socket"
JOURNAL_FIELD_PREFIX = "ELASTIC_"  # avoids collisions with the journal's own fields
MAX_FIELD_NAME_LEN = 64  # the journal drops fields with longer names

_UNQUOTED_VALUE = re.compile(r"[\w./:@%+-]+", re.ASCII)
_INVALID_NAME_CHARS = re.compile(r"[^A-Z0-9_]")


def stderr_is_journal() -> bool:
    """Return whether stderr is still the stream that systemd connected to the journal."""
    try:
        stat = os.fstat(sys.stderr.fileno())
    except (OSError, ValueError, AttributeError):  # closed, or not a file
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{stat.st_dev}:{stat.st_ino}"


def detect_log_format() -> str:
    """Return `ELASTIC_LOG_FORMAT` if it is set, or else the format that suits stderr."""
    if fmt := os.environ.get("ELASTIC_LOG_FORMAT"):
        return fmt
    if stderr_is_journal():
        return "journal"
    return "text" if sys.stderr.isatty() else "json"


def format_journal_line(event: str, level: str, fields: Mapping[str, Any]) -> str:
    """Format an event as a single line with a syslog priority prefix."""
    return f"<{SYSLOG_PRIORITIES.get(level, 6)}>{_format_message(event, fields)}"


def send_to_journal(identifier: str, event: str, level: str, fields: Mapping[str, Any]) -> bool:
    """Send an event as one native journal entry. Return False if the caller must write it as a line instead.

    This never blocks, so that a stalled journal cannot stop a control loop.
    """
    entry = [
        ("MESSAGE", _format_message(event, fields)),
        ("PRIORITY", str(SYSLOG_PRIORITIES.get(level, 6))),
        ("SYSLOG_IDENTIFIER", identifier),
        (_field_name("event"), event),
        *((_field_name(name), value if isinstance(value, str) else _to_json(value)) for name, value in fields.items()),
    ]
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.setblocking(False)
            sender.sendto(b"".join(_encode_field(*field) for field in entry), JOURNAL_SOCKET)
    except OSError:  # no listener, a full queue, or an entry that is too large for a datagram
        return False
    return True


def _encode_field(name: str, value: str) -> bytes:
    """Encode a field as in https://systemd.io/JOURNAL_NATIVE_PROTOCOL. Multi-line values are length-prefixed."""
    data = value.encode(errors="backslashreplace")
    if b"\n" in data:
        return b"%s\n%s%s\n" % (name.encode(), len(data).to_bytes(8, "little"), data)
    return b"%s=%s\n" % (name.encode(), data)


def _field_name(key: str) -> str:
    return (JOURNAL_FIELD_PREFIX + _INVALID_NAME_CHARS.sub("_", key.upper()))[:MAX_FIELD_NAME_LEN]


def _format_message(event: str, fields: Mapping[str, Any]) -> str:
    return escape_controls(event + "".join(f" {name}={_format_value(value)}" for name, value in fields.items()))


def _format_value(value: Any) -> str:
    return value if isinstance(value, str) and _UNQUOTED_VALUE.fullmatch(value) else _to_json(value)


def _to_json(value: Any) -> str:
    return json.dumps(value, default=str, ensure_ascii=False, separators=(",", ":"))


class LogLevel(IntEnum):
    """A log level. The aliases of `logging` are included, because the daemon accepts them and passes its level on."""

    NOTSET = 0
    DEBUG = 10
    INFO = 20
    WARNING = WARN = 30
    ERROR = 40
    CRITICAL = FATAL = 50


LOG_FORMATS = ("json", "text", "journal")


class Logger:
    """Writes events, each a stable snake_case name with fields, to the journal or stderr."""

    def __init__(self) -> None:
        self.level = LogLevel.INFO
        self.format = "json"
        self.use_journal = False

    def info(self, event: str, **fields: Any) -> None:
        self._write(LogLevel.INFO, event, fields)

    def warning(self, event: str, **fields: Any) -> None:
        self._write(LogLevel.WARNING, event, fields)

    def error(self, event: str, **fields: Any) -> None:
        self._write(LogLevel.ERROR, event, fields)

    def _write(self, level: LogLevel, event: str, fields: dict[str, Any]) -> None:
        if level < self.level:
            return
        if self.use_journal and send_to_journal("elastic-watchdog", event, level.name.lower(), fields):
            return
        sys.stderr.write(format_log_line(self.format, level, event, fields) + "\n")
        sys.stderr.flush()


log = Logger()


def format_log_line(fmt: str, level: LogLevel, event: str, fields: Mapping[str, Any]) -> str:
    timestamp, level_name = datetime.now(UTC).isoformat().replace("+00:00", "Z"), level.name.lower()
    if fmt == "journal":
        return format_journal_line(event, level_name, fields)
    if fmt == "text":
        pairs = "".join(f" {name}={value}" for name, value in fields.items())
        return escape_controls(f"{timestamp} [{level_name:<8}] {event:<30}{pairs}")
    return json.dumps({**fields, "event": event, "level": level_name, "timestamp": timestamp}, default=repr)


def format_lines_lost(count: int, reason: str) -> bytes:
    """Return the log line that stands in for `count` dropped lines."""
    fields = {"count": count, "reason": reason}
    return f"{format_log_line(detect_log_format(), LogLevel.WARNING, 'log_lines_lost', fields)}\n".encode()


def configure_logging() -> None:
    """Configure logging from the environment, and start the relay so that an unread log blocks nothing. Idempotent.

    Raise OptionError for an invalid level or format.
    """
    level, fmt = os.environ.get("ELASTIC_LOG_LEVEL", "info"), os.environ.get("ELASTIC_LOG_FORMAT") or "json"
    if level.upper() not in LogLevel.__members__:
        raise OptionError(f"ELASTIC_LOG_LEVEL: expected debug, info, warning, error or critical (got {level!r})")
    if fmt not in LOG_FORMATS:
        raise OptionError(f"ELASTIC_LOG_FORMAT: expected json, text or journal (got {fmt!r})")
    # Imported late, because the relay process uses this module but needs neither of these.
    from watchdog.system.output import redirect_to_relay

    redirect_to_relay(format_lines_lost, restart_in_thread=True)
    log.level, log.format = LogLevel[level.upper()], detect_log_format()
    log.use_journal = log.format == "journal" and stderr_is_journal()
