"""Finds bugs that a daemon survived. Clients do not notice them, so they only show in its log."""

from __future__ import annotations

import re

ERROR_EVENTS = ("supervisor_failed", "chore_failed", "task_failed", "control_thread_failed", "request_not_added")
LIBRARY_ERROR_MESSAGES = (
    "Unhandled exception in client_connected_cb",
    "Task exception was never retrieved",
    "Exception in callback",
    "Exception in thread",
    "Exception in ASGI application",
)
ERROR_PATTERN = re.compile("|".join([*(f'"event": "{name}"' for name in ERROR_EVENTS), *LIBRARY_ERROR_MESSAGES]))
MAX_LINE_CHARS = 600


def find_logged_errors(log: str) -> list[str]:
    """Return the matched text and the end of each error line, where a traceback names its exception."""
    matches = filter(None, map(ERROR_PATTERN.search, log.splitlines()))
    return [f"{match[0]} … {match.string[-MAX_LINE_CHARS:]}" for match in matches]
