"""Limits the memory of a worker's request bodies and journals."""

from typing import Final

FREE_BYTES: Final = 32 << 10
"""Each request may hold this much outside the budget, so that large ones cannot lock small ones out."""


class MemoryBudget:
    def __init__(self, limit: int) -> None:
        self.limit, self.used = limit, 0


class Allocation:
    """One request's share of a budget."""

    def __init__(self, budget: MemoryBudget) -> None:
        self._budget = budget
        self._size = self._charged = 0

    def grow(self, size: int) -> bool:
        """Return False, and change nothing, if the budget has no room."""
        if (extra := self._size + size - FREE_BYTES - self._charged) > 0:
            if self._budget.used + extra > self._budget.limit:
                return False
            self._budget.used += extra
            self._charged += extra
        self._size += size
        return True

    def release(self) -> None:
        self._budget.used -= self._charged
        self._size = self._charged = 0
