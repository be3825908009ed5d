"""Decides which block of a segment gives up its slot. Pure: no I/O and no clock."""

import heapq
from collections import OrderedDict
from dataclasses import dataclass, field


@dataclass(slots=True)
class Block:
    slot: int
    position: int
    requests: set[str] = field(default_factory=set)
    generation: int = 0
    stamp: int = 0
    written: bool = False


class SlotTable:
    """Evicts the blocks of finished requests first, oldest request first, and then those of running requests.

    Both go from the end of the sequence, because a missing block makes all later ones useless. A running request's
    block therefore yields only to a block at an earlier position. A block that is being written is never evicted.
    """

    def __init__(self, slots: int) -> None:
        self.blocks: dict[bytes, Block] = {}
        self._free = list(reversed(range(slots)))
        self._idle: OrderedDict[bytes, None] = OrderedDict()
        self._held: dict[str, set[bytes]] = {}
        self._last_first: list[tuple[int, bytes]] = []  # a heap of written, held blocks, with outdated items

    def hold(self, request: str, key: bytes) -> bool:
        """Record that a running request uses a stored block, and return whether none did before."""
        block = self.blocks[key]
        first = not block.requests
        block.requests.add(request)
        self._held.setdefault(request, set()).add(key)
        if first and block.written:
            del self._idle[key]
            self._make_evictable(key)
        return first

    def release(self, request: str) -> list[bytes]:
        """Forget a request, and return the written blocks that no running request uses any more."""
        idle = []
        for key in sorted(self._held.pop(request, ()), key=lambda key: (-self.blocks[key].position, key)):
            block = self.blocks[key]
            block.requests.remove(request)
            if block.written and not block.requests:
                self._make_evictable(key)
                idle.append(key)
        return idle

    def allocate(self, request: str, key: bytes, position: int) -> Block | None:
        """Give a slot to a block that has none, unless all others are worth more."""
        if not self._free:
            if (victim := self._victim(position)) is None:
                return None
            self.remove(victim)
        block = self.blocks[key] = Block(self._free.pop(), position)
        self.hold(request, key)
        return block

    def mark_written(self, key: bytes) -> None:
        self.blocks[key].written = True
        self._make_evictable(key)

    def remove(self, key: bytes) -> None:
        block = self.blocks.pop(key)
        self._idle.pop(key, None)
        for request in block.requests:
            self._held[request].remove(key)
        self._free.append(block.slot)

    def _make_evictable(self, key: bytes) -> None:
        block = self.blocks[key]
        if not block.requests:
            self._idle[key] = None
            return
        heapq.heappush(self._last_first, (-block.position, key))
        if len(self._last_first) > 2 * len(self.blocks):
            self._last_first = sorted(filter(self._is_current, set(self._last_first)))

    def _is_current(self, item: tuple[int, bytes]) -> bool:
        block = self.blocks.get(item[1])
        return block is not None and block.written and bool(block.requests) and block.position == -item[0]

    def _victim(self, position: int) -> bytes | None:
        if self._idle:
            return next(iter(self._idle))
        heap = self._last_first
        while heap and not self._is_current(heap[0]):
            heapq.heappop(heap)
        return heap[0][1] if heap and -heap[0][0] > position else None
