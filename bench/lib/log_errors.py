"""Defects that a daemon has got over by itself. No client notices them, so that only its log tells."""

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
    """What is said of each in a log of JSON lines: the first words, and the end, where a traceback has its error."""
    return [
        f"{found[0]} … {line[-MAX_LINE_CHARS:]}" for line in log.splitlines() if (found := ERROR_PATTERN.search(line))
    ]
