"""Decides how the sequences of one HTTP request, a *group*, share a rank with other requests. It does not import vLLM.

A group is entitled to `SHARE` of the batch slots and of the KV cache. Its further sequences are *surplus*: they use
whatever is free, but wait behind all other requests of their priority, and are preempted for them.

That alone would not share the token budget, because a group whose sequences end with their prefill is always within its
share. Groups that have started therefore take turns with the requests that have not.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Final, NamedTuple, Protocol

SHARE: Final = 1 / 8
TOTAL_SHARE, MIN_SHARE = 1 / 2, 1 / 32
"""Many groups divide the total, so that a few large ones cannot hold the whole rank. Small ones stay within theirs."""

_RESUMED, _STARTED_AHEAD, _NEW, _STARTED_BEHIND, _SURPLUS = range(5)


class Schedulable(Protocol):
    @property
    def request_id(self) -> str: ...

    @property
    def num_tokens(self) -> int: ...


class Room(NamedTuple):
    slots: int
    blocks: int


class Plan[S: Schedulable](NamedTuple):
    running: list[S]
    """The running requests, with those to preempt first at the end."""
    surplus: set[str]
    """The ids of the surplus sequences, running or in `queue`."""
    queue: list[S]
    """The waiting requests in order of admission, without the surplus that cannot get a slot."""


@dataclass
class FairShare[S: Schedulable]:
    """A rank's groups, and whose turn it is. A lower `priority` is more urgent."""

    max_seqs: int
    cache_tokens: int
    priority: Callable[[S], int]
    has_output: Callable[[S], bool]
    _groups: dict[str, str] = field(default_factory=dict)  # by request id
    _sizes: Counter[str] = field(default_factory=Counter)
    _last_admitted: dict[str, int] = field(default_factory=dict)  # by started group, in `_admissions`
    _admissions: int = 0
    _started_class: int = _STARTED_BEHIND

    @property
    def groups(self) -> Mapping[str, str]:
        return self._groups

    def add(self, request_id: str, group: str) -> None:
        self._groups[request_id] = group
        self._sizes[group] += 1

    def remove(self, request_id: str) -> None:
        if (group := self._groups.pop(request_id, None)) is not None:
            self._sizes[group] -= 1
            if not self._sizes[group]:
                del self._sizes[group]
                self._last_admitted.pop(group, None)

    def is_contended(self, num_requests: int) -> bool:
        """Return True if a group shares the rank, which has `num_requests` in all, with another request."""
        return len(self._sizes) > 1 or 0 < len(self._groups) < num_requests

    def on_admitted(self, request_ids: Iterable[str]) -> None:
        for group in map(self._groups.get, request_ids):
            self._admissions += 1
            self._started_class = _STARTED_BEHIND if group in self._last_admitted else _STARTED_AHEAD
            if group is not None:
                self._last_admitted[group] = self._admissions

    def plan(self, running: Sequence[S], loading: Sequence[S], waiting: Iterable[S]) -> Plan[S]:
        """Order a scheduling pass. `loading` requests hold KV blocks, and get the next slots in any case."""
        groups, priority = self._groups, self.priority
        share = max(MIN_SHARE, min(SHARE, TOTAL_SHARE / max(len(self._sizes), 1)))
        seqs: Counter[str] = Counter()
        tokens: Counter[str] = Counter()
        surplus: dict[str, float] = {}  # the part of the rank that the group's earlier sequences take

        def count(request: S, group: str) -> None:
            if (used := max(seqs[group] / self.max_seqs, tokens[group] / self.cache_tokens)) >= share:
                surplus[request.request_id] = used
            seqs[group] += 1
            tokens[group] += request.num_tokens

        for request in (*running, *loading):
            if (group := groups.get(request.request_id)) is not None:
                count(request, group)
        ordered = list(running)
        if surplus:
            ordered.sort(key=lambda request: (priority(request), surplus.get(request.request_id, 0.0)))

        free_slots = self.max_seqs - len(running) - len(loading)
        offered: Counter[str] = Counter()
        exhausted: set[str | None] = set()  # groups whose remaining sequences cannot get a slot
        queue: list[tuple[tuple[int, int, float], S]] = []
        for request in waiting:
            if (group := groups.get(request.request_id)) in exhausted:
                continue
            place: tuple[int, float] = _NEW, 0
            if group is not None:
                count(request, group)
                offered[group] += 1
                if group in self._last_admitted:
                    place = self._started_class, self._last_admitted[group]
            if group is not None and request.request_id in surplus:
                if offered[group] > free_slots:
                    exhausted.add(group)
                    continue
                place = _SURPLUS, surplus[request.request_id]
            elif self.has_output(request):
                place = _RESUMED, 0
            queue.append(((priority(request), *place), request))
        queue.sort(key=itemgetter(0))
        return Plan(ordered, set(surplus), [request for _, request in queue])

    def choose_victims(
        self, plan: Plan[S], claims: Iterable[tuple[S, int]], free: Room, release: Callable[[S], int]
    ) -> list[S]:
        """Return the surplus sequences to preempt for `claims`: waiting requests in order, with the blocks they need.

        `release` returns how many more blocks become free with each further victim.
        """
        candidates = [request for request in plan.running if request.request_id in plan.surplus]
        victims: list[S] = []
        slots, blocks = free
        for request, needed in claims:
            slots, blocks = slots - 1, blocks - needed
            while slots < 0 or blocks < 0:
                if not candidates or self.priority(candidates[-1]) < self.priority(request):
                    return victims
                victims.append(candidates.pop())
                slots, blocks = slots + 1, blocks + release(victims[-1])
        return victims
