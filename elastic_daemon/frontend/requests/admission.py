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

SLOW_UPLOAD_S = 2.0
"""A request whose body takes longer is ahead of nobody. Until then it counts, or all of a burst would get in."""

MIN_RATE_WINDOW_S = 60.0
"""Of serving time, over which the rate is measured at least."""

MAX_RATE_WINDOW_S = 300.0

MIN_RATE_SAMPLES = 16
"""Departures that say something about the rate, however long the queue has been there."""

MAX_RETRY_AFTER_S = 600
DEFAULT_RETRY_AFTER_S = 5


@dataclass(frozen=True)
class AdmissionLimits:
    """`max_waiting`: requests without a first token. `queue_timeout_s`: longest wait that is let happen."""

    max_waiting: int
    queue_timeout_s: float

    @property
    def window_s(self) -> float:
        """One minute does not tell of ten: long answers that began together free no seat for minutes, and then all."""
        return min(max(self.queue_timeout_s / 2, MIN_RATE_WINDOW_S), MAX_RATE_WINDOW_S)


def compute_retry_after(
    waiting: int,
    rate: float | None,
    limits: AdmissionLimits,
    *,
    serving: bool,
    incoming: int = 1,
    other_waiting: int = 0,
) -> int | None:
    """None: admit. Else after how many whole seconds to come again. `rate`: departures per second, None: unknown.

    `elsewhere`: requests that take room, but that a new one does not wait for: those whose bodies come slowly, and
    those in other processes, which have as much to do as this one.
    """
    if (too_many := waiting + other_waiting + incoming - limits.max_waiting) > 0:
        return _clamp_retry_after(too_many / rate) if rate else DEFAULT_RETRY_AFTER_S
    if not rate or not serving:
        return None
    late = waiting / rate - limits.queue_timeout_s
    return _clamp_retry_after(late) if late > 0 else None


def _clamp_retry_after(wait_s: float) -> int:
    return min(max(1, math.ceil(wait_s)), MAX_RETRY_AFTER_S)


class DequeueRate:
    """The rate at which requests leave the queue, over time that counts while the group serves only."""

    def __init__(self) -> None:
        self._dequeue_times: deque[float] = deque()  # on a clock that stands still in pauses
        self._nonempty_since: float | None = None  # on that clock: since when somebody has waited all the time
        self._serving_clock = 0.0
        self._last_update = 0.0
        self.is_serving = False

    def _advance(self, now: float) -> None:
        if self.is_serving:
            self._serving_clock += max(0.0, now - self._last_update)
        self._last_update = max(self._last_update, now)
        while self._dequeue_times and self._dequeue_times[0] < self._serving_clock - MAX_RATE_WINDOW_S:
            self._dequeue_times.popleft()

    def set_serving(self, serving: bool, now: float) -> None:
        self._advance(now)
        self.is_serving = serving

    def record_dequeue(self, now: float) -> None:
        self._advance(now)
        self._dequeue_times.append(self._serving_clock)

    def on_queue_nonempty(self, now: float) -> None:
        self._advance(now)
        if self._nonempty_since is None:
            self._nonempty_since = self._serving_clock

    def on_queue_empty(self) -> None:
        self._nonempty_since = None
        self._dequeue_times.clear()  # they tell how many have come, and not how many could have left

    def rate(self, now: float, window_s: float) -> float | None:
        """Per second; None while there is too little to tell by.

        What is told by few departures is rather too high: the next one may be just about to come.
        """
        self._advance(now)
        lasted_s = 0.0 if self._nonempty_since is None else self._serving_clock - self._nonempty_since
        if lasted_s < window_s - MIN_RATE_WINDOW_S:  # only a short timeout needs an answer at once
            return None
        first = bisect_left(self._dequeue_times, self._serving_clock - window_s)
        if (count := len(self._dequeue_times) - first) >= MIN_RATE_SAMPLES:
            return count / max(self._serving_clock - self._dequeue_times[first], 1e-3)
        return (count + 1) / window_s if lasted_s >= window_s else None


def count_engine_requests(content: Any) -> int:
    """How many requests the engine gets of an HTTP request with this JSON: one for each choice of each prompt.

    What is no such thing counts as one: vLLM says what is wrong with it.
    """
    if not isinstance(content, dict):
        return 1
    try:
        choices = int(content.get("n") or 1)  # as vLLM takes it: a text may be a number
    except (ValueError, TypeError, OverflowError):
        choices = 1
    return count_prompts(content) * max(1, choices)


def count_prompts(content: dict[str, Any]) -> int:
    prompts = _batch_size(content.get("prompt")) + _batch_size(content.get("prompt_embeds"))
    if isinstance(talks := content.get("messages"), list) and talks and isinstance(talks[0], list):
        prompts += len(talks)  # a batch of conversations
    return max(1, prompts)


def _batch_size(prompt: Any) -> int:
    """A list of numbers is the tokens of one prompt."""
    if not isinstance(prompt, list):
        return int(prompt is not None)
    return len(prompt) if prompt and isinstance(prompt[0], str | list) else 1


@dataclass(eq=False)
class _HttpRequest:
    """An HTTP request, from its admission to its end."""

    unsubmitted: int = 1
    """Requests in it that the engine's client does not have yet."""


_CURRENT_REQUEST: ContextVar[_HttpRequest | None] = ContextVar("arrival", default=None)
"""The HTTP request that this context handles."""


