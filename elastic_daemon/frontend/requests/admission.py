"""Admission control: decides whether a new request may join the queue.

A request leaves the queue with its first token. A new one is rejected if the queue is full, or if its estimated wait
exceeds the timeout. The estimate uses the dequeue rate, which is measured only while the group serves, so a recovery
delays requests but rejects none unless the queue fills. It is also measured only while the queue is non-empty, because
otherwise it reflects demand and not capacity.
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

from pydantic import TypeAdapter

SLOW_UPLOAD_S = 2.0
"""A request whose upload takes longer no longer counts as ahead of others. Until then it does, to limit bursts."""

MIN_RATE_WINDOW_S = 60.0
MAX_RATE_WINDOW_S = 300.0

MIN_RATE_SAMPLES = 16
"""This many dequeues give a rate even before the queue has been non-empty for a full window."""

MAX_RETRY_AFTER_S = 600
DEFAULT_RETRY_AFTER_S = 5

_INTEGER = TypeAdapter(int)


@dataclass(frozen=True)
class AdmissionLimits:
    """The limits on requests without a first token, and on their estimated wait."""

    max_waiting: int
    queue_timeout_s: float

    @property
    def window_s(self) -> float:
        """The rate window, which grows with the timeout: long requests that began together free no batch slot for
        minutes, and then all at once."""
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
    """Return None to admit `incoming` requests, or the seconds after which to retry.

    `rate` is dequeues per second, or None if unknown. `other_waiting` requests use queue capacity but are not ahead of
    a new request: slow uploads, and requests in other API servers, which are as busy as this one.
    """
    if (excess := waiting + other_waiting + incoming - limits.max_waiting) > 0:
        return _clamp_retry_after(excess / rate) if rate else DEFAULT_RETRY_AFTER_S
    if not rate or not serving:
        return None
    late_s = waiting / rate - limits.queue_timeout_s
    return _clamp_retry_after(late_s) if late_s > 0 else None


def _clamp_retry_after(wait_s: float) -> int:
    return min(max(1, math.ceil(wait_s)), MAX_RETRY_AFTER_S)


class DequeueRate:
    """The rate at which requests leave the queue, on a clock that runs only while the group serves."""

    def __init__(self) -> None:
        self._dequeue_times: deque[float] = deque()
        self._nonempty_since: float | None = None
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
        self._dequeue_times.clear()  # they reflect arrivals, not capacity

    def rate(self, now: float, window_s: float) -> float | None:
        """Return dequeues per second, or None while there is too little data.

        With few samples, the estimate includes one more dequeue, which may be imminent.
        """
        self._advance(now)
        nonempty_s = 0.0 if self._nonempty_since is None else self._serving_clock - self._nonempty_since
        if nonempty_s < window_s - MIN_RATE_WINDOW_S:  # only a short timeout needs an immediate estimate
            return None
        first = bisect_left(self._dequeue_times, self._serving_clock - window_s)
        if (count := len(self._dequeue_times) - first) >= MIN_RATE_SAMPLES:
            return count / max(self._serving_clock - self._dequeue_times[first], 1e-3)
        return (count + 1) / window_s if nonempty_s >= window_s else None


def count_engine_requests(content: Any) -> int:
    """Count a body's engine requests, one per choice of each prompt. An invalid body counts as one."""
    if not isinstance(content, dict):
        return 1
    try:
        choices = _INTEGER.validate_python(content.get("n") or 1)  # like vLLM, accept a string such as "8.0"
    except ValueError:
        choices = 1
    return count_prompts(content) * max(1, choices)


def count_prompts(content: dict[str, Any]) -> int:
    prompts = _batch_size(content.get("prompt")) + _batch_size(content.get("prompt_embeds"))
    if isinstance(messages := content.get("messages"), list) and messages and isinstance(messages[0], list):
        prompts += len(messages)  # a batch of conversations
    return max(1, prompts)


def _batch_size(prompt: Any) -> int:
    """Count the prompts in a field. A list of integers is one tokenized prompt."""
    if not isinstance(prompt, list):
        return int(prompt is not None)
    return len(prompt) if prompt and isinstance(prompt[0], str | list) else 1


@dataclass(eq=False)
class _HttpRequest:
    unsubmitted: int = 1
    """The number of its engine requests that the engine client has not received yet."""


_CURRENT_REQUEST: ContextVar[_HttpRequest | None] = ContextVar("http_request", default=None)


class SharedRequestCounts:
    """Each API server's waiting and unfinished request counts, in shared memory. Create this before forking."""

    def __init__(self, processes: int) -> None:
        self._waiting = memoryview(mmap.mmap(-1, processes * 8)).cast("q")
        self._unfinished = memoryview(mmap.mmap(-1, processes * 8)).cast("q")
        self._index = 0

    def set_process_index(self, process: int) -> None:
        """Select the counts that the setters write."""
        self._index = process

    def set_waiting(self, waiting: int) -> None:
        self._waiting[self._index] = waiting

    def set_unfinished(self, requests: int) -> None:
        self._unfinished[self._index] = requests

    def total_unfinished(self) -> int:
        return sum(self._unfinished)

    def reset(self, process: int) -> None:
        """Clear the counts of an API server that has exited."""
        self._waiting[process] = self._unfinished[process] = 0

    @property
    def waiting_in_others(self) -> int:
        return sum(self._waiting) - self._waiting[self._index]


