"""Structured logs: for people on a terminal, for the journal under systemd, as JSON lines elsewhere.

`ELASTIC_LOG_FORMAT=json|text|journal` decides otherwise.

The same lines as the daemon's, which structlog writes. Not structlog here: it, and what it imports, would take as much
memory as the rest of the watchdog.

Events for systemd's journal, for the watchdog and for the daemon.

Where standard error is the journal, each is one entry of its native protocol, with a field for each of the event's:
`journalctl ELASTIC_EVENT=rank_excluded ELASTIC_RANK=2`. What the journal does not take so is written as a line of text,
`<4>rank_excluded rank=2 reason="..."`, of which it takes the priority only (sd-daemon(3)): no event is lost. MESSAGE of
an entry is that line without its prefix: to be read as it is, and parsed, for each value is a bare word or JSON.
"""

from __future__ import annotations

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

SYSLOG_PRIORITIES = {"debug": 7, "info": 6, "warning": 4, "error": 3, "critical": 2}

JOURNAL_SOCKET = "/run/systemd/journal/socket"
JOURNAL_FIELD_PREFIX = "ELASTIC_"
"""Of the fields' names, so that none is taken for one of the journal's own."""

MAX_FIELD_NAME_LEN = 64
"""The journal drops a field with a longer one."""

_UNQUOTED_VALUE = re.compile(r"[\w./:@%+-]+", re.ASCII)
_INVALID_NAME_CHARS = re.compile(r"[^A-Z0-9_]")


def stderr_is_journal() -> bool:
    """Whether standard error is the stream that systemd connected to the journal, and not redirected since."""
    device, _, inode = os.environ.get("JOURNAL_STREAM", "").partition(":")
    try:
        found = os.fstat(sys.stderr.fileno())
    except (OSError, ValueError, AttributeError):  # closed, or no file at all
        return False
    return (device, inode) == (str(found.st_dev), str(found.st_ino))


def detect_log_format() -> str:
    """`text`, `json` or `journal`: what `ELASTIC_LOG_FORMAT` says, else what suits standard error."""
    if form := os.environ.get("ELASTIC_LOG_FORMAT"):
        return form
    if stderr_is_journal():
        return "journal"
    return "text" if sys.stderr.isatty() else "json"


def format_journal_line(event: str, level: str, fields: Mapping[str, Any]) -> str:
    """One line, whatever the values are."""
    return f"<{_syslog_priority(level)}>{_format_message(event, fields)}"


def send_to_journal(identifier: str, event: str, level: str, fields: Mapping[str, Any]) -> bool:
    """Hand it to the journal as one entry. False: it was not taken, and is to be written as a line.

    It never waits: a journal that does not read must not stop a control loop here.
    """
    entry = {
        "MESSAGE": _format_message(event, fields),
        "PRIORITY": str(_syslog_priority(level)),
        "SYSLOG_IDENTIFIER": identifier,
    }
    named = [
        (_field_name(name), value if isinstance(value, str) else _to_json(value)) for name, value in fields.items()
    ]
    datagram = b"".join(
        _encode_field(*field) for field in (*entry.items(), (f"{JOURNAL_FIELD_PREFIX}EVENT", event), *named)
    )
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.setblocking(False)
            sender.sendto(datagram, JOURNAL_SOCKET)
    except OSError:  # nobody listens, its queue is full, or the entry is too large for a datagram
        return False
    return True


def _encode_field(name: str, value: str) -> bytes:
    """As in https://systemd.io/JOURNAL_NATIVE_PROTOCOL: a value of several lines has its length before it."""
    data = value.encode(errors="backslashreplace")
    if b"\n" in data:
        return b"%s\n%s%s\n" % (name.encode(), len(data).to_bytes(8, "little"), data)
    return b"%s=%s\n" % (name.encode(), data)


def _field_name(key: str) -> str:
    return (JOURNAL_FIELD_PREFIX + _INVALID_NAME_CHARS.sub("_", key.upper()))[:MAX_FIELD_NAME_LEN]


def _syslog_priority(level: str) -> int:
    return SYSLOG_PRIORITIES.get(level, 6)


def _format_message(event: str, fields: Mapping[str, Any]) -> str:
    return _join_lines(event) + "".join(f" {name}={_format_value(value)}" for name, value in fields.items())


def _format_value(value: Any) -> str:
    return value if isinstance(value, str) and _UNQUOTED_VALUE.fullmatch(value) else _join_lines(_to_json(value))


def _to_json(value: Any) -> str:
    return json.dumps(value, default=str, ensure_ascii=False, separators=(",", ":"))


def _join_lines(text: str) -> str:
    return " ".join(text.splitlines())


class LogLevel(IntEnum):
    """With the aliases of Python's logging: the daemon takes them, and hands its level on to its watchdog."""

    NOTSET = 0
    DEBUG = 10
    INFO = 20
    WARNING = WARN = 30
    ERROR = 40
    CRITICAL = FATAL = 50


LOG_FORMATS = ("json", "text", "journal")


class Logger:
    """Events go to standard error: a stable snake_case name plus fields."""

    def __init__(self) -> None:
        self.level = LogLevel.INFO
        self.format = "json"
        self.use_journal = False
        """Whether the journal is at the other end, and takes entries."""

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
    """The line of an event."""
    now, loud = datetime.now(UTC).isoformat().replace("+00:00", "Z"), level.name.lower()
    if fmt == "journal":
        return format_journal_line(event, loud, fields)
    if fmt == "text":
        return f"{now} [{loud:<8}] {event:<30}" + "".join(f" {name}={value}" for name, value in fields.items())
    return json.dumps({**fields, "event": event, "level": loud, "timestamp": now}, default=repr)


def format_lines_lost(count: int, reason: str) -> bytes:
    """Stands in a log where lines are missing."""
    fields = {"count": count, "reason": reason}
    return f"{format_log_line(detect_log_format(), LogLevel.WARNING, 'log_lines_lost', fields)}\n".encode()


def configure_logging() -> None:
    """As the environment says, and so that a log that nobody reads stops nobody. Idempotent.

    Raises OptionError for what is no level or format.
    """
    level, form = os.environ.get("ELASTIC_LOG_LEVEL", "info"), os.environ.get("ELASTIC_LOG_FORMAT") or "json"
    if level.upper() not in LogLevel.__members__:
        raise OptionError(f"ELASTIC_LOG_LEVEL: expected debug, info, warning, error or critical (got {level!r})")
    if form not in LOG_FORMATS:
        raise OptionError(f"ELASTIC_LOG_FORMAT: expected json, text or journal (got {form!r})")
    from watchdog.system.output import (
        redirect_to_relay,  # not at the top: the relay, which uses this module too, needs none of it
    )
    from watchdog.system.threads import disable_blocking_vfork

    disable_blocking_vfork()
    redirect_to_relay(format_lines_lost, restart_in_thread=True)
    log.level, log.format = LogLevel[level.upper()], detect_log_format()
    log.use_journal = log.format == "journal" and stderr_is_journal()