class SharedRequestCounts:
    """How many requests wait in each of several processes, and how many are unfinished, in memory that they share."""

    def __init__(self, processes: int) -> None:
        """To be made before they are forked."""
        self._waiting = memoryview(mmap.mmap(-1, processes * 8)).cast("q")
        self._unfinished = memoryview(mmap.mmap(-1, processes * 8)).cast("q")
        self._index = 0

    def set_process_index(self, process: int) -> None:
        """Be this one from now on."""
        self._index = process

    def set_waiting(self, waiting: int) -> None:
        """So many wait here."""
        self._waiting[self._index] = waiting

    def set_unfinished(self, requests: int) -> None:
        """So many wait or run here."""
        self._unfinished[self._index] = requests

    def total_unfinished(self) -> int:
        """In all processes."""
        return sum(self._unfinished)

    def reset(self, process: int) -> None:
        """It has ended, and all its requests."""
        self._waiting[process] = self._unfinished[process] = 0

    @property
    def waiting_in_others(self) -> int:
        return sum(self._waiting) - self._waiting[self._index]


class AdmissionQueue:
    """Who waits: HTTP requests that are on their way to the engine's client, and requests there without a token."""

    def __init__(self, shared_counts: SharedRequestCounts | None = None) -> None:
        """`everywhere`: of all processes that have a queue; None if this is the only one."""
        self.dequeue_rate = DequeueRate()
        self.num_rejected = 0
        self._shared_counts = shared_counts or SharedRequestCounts(1)
        self._unsubmitted = 0
        self._uploading: dict[_HttpRequest, float] = {}
        """Their bodies still come, since then. They take room, and say nothing of how fast the engine is."""
        self._awaiting_first_token: set[str] = set()

    @property
    def waiting(self) -> int:
        """Here."""
        return self._unsubmitted + len(self._awaiting_first_token)

    @property
    def is_awaiting_first_token(self) -> bool:
        return bool(self._awaiting_first_token)

    @property
    def total_waiting(self) -> int:
        """Here and in other processes."""
        return self.waiting + self._shared_counts.waiting_in_others

    def check_admission(self, limits: AdmissionLimits, now: float) -> int | None:
        """Of a request that comes now. None: it is admitted."""
        seconds = self._retry_after(limits, now)
        if seconds is not None:
            self.num_rejected += 1
        return seconds

    def _retry_after(self, limits: AdmissionLimits, now: float) -> int | None:
        ahead, rate = self._count_ahead(now), self.dequeue_rate.rate(now, limits.window_s)
        return compute_retry_after(
            ahead, rate, limits, serving=self.dequeue_rate.is_serving, other_waiting=self.total_waiting - ahead
        )

    def _count_ahead(self, now: float) -> int:
        """How many a request that comes now would wait for."""
        slow = itertools.takewhile(lambda since: now - since > SLOW_UPLOAD_S, self._uploading.values())
        return self.waiting - sum(1 for _ in slow)

    def rejection_reason(self, limits: AdmissionLimits, now: float) -> str | None:
        """Why a request that came now would be refused. None: it would be admitted. Asking counts for nothing."""
        if self._retry_after(limits, now) is None:
            return None
        if self.total_waiting >= limits.max_waiting or not (rate := self.dequeue_rate.rate(now, limits.window_s)):
            return f"{self.total_waiting} requests wait already, and no more may"
        return f"a request would wait {self._count_ahead(now) / rate:.0f} s, and may for {limits.queue_timeout_s:g} s"

    def start_http_request(self, now: float) -> Callable[[], None]:
        """An HTTP request comes in. To be called at its end, at the latest."""
        self._unsubmitted += 1
        self._shared_counts.set_waiting(self.waiting)
        _CURRENT_REQUEST.set(arrival := _HttpRequest())
        self._uploading[arrival] = now

        def over() -> None:
            self._uploading.pop(arrival, None)
            self._unsubmitted -= arrival.unsubmitted
            arrival.unsubmitted = 0
            self._on_shrink()

        return over

    def reserve_batch(self, requests: int, limits: AdmissionLimits, now: float) -> int | None:
        """The HTTP request of this context, which was admitted as one, is all here and has so many requests in it.

        Returns None if all of them may wait; else, as `retry_after`, when to come again.
        """
        if (arrival := _CURRENT_REQUEST.get()) is None:
            return None
        self._uploading.pop(arrival, None)
        self.dequeue_rate.on_queue_nonempty(now)
        if requests <= arrival.unsubmitted:
            return None
        others = self.waiting - arrival.unsubmitted
        # The wait has been asked for at the door: what is left to ask for is room.
        rate, elsewhere = self.dequeue_rate.rate(now, limits.window_s), self._shared_counts.waiting_in_others
        seconds = compute_retry_after(others, rate, limits, serving=False, incoming=requests, other_waiting=elsewhere)
        if seconds is None:
            self._unsubmitted += requests - arrival.unsubmitted
            arrival.unsubmitted = requests
            self._shared_counts.set_waiting(self.waiting)
        else:
            self.num_rejected += 1
        return seconds

    def add(self, request_id: str) -> None:
        self._awaiting_first_token.add(request_id)
        arrival = _CURRENT_REQUEST.get()
        if arrival is not None and arrival.unsubmitted:
            self._uploading.pop(arrival, None)
            arrival.unsubmitted -= 1
            self._unsubmitted -= 1

    def on_first_token(self, request_id: str, now: float) -> None:
        """It has got tokens."""
        if request_id in self._awaiting_first_token:
            self._awaiting_first_token.remove(request_id)
            self.dequeue_rate.record_dequeue(now)
            self._on_shrink()

    def remove(self, request_ids: Iterable[str]) -> None:
        """They have ended, however far they got."""
        self._awaiting_first_token.difference_update(request_ids)
        self._on_shrink()

    def _on_shrink(self) -> None:
        self._shared_counts.set_waiting(self.waiting)
        if self.waiting == len(self._uploading):
            self.dequeue_rate.on_queue_empty()
