"""Divides a worker's memory, and limits what it keeps so that requests can move."""

from collections.abc import Callable
from typing import Final

PROGRAM_BYTES: Final = 128 << 20
REQUEST_BYTES: Final = 24 << 10
"""The objects and buffers of a request and of its two connections."""


def divide_memory(max_memory_bytes: int, max_body_bytes: int) -> tuple[int, int, int]:
    """Return the bytes for uploads, for running requests, and for clients whose key is not known to be valid.

    One upload may exceed its budget, and one body at a time is copied. The rest is for the allocator's gaps.
    """
    room = max(max_memory_bytes - PROGRAM_BYTES - 2 * max_body_bytes, max_memory_bytes // 4)
    return room * 2 // 10, room * 6 // 10, room // 10


class Retention:
    """Makes room by having the largest requests forget their body and journal. They are still served."""

    def __init__(self, limit: int) -> None:
        self.limit, self.used = limit, 0
        self._required = 0
        self._optional: dict[Callable[[], None], int] = {}

    def require(self, size: int) -> bool:
        """Charge what cannot be forgotten, or return False. The first request always fits."""
        if size > 0 and self._required and self._required + size > self.limit:
            return False
        self._required += size
        self.used += size
        self._make_room()
        return True

    def keep(self, forget: Callable[[], None], size: int) -> None:
        """Set the size of what `forget` frees. It may be called at once."""
        self.used += size - self._optional.pop(forget, 0)
        if size:
            self._optional[forget] = size
            self._make_room()

    def _make_room(self) -> None:
        while self.used > self.limit and self._optional:
            forget = max(self._optional, key=self._optional.__getitem__)
            self.used -= self._optional.pop(forget)
            forget()
