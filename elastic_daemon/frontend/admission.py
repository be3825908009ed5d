"""Whether a new request may join those that wait. Pure, but for the variable by which a request is known.

Requests leave the queue with their first token. A request is refused where it would join a queue that is full, or one
that, at the rate at which requests leave it, holds it longer than the deadline. While nothing is served nobody leaves,
and that says nothing about the rate: time counts while the group serves only, so a recovery makes requests wait and
refuses none of them, unless the queue is full. Departures say something only where requests have waited all the
time: then the service can do no more, else it had nothing to do.
"""

from __future__ import annotations

import itertools
import math
import mmap
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

UPLOAD_S = 2.0
"""A request whose body takes longer is ahead of nobody. Until then it counts, or all of a burst would get in."""

WINDOW_S = 60.0
"""Of serving time, over which the rate is measured at least."""

LONGEST_WINDOW_S = 300.0

FEWEST = 16
"""Departures that say something about the rate, however long the queue has been there."""

LONGEST_RETRY_S = 600
UNKNOWN_RETRY_S = 5


@dataclass(frozen=True)
class Limits:
    """`max_waiting`: requests without a first token. `queue_timeout_s`: longest wait that is let happen."""

    max_waiting: int
    queue_timeout_s: float

    @property
    def window_s(self) -> float:
        """One minute does not tell of ten: long answers that began together free no seat for minutes, and then all."""
        return min(max(self.queue_timeout_s / 2, WINDOW_S), LONGEST_WINDOW_S)


def retry_after(
    waiting: int, rate: float | None, limits: Limits, *, serving: bool, coming: int = 1, elsewhere: int = 0
) -> int | None:
    """None: admit. Else after how many whole seconds to come again. `rate`: departures per second, None: unknown.

    `elsewhere`: requests that take room, but that a new one does not wait for: those whose bodies come slowly, and
    those in other processes, which have as much to do as this one.
    """
    if (too_many := waiting + elsewhere + coming - limits.max_waiting) > 0:
        return _seconds(too_many / rate) if rate else UNKNOWN_RETRY_S
    if not rate or not serving:
        return None
    late = waiting / rate - limits.queue_timeout_s
    return _seconds(late) if late > 0 else None


def _seconds(wait: float) -> int:
    return min(max(1, math.ceil(wait)), LONGEST_RETRY_S)


class Departures:
    """The rate at which requests leave the queue, over time that counts while the group serves only."""

    def __init__(self) -> None:
        self._times: deque[float] = deque()  # on a clock that stands still in pauses
        self._waited_since: float | None = None  # on that clock: since when somebody has waited all the time
        self._clock = 0.0
        self._last = 0.0
        self.is_serving = False

    def _advance(self, now: float) -> None:
        if self.is_serving:
            self._clock += max(0.0, now - self._last)
        self._last = max(self._last, now)
        while self._times and self._times[0] < self._clock - LONGEST_WINDOW_S:
            self._times.popleft()

    def serving(self, serving: bool, now: float) -> None:
        self._advance(now)
        self.is_serving = serving

    def left(self, now: float) -> None:
        self._advance(now)
        self._times.append(self._clock)

    def somebody_waits(self, now: float) -> None:
        self._advance(now)
        if self._waited_since is None:
            self._waited_since = self._clock

    def nobody_waits(self) -> None:
        self._waited_since = None
        self._times.clear()  # they tell how many have come, and not how many could have left

    def rate(self, now: float, window_s: float) -> float | None:
        """Per second; None while there is too little to tell by.

        What is told by few departures is rather too high: the next one may be just about to come.
        """
        self._advance(now)
        lasted_s = 0.0 if self._waited_since is None else self._clock - self._waited_since
        if lasted_s < window_s - WINDOW_S:  # only a short timeout needs an answer at once
            return None
        first = bisect_left(self._times, self._clock - window_s)
        if (count := len(self._times) - first) >= FEWEST:
            return count / max(self._clock - self._times[first], 1e-3)
        return (count + 1) / window_s if lasted_s >= window_s else None


def requests_in(content: Any) -> int:
    """How many requests the engine gets of an HTTP request with this JSON: one for each choice of each prompt.

    What is no such thing counts as one: vLLM says what is wrong with it.
    """
    if not isinstance(content, dict):
        return 1
    try:
        choices = int(content.get("n") or 1)  # as vLLM takes it: a text may be a number
    except (ValueError, TypeError, OverflowError):
        choices = 1
    return prompts_in(content) * max(1, choices)


def prompts_in(content: dict[str, Any]) -> int:
    prompts = _batch(content.get("prompt")) + _batch(content.get("prompt_embeds"))
    if isinstance(talks := content.get("messages"), list) and talks and isinstance(talks[0], list):
        prompts += len(talks)  # a batch of conversations
    return max(1, prompts)


def _batch(prompt: Any) -> int:
    """A list of numbers is the tokens of one prompt."""
    if not isinstance(prompt, list):
        return int(prompt is not None)
    return len(prompt) if prompt and isinstance(prompt[0], str | list) else 1


@dataclass(eq=False)
class _Arrival:
    """An HTTP request, from its admission to its end."""

    on_the_way: int = 1
    """Requests in it that the engine's client does not have yet."""


_ARRIVAL: ContextVar[_Arrival | None] = ContextVar("arrival", default=None)
"""The HTTP request that this context handles."""


