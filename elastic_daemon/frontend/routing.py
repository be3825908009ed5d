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
    them. Of its last step: so many requests were `running`, and held this share of its KV cache, `usage`."""

    capacity: Capacity | None = None
    requests: int = 0
    backlog: int = 0
    running: int = 0
    usage: float = 0.0

    def with_one_more(self, tokens: int) -> tuple[float, ...]:
        """Less is better: seats that lack, the share of the cache that lacks, steps that come first, requests."""
        capacity, requests = self.capacity, self.requests
        if capacity is None:
            return 0, 0, 0, requests
        wanted = 0.0
        if capacity.cache:
            usage = self.usage if requests else 0.0  # an idle rank says nothing new
            wanted = usage + self.backlog / capacity.cache
            if requests > self.running > 0:  # the others grow as large, or were so when they gave their blocks up
                wanted = max(wanted, usage * requests / self.running)
            wanted += tokens / capacity.cache
        unseated = requests + 1 - capacity.seats if requests >= capacity.seats else 0
        return unseated, wanted - FULL if wanted > FULL else 0, self.backlog // capacity.step, requests


class Burdens(defaultdict[int, Burden]):
    """By incarnation."""

    def __init__(self) -> None:
        super().__init__(Burden)

    def least(self, incarnations: Sequence[int], tokens: int = 0) -> int:
        """For a request of so many tokens. Ties go to the one listed first."""
        return min(incarnations, key=lambda incarnation: self[incarnation].with_one_more(tokens))
