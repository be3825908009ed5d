"""Which rank gets a request. Pure.

Ranks step together, so that all clients wait for the one with the longest prompts to compute, and a request that finds
no room on its rank waits although another one has some. With short prompts and room to spare, only the number of
requests tells ranks apart.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

FULL = 0.9
"""The share of a KV cache beyond which running requests need the rest to grow."""


@dataclass(frozen=True)
class Capacity:
    """Of a rank: requests that run at once, tokens of a step, and tokens of its KV cache, if it has one."""

    seats: int
    step: int
    cache: int | None = None


@dataclass(slots=True)
class Burden:
    """Of a rank. `backlog`: tokens of its requests that it has yet to give a token, whatever the prefix cache has of
    them. `usage`: the share of its KV cache that requests held in its last step."""

    capacity: Capacity | None = None
    requests: int = 0
    backlog: int = 0
    usage: float = 0.0

    def with_one_more(self, tokens: int) -> tuple[float, ...]:
        """Less is better: seats that lack, room in the cache that lacks, steps that come first, requests."""
        if (capacity := self.capacity) is None:
            return 0, 0, 0, self.requests
        overflow = 0.0
        if capacity.cache:
            usage = self.usage if self.requests else 0.0  # an idle rank says nothing new
            overflow = self.backlog + tokens - (FULL - usage) * capacity.cache
        unseated = self.requests + 1 - capacity.seats
        return max(0, unseated), max(0, overflow), self.backlog // capacity.step, self.requests


class Burdens(defaultdict[int, Burden]):
    """By incarnation."""

    def __init__(self) -> None:
        super().__init__(Burden)

    def least(self, incarnations: Sequence[int], tokens: int = 0) -> int:
        """For a request of so many tokens. Ties go to the one listed first."""
        return min(incarnations, key=lambda incarnation: self[incarnation].with_one_more(tokens))
