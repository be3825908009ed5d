"""Decides what becomes of streams that have delivered tokens from a time of corruption.

Such tokens cannot be recalled, but may well be right: much damage changes no token. So the repaired group generates
them again, unseen by the client. The stream continues if all are the same, and otherwise ends with an error.
"""

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import Any

from elastic_daemon.frontend.requests.ledger_entry import LedgerEntry, Trust


def mark_progress(entries: Iterable[LedgerEntry[Any]], now: float) -> None:
    """Record how many tokens each request has by now. Call this periodically."""
    for entry in entries:
        if count := len(entry.output_token_ids):
            trust = entry.trust = entry.trust or Trust()
            if not trust.counts or trust.counts[-1] != count:
                trust.times.append(now)
                trust.counts.append(count)


def roll_back(entry: LedgerEntry[Any], since: float) -> bool:
    """Make the tokens that may be from after `since` unconfirmed. Return whether the request now has any such."""
    trust = entry.trust = entry.trust or Trust()
    marks = bisect_right(trust.times, since)
    trusted = trust.counts[marks - 1] if marks else 0
    trust.unconfirmed = entry.output_token_ids[trusted:] + (trust.unconfirmed or array("i")) or None
    del entry.output_token_ids[trusted:], trust.times[marks:], trust.counts[marks:]
    return trust.unconfirmed is not None


def is_unconfirmed(entry: LedgerEntry[Any]) -> bool:
    return entry.trust is not None and entry.trust.unconfirmed is not None


def confirm(entry: LedgerEntry[Any], tokens: Sequence[int], finished: bool) -> int | None:
    """Compare the next tokens with the unconfirmed ones. Return how many the client has, or None if they differ."""
    assert entry.trust is not None and entry.trust.unconfirmed is not None
    expected, remaining = entry.trust.unconfirmed[: len(tokens)], entry.trust.unconfirmed[len(tokens) :]
    if list(expected) != list(tokens[: len(expected)]) or (finished and remaining):
        return None
    entry.trust.unconfirmed = remaining or None
    return len(expected)