class AdmissionQueue:
    """Tracks waiting requests: admitted HTTP requests not yet submitted, and submitted ones without a first token."""

    def __init__(self, shared_counts: SharedRequestCounts | None = None) -> None:
        self.dequeue_rate = DequeueRate()
        self.num_rejected = 0
        self._shared_counts = shared_counts or SharedRequestCounts(1)
        self._unsubmitted = 0
        self._uploading: dict[_HttpRequest, float] = {}
        """The start time of each unfinished upload. Uploads use capacity, but do not affect the dequeue rate."""
        self._awaiting_first_token: set[str] = set()

    @property
    def waiting(self) -> int:
        """The number of waiting requests in this process."""
        return self._unsubmitted + len(self._awaiting_first_token)

    @property
    def is_awaiting_first_token(self) -> bool:
        return bool(self._awaiting_first_token)

    @property
    def total_waiting(self) -> int:
        """The number of waiting requests in all API servers."""
        return self.waiting + self._shared_counts.waiting_in_others

    def check_admission(self, limits: AdmissionLimits, now: float) -> int | None:
        """Return None to admit a new request, or count a rejection and return the seconds after which to retry."""
        retry_s = self._retry_after(limits, now)
        if retry_s is not None:
            self.num_rejected += 1
        return retry_s

    def _retry_after(self, limits: AdmissionLimits, now: float) -> int | None:
        ahead, rate = self._count_ahead(now), self.dequeue_rate.rate(now, limits.window_s)
        return compute_retry_after(
            ahead, rate, limits, serving=self.dequeue_rate.is_serving, other_waiting=self.total_waiting - ahead
        )

    def _count_ahead(self, now: float) -> int:
        """Count the requests that a new one would wait for."""
        slow = itertools.takewhile(lambda since: now - since > SLOW_UPLOAD_S, self._uploading.values())
        return self.waiting - sum(1 for _ in slow)

    def rejection_reason(self, limits: AdmissionLimits, now: float) -> str | None:
        """Return why a new request would be rejected, or None, without counting a rejection."""
        if self._retry_after(limits, now) is None:
            return None
        if self.total_waiting >= limits.max_waiting or not (rate := self.dequeue_rate.rate(now, limits.window_s)):
            return f"the queue is full with {self.total_waiting} waiting requests"
        wait_s = self._count_ahead(now) / rate
        return f"a new request would wait {wait_s:.0f} s, and the queue timeout is {limits.queue_timeout_s:g} s"

    def start_http_request(self, now: float) -> Callable[[], None]:
        """Count an admitted HTTP request, and return a function that must be called when it finishes."""
        self._unsubmitted += 1
        self._shared_counts.set_waiting(self.waiting)
        _CURRENT_REQUEST.set(request := _HttpRequest())
        self._uploading[request] = now

        def finish() -> None:
            self._uploading.pop(request, None)
            self._unsubmitted -= request.unsubmitted
            request.unsubmitted = 0
            self._on_shrink()

        return finish

    def reserve_batch(self, requests: int, limits: AdmissionLimits, now: float) -> int | None:
        """Reserve capacity for all engine requests of the current HTTP request, which was admitted as one.

        Call this once its body has arrived. The result is as in `check_admission`.
        """
        if (current := _CURRENT_REQUEST.get()) is None:
            return None
        self._uploading.pop(current, None)
        self.dequeue_rate.on_queue_nonempty(now)
        if requests <= current.unsubmitted:
            return None
        others = self.waiting - current.unsubmitted
        # The wait was checked on admission, so `serving=False` checks only the capacity.
        rate, elsewhere = self.dequeue_rate.rate(now, limits.window_s), self._shared_counts.waiting_in_others
        retry_s = compute_retry_after(others, rate, limits, serving=False, incoming=requests, other_waiting=elsewhere)
        if retry_s is None:
            self._unsubmitted += requests - current.unsubmitted
            current.unsubmitted = requests
            self._shared_counts.set_waiting(self.waiting)
        else:
            self.num_rejected += 1
        return retry_s

    def add(self, request_id: str) -> None:
        """Record that the engine client has received one of the current HTTP request's engine requests."""
        self._awaiting_first_token.add(request_id)
        current = _CURRENT_REQUEST.get()
        if current is not None and current.unsubmitted:
            self._uploading.pop(current, None)
            current.unsubmitted -= 1
            self._unsubmitted -= 1

    def on_first_token(self, request_id: str, now: float) -> None:
        if request_id in self._awaiting_first_token:
            self._awaiting_first_token.remove(request_id)
            self.dequeue_rate.record_dequeue(now)
            self._on_shrink()

    def remove(self, request_ids: Iterable[str]) -> None:
        self._awaiting_first_token.difference_update(request_ids)
        self._on_shrink()

    def _on_shrink(self) -> None:
        self._shared_counts.set_waiting(self.waiting)
        if self.waiting == len(self._uploading):
            self.dequeue_rate.on_queue_empty()
