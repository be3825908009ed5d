"""Decides which jobs get a sandbox, so that one client's expensive requests make no other request wait long.

Jobs of one client, kind and size form a *flow*. Flows share the sandboxes equally, and one without any gets a spare
sandbox at once. Nothing shows that a small job is expensive until it has run, so one that runs long gives way to new
small jobs, and starts again later.
"""

from collections import Counter, deque
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Final

SMALL_JOB_BYTES: Final = 64 << 10
LONG_JOB_S: Final = 0.1


@dataclass(eq=False)
class Ticket:
    """A job's place. `used_s` is the time that it has had a sandbox for, in its longest attempt."""

    client: Hashable
    activity: str
    size: int
    used_s: float = 0.0

    @property
    def is_long(self) -> bool:
        return self.used_s >= LONG_JOB_S

    @property
    def may_be_quick(self) -> bool:
        return self.size < SMALL_JOB_BYTES and not self.is_long

    @property
    def flow(self) -> Hashable:
        return self.client, self.activity, self.may_be_quick, (self.size // SMALL_JOB_BYTES).bit_length().bit_length()


class Scheduler:
    """Has no clock and no I/O. `slots` jobs run at once, and as many again in spare sandboxes."""

    def __init__(self, slots: int) -> None:
        self._slots = slots
        self.running: dict[Ticket, None] = {}
        self._queues: dict[Hashable, deque[Ticket]] = {}  # by flow, in the order of their turns
        self._took_newest: set[Hashable] = set()

    @property
    def num_waiting(self) -> int:
        return sum(map(len, self._queues.values()))

    def add(self, ticket: Ticket) -> None:
        self._queues.setdefault(ticket.flow, deque()).append(ticket)

    def remove(self, ticket: Ticket) -> None:
        if ticket in self.running:
            del self.running[ticket]
        elif ticket in (queue := self._queues.get(ticket.flow, deque())):
            queue.remove(ticket)
            if not queue:
                del self._queues[ticket.flow]

    def start_next(self) -> Ticket | None:
        """Return a waiting job that may start, and count it as running."""
        if not self._queues or len(self.running) >= 2 * self._slots:
            return None
        flows = Counter(ticket.flow for ticket in self.running)
        clients = Counter(ticket.client for ticket in self.running)
        oldest = min(
            (queue[0] for queue in self._queues.values()),
            key=lambda one: (bool(flows[one.flow]), not one.may_be_quick, clients[one.client], flows[one.flow]),
        )
        if len(self.running) >= self._slots and flows[oldest.flow]:
            return None
        queue = self._queues.pop(flow := oldest.flow)
        # The newest small job takes every other turn, or it would wait until each job of a burst has proven long.
        takes_newest = oldest.may_be_quick and flow not in self._took_newest
        ticket = queue.pop() if takes_newest else queue.popleft()
        if queue:
            self._queues[flow] = queue
        self._took_newest = (
            self._took_newest | {flow} if takes_newest else self._took_newest - {flow}
        ) & self._queues.keys()
        self.running[ticket] = None
        return ticket

    def find_job_to_preempt(self) -> Ticket | None:
        """Return a long job that must give way to a small one, because the spare sandboxes are taken too."""
        if len(self.running) < 2 * self._slots or not any(queue[0].may_be_quick for queue in self._queues.values()):
            return None
        long = [ticket for ticket in self.running if ticket.is_long]
        return min(long, key=lambda ticket: ticket.used_s) if len(long) > self._slots else None