class Waiting:
    """How many requests wait in each of several processes, and how many are unfinished, in memory that they share."""

    def __init__(self, processes: int) -> None:
        """To be made before they are forked."""
        self._counts = memoryview(mmap.mmap(-1, processes * 8)).cast("q")
        self._unfinished = memoryview(mmap.mmap(-1, processes * 8)).cast("q")
        self._own = 0

    def use(self, process: int) -> None:
        """Be this one from now on."""
        self._own = process

    def say(self, waiting: int) -> None:
        """So many wait here."""
        self._counts[self._own] = waiting

    def say_unfinished(self, requests: int) -> None:
        """So many wait or run here."""
        self._unfinished[self._own] = requests

    def unfinished(self) -> int:
        """In all processes."""
        return sum(self._unfinished)

    def forget(self, process: int) -> None:
        """It has ended, and all its requests."""
        self._counts[process] = self._unfinished[process] = 0

    @property
    def elsewhere(self) -> int:
        return sum(self._counts) - self._counts[self._own]


class Queue:
    """Who waits: HTTP requests that are on their way to the engine's client, and requests there without a token."""

    def __init__(self, everywhere: Waiting | None = None) -> None:
        """`everywhere`: of all processes that have a queue; None if this is the only one."""
        self.departures = Departures()
        self.refused = 0
        self._everywhere = everywhere or Waiting(1)
        self._arriving = 0
        self._incomplete: dict[_Arrival, float] = {}
        """Their bodies still come, since then. They take room, and say nothing of how fast the engine is."""
        self._unstarted: set[str] = set()

    @property
    def waiting(self) -> int:
        """Here."""
        return self._arriving + len(self._unstarted)

    @property
    def has_unstarted(self) -> bool:
        return bool(self._unstarted)

    @property
    def in_all(self) -> int:
        """Here and in other processes."""
        return self.waiting + self._everywhere.elsewhere

    def retry_after(self, limits: Limits, now: float) -> int | None:
        """Of a request that comes now. None: it is admitted."""
        seconds = self._retry_after(limits, now)
        if seconds is not None:
            self.refused += 1
        return seconds

    def _retry_after(self, limits: Limits, now: float) -> int | None:
        ahead, rate = self._ahead(now), self.departures.rate(now, limits.window_s)
        return retry_after(ahead, rate, limits, serving=self.departures.is_serving, elsewhere=self.in_all - ahead)

    def _ahead(self, now: float) -> int:
        """How many a request that comes now would wait for."""
        slow = itertools.takewhile(lambda since: now - since > UPLOAD_S, self._incomplete.values())
        return self.waiting - sum(1 for _ in slow)

    def refusal(self, limits: Limits, now: float) -> str | None:
        """Why a request that came now would be refused. None: it would be admitted. Asking counts for nothing."""
        if self._retry_after(limits, now) is None:
            return None
        if self.in_all >= limits.max_waiting or not (rate := self.departures.rate(now, limits.window_s)):
            return f"{self.in_all} requests wait already, and no more may"
        return f"a request would wait {self._ahead(now) / rate:.0f} s, and may for {limits.queue_timeout_s:g} s"

    def arrive(self, now: float) -> Callable[[], None]:
        """An HTTP request comes in. To be called at its end, at the latest."""
        self._arriving += 1
        self._everywhere.say(self.waiting)
        _ARRIVAL.set(arrival := _Arrival())
        self._incomplete[arrival] = now

        def over() -> None:
            self._incomplete.pop(arrival, None)
            self._arriving -= arrival.on_the_way
            arrival.on_the_way = 0
            self._fewer()

        return over

    def widen(self, requests: int, limits: Limits, now: float) -> int | None:
        """The HTTP request of this context, which was admitted as one, is all here and has so many requests in it.

        Returns None if all of them may wait; else, as `retry_after`, when to come again.
        """
        if (arrival := _ARRIVAL.get()) is None:
            return None
        self._incomplete.pop(arrival, None)
        self.departures.somebody_waits(now)
        if requests <= arrival.on_the_way:
            return None
        others = self.waiting - arrival.on_the_way
        # The wait has been asked for at the door: what is left to ask for is room.
        rate, elsewhere = self.departures.rate(now, limits.window_s), self._everywhere.elsewhere
        seconds = retry_after(others, rate, limits, serving=False, coming=requests, elsewhere=elsewhere)
        if seconds is None:
            self._arriving += requests - arrival.on_the_way
            arrival.on_the_way = requests
            self._everywhere.say(self.waiting)
        else:
            self.refused += 1
        return seconds

    def join(self, request_id: str) -> None:
        self._unstarted.add(request_id)
        arrival = _ARRIVAL.get()
        if arrival is not None and arrival.on_the_way:
            self._incomplete.pop(arrival, None)
            arrival.on_the_way -= 1
            self._arriving -= 1

    def begin(self, request_id: str, now: float) -> None:
        """It has got tokens."""
        if request_id in self._unstarted:
            self._unstarted.remove(request_id)
            self.departures.left(now)
            self._fewer()

    def leave(self, request_ids: Iterable[str]) -> None:
        """They have ended, however far they got."""
        self._unstarted.difference_update(request_ids)
        self._fewer()

    def _fewer(self) -> None:
        self._everywhere.say(self.waiting)
        if self.waiting == len(self._incomplete):
            self.departures.nobody_waits()
