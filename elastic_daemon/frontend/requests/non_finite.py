"""Decides what happens to a request whose logits were NaN or infinite. It has no I/O and no clock.

The cause is corrupted weights, a transient fault, or an overflow that the request itself provokes. So the request is
suspended until all ranks have been checked. If they are repaired instead, it just continues. After a clean check it
gets a strike, and is retried on another rank without cached blocks. It fails if that retry and its check end alike.
"""

from collections import Counter
from dataclasses import dataclass
from typing import Any

from elastic_daemon.frontend.requests.ledger import Ledger
from elastic_daemon.frontend.requests.ledger_entry import LedgerEntry, Strike

OVERFLOW_REASON = (
    "the model's logits for it were NaN or infinite in two attempts, and no damaged weights were found. Its input or "
    "output probably overflows the model's data type"
)
TIMEOUT_REASON = "its logits were NaN or infinite, and the ranks were not checked within the hold timeout"


@dataclass
class _Wait:
    entry: LedgerEntry[Any]
    incarnation: int  # that computed the logits
    serial: int  # of the first check request that follows them
    since: float
    is_decisive: bool  # a clean check fails the request


class NonFiniteRetries:
    """Methods that return request ids have removed them from the ledger, and the caller must fail them."""

    def __init__(self, ledger: Ledger[Any], last_serial: int = 0) -> None:
        """`last_serial` must cover the serials of any previous front end, whose answers may arrive here."""
        self._ledger = ledger
        self._waits: list[_Wait] = []  # oldest first, including those of requests that have since been aborted
        self._serial = last_serial
        self._is_sent = True
        self._outcomes: Counter[str] = Counter()

    def on_non_finite(self, entry: LedgerEntry[Any], now: float) -> None:
        """Suspend a request whose current attempt has ended with non-finite logits."""
        assert entry.owner is not None
        self._waits.append(_Wait(entry, entry.owner, self._serial + 1, now, entry.has_strike))
        self._ledger.suspend(entry)

    def pop_check_request(self) -> int | None:
        """Return the serial of a check request to send now, if any. All requests since the last call share it."""
        if not self._waits or (self._is_sent and self._waits[-1].serial <= self._serial):
            return None
        self._serial, self._is_sent = self._waits[-1].serial, True
        return self._serial

    def repeat_check_request(self) -> None:
        """Call this when the supervisor may have lost the last request."""
        self._is_sent = False

    def on_check_finished(self, serial: int) -> list[str]:
        """Apply a clean check, and return the requests that overflow."""
        failed = []
        for wait in self._pop_waits(sum(wait.serial <= serial for wait in self._waits)):
            entry = wait.entry
            if wait.is_decisive:
                failed.append(entry.request_id)
                self._ledger.remove(entry.request_id)
            else:
                entry.strike = Strike(wait.incarnation, len(entry.output_token_ids))
                self._ledger.unsuspend(entry)
            self._outcomes["failed" if wait.is_decisive else "retried"] += 1
        return failed

    def on_ranks_lost(self) -> None:
        """A rank that has left may have been the cause, and no check can show that any more."""
        for wait in self._waits:
            wait.is_decisive = False

    def on_repair(self) -> None:
        """Apply a new cache generation. The corruption explains all non-finite logits so far."""
        for entry in self._ledger.entries:
            entry.strike = None
        for wait in self._pop_waits(len(self._waits)):
            self._ledger.unsuspend(wait.entry)
            self._outcomes["repaired"] += 1

    def expire(self, deadline: float) -> list[str]:
        """Return the requests that have been waiting since before `deadline`."""
        expired = self._pop_waits(sum(wait.since < deadline for wait in self._waits))
        for wait in expired:
            self._ledger.remove(wait.entry.request_id)
            self._outcomes["timed_out"] += 1
        return [wait.entry.request_id for wait in expired]

    def pop_outcomes(self) -> dict[str, int]:
        """Return how the waits since the last call have ended."""
        outcomes, self._outcomes = self._outcomes, Counter()
        return dict(outcomes)

    def _pop_waits(self, count: int) -> list[_Wait]:
        """End the oldest waits, and return those whose client is still there."""
        ended, self._waits = self._waits[:count], self._waits[count:]
        waits = [wait for wait in ended if self._ledger.get(wait.entry.request_id) is wait.entry]
        self._outcomes += Counter(aborted=count - len(waits))
        return waits
