"""Finds bugs and false alarms that a daemon survived. Clients do not notice them, so they only show in its log."""

import re
from collections.abc import Collection

ERROR_EVENTS = ("supervisor_failed", "chore_failed", "task_failed", "control_thread_failed", "request_not_added")
LIBRARY_ERROR_MESSAGES = (
    "Unhandled exception in client_connected_cb",
    "Task exception was never retrieved",
    "Exception in callback",
    "Exception in thread",
    "Exception in ASGI application",
)
INTEGRITY_ALARMS = ("corruption_detected", "audit_inconclusive", "non_finite_logits")
"""Events that are false alarms, unless corruption was injected or a request overflows on purpose."""
MAX_LINE_CHARS = 600


def find_logged_errors(log: str, expected: Collection[str] = ()) -> list[str]:
    """Return the matched text and the end of each error line, where a traceback names its exception.

    The events in `expected` are not errors.
    """
    events = (f'"event": "{name}"' for name in (*ERROR_EVENTS, *INTEGRITY_ALARMS) if name not in expected)
    pattern = re.compile("|".join([*events, *LIBRARY_ERROR_MESSAGES]))
    matches = filter(None, map(pattern.search, log.splitlines()))
    return [f"{match[0]} … {match.string[-MAX_LINE_CHARS:]}" for match in matches]
