"""Defects that a daemon has got over by itself. No client notices them, so that only its log tells."""

from __future__ import annotations

import re

EVENTS = ("supervisor_failed", "chore_failed", "task_failed", "control_thread_failed", "request_not_added")
OF_LIBRARIES = (
    "Unhandled exception in client_connected_cb",
    "Task exception was never retrieved",
    "Exception in callback",
    "Exception in thread",
    "Exception in ASGI application",
)
SIGN = re.compile("|".join([*(f'"event": "{name}"' for name in EVENTS), *OF_LIBRARIES]))
SHOWN = 600


def defects_in(log: str) -> list[str]:
    """What is said of each in a log of JSON lines: the first words, and the end, where a traceback has its error."""
    return [f"{found[0]} … {line[-SHOWN:]}" for line in log.splitlines() if (found := SIGN.search(line))]
