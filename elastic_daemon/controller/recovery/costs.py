"""The account of what each rank costs its group: the time that the others lose to it.

A rank of a group of N contributes an Nth of the time in which it serves without being suspect, and that pays its
account off. So only a rank that keeps costing more reaches the limit, and no single fault or token decides anything.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from elastic_daemon.controller.policy import Policy, exponential_backoff

MAX_LOST_S: Final = 9.0
"""A rank that could not be spared must still be able to pay its account off."""
FORGIVEN_AFTER_S: Final = 3600.0
"""Since the last backoff has ended. The next one is then as short as the first."""


@dataclass
class _Entry:
    lost_s: float = 0.0
    removals: int = 0
    backoff_until: float = float("-inf")
    reason: str = ""


class CostAccount:
    def __init__(self) -> None:
        self._entries: dict[int, _Entry] = {}

    def charge(self, rank: int, seconds: float, reason: str) -> None:
        entry = self._entries.setdefault(rank, _Entry())
        entry.lost_s, entry.reason = min(entry.lost_s + seconds, MAX_LOST_S), reason

    def credit(self, ranks: Collection[int], seconds: float, now: float) -> None:
        for rank in self._entries.keys() & ranks:
            entry = self._entries[rank]
            entry.lost_s = max(entry.lost_s - seconds, 0.0)
            if not entry.lost_s and now > entry.backoff_until + FORGIVEN_AFTER_S:
                del self._entries[rank]

    def lost_s(self, rank: int) -> float:
        return self._entries[rank].lost_s if rank in self._entries else 0.0

    def worth(self, rank: int) -> int:
        """Return a weight by which the number of ranks decides, and their costs only break a tie."""
        return 10_000 - round(self.lost_s(rank))

    def is_over_limit(self, rank: int, policy: Policy) -> bool:
        return self.lost_s(rank) > policy.cost_limit_s

    def back_off(self, rank: int, now: float, policy: Policy) -> int:
        """Keep a rank out for longer than last time, and count that. It returns with its account at the limit."""
        entry = self._entries[rank]
        entry.backoff_until = now + exponential_backoff(
            policy.cost_backoff_s, entry.removals, policy.max_join_backoff_s
        )
        entry.lost_s, entry.removals = policy.cost_limit_s, entry.removals + 1
        return entry.removals

    def backoff_until(self, rank: int) -> float:
        return self._entries[rank].backoff_until if rank in self._entries else float("-inf")

    def describe(self, rank: int) -> str:
        return f"it costs the group more than it contributes: {self._entries[rank].reason}"

    def forget(self, rank: int) -> None:
        self._entries.pop(rank, None)

    def save(self) -> dict[int, tuple[int, str]]:
        return {rank: (entry.removals, entry.reason) for rank, entry in self._entries.items() if entry.removals}

    def restore(self, saved: Mapping[int, tuple[int, str]], now: float, policy: Policy) -> None:
        """Times do not carry over to another head, so a rank that has just failed gets the shortest backoff."""
        for rank, (removals, reason) in saved.items():
            self._entries[rank] = _Entry(policy.cost_limit_s, removals, now + policy.cost_backoff_s, reason)
