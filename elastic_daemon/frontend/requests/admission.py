"""Admission control: decides whether a new request may join the queue.

A request leaves the queue with its first token. A new one is rejected if the queue is full, or if its estimated wait
exceeds the timeout. The estimate uses the dequeue rate, which is measured only while the group serves, so a recovery
delays requests but rejects none unless the queue fills. It is also measured only while the queue is non-empty, because
otherwise it reflects demand and not capacity.

Ranks let other requests overtake a batch, which is an HTTP request with several prompts or choices. The largest batch
is therefore left out of the estimate, and takes at most half of the queue, so that one request locks out no others.

With priority scheduling, less urgent requests do not count against a new one. If the queue then exceeds its limit, the
least urgent requests are displaced: they get a 503.
"""

import asyncio
import itertools
import math
import mmap
import uuid
from array import array
from bisect import bisect_left, bisect_right
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from pydantic import TypeAdapter

from elastic_daemon.frontend.requests.priority import SharedPriorities, count_displaced, count_less_urgent

SLOW_UPLOAD_S = 2.0
"""A request whose upload takes longer no longer counts as ahead of others. Until then it does, to limit bursts."""

MIN_RATE_WINDOW_S = 60.0
MAX_RATE_WINDOW_S = 300.0

MIN_RATE_SAMPLES = 16
"""This many dequeues give a rate even before the queue has been non-empty for a full window."""

MAX_RETRY_AFTER_S = 600
DEFAULT_RETRY_AFTER_S = 5

DISPLACED_REASON = "the queue is full, and a request with a more urgent priority has displaced it"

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
class HttpRequest:
    """An HTTP request's state in the queue."""

    fail_requests: Callable[[Collection[str]], object] | None = None
    unsubmitted: int = 0
    """The number of its engine requests that the engine client has not received yet."""
    submitted: set[str] = field(default_factory=set)
    """Its submitted engine requests without a first token."""
    group: str | None = None
    """The id that its engine requests carry to the ranks, if it has several."""
    priority: int | None = None
    """None without priority scheduling."""
    pending_limit: int | None = None
    """The limit to which it cuts the queue once it is confirmed, so that an invalid request displaces nothing."""
    has_tokens: bool = False
    is_displaced: bool = False
    holds: set[asyncio.Timeout] = field(default_factory=set)
    """The timeouts of its waits for the group, which expire early if it is displaced."""


_CURRENT_REQUEST: ContextVar[HttpRequest] = ContextVar("http_request")


def get_current_request() -> HttpRequest:
    """Return the current HTTP request, or a blank one in a process that gets requests from API servers."""
    return _CURRENT_REQUEST.get(None) or HttpRequest()


def is_in_http_request() -> bool:
    return _CURRENT_REQUEST.get(None) is not None


class Batch(NamedTuple):
    waiting: int
    priority: int


class WaitingBatches:
    """The HTTP requests that have several waiting engine requests."""

    def __init__(self) -> None:
        self._batches: dict[HttpRequest, Batch] = {}
        self._counts: Counter[Batch] = Counter()  # thousands of batches have only a few distinct sizes

    def update(self, request: HttpRequest) -> None:
        if (previous := self._batches.pop(request, None)) is not None:
            self._counts[previous] -= 1
            if not self._counts[previous]:
                del self._counts[previous]
        if (waiting := request.unsubmitted + len(request.submitted)) > 1:
            self._batches[request] = batch = Batch(waiting, request.priority or 0)
            self._counts[batch] += 1

    @property
    def largest(self) -> Batch:
        return max(self._counts, default=Batch(0, 0))


class SharedRequestCounts:
    """Each API server's waiting and unfinished request counts, in shared memory. Create this before forking."""

    def __init__(self, processes: int) -> None:
        self._waiting = memoryview(mmap.mmap(-1, processes * 8)).cast("q")
        self._unfinished = memoryview(mmap.mmap(-1, processes * 8)).cast("q")
        self._confirmed = memoryview(mmap.mmap(-1, processes * 8)).cast("q")
        self._largest_batch = memoryview(mmap.mmap(-1, processes * 8)).cast("q")
        self.priorities = SharedPriorities(processes)
        self.process_index = 0

    def set_process_index(self, process: int) -> None:
        """Select the counts that the setters write."""
        self.process_index = process

    def set_waiting(self, waiting: int, unconfirmed: int = 0, largest_batch: int = 0) -> None:
        self._waiting[self.process_index] = waiting
        self._confirmed[self.process_index] = waiting - unconfirmed
        self._largest_batch[self.process_index] = largest_batch

    def count_exempt(self, max_waiting: int) -> int:
        """Count the largest batch's waiting requests beyond half of `max_waiting`, which use no queue capacity."""
        return max(max(self._largest_batch) - math.ceil(max_waiting / 2), 0)

    def total_confirmed(self) -> int:
        return sum(self._confirmed)

    def set_unfinished(self, requests: int) -> None:
        self._unfinished[self.process_index] = requests

    def total_unfinished(self) -> int:
        return sum(self._unfinished)

    def reset(self, process: int) -> None:
        """Clear the counts of an API server that has exited."""
        self._waiting[process] = self._unfinished[process] = self._confirmed[process] = self._largest_batch[process] = 0
        self.priorities.clear(process)

    @property
    def waiting_in_others(self) -> int:
        return sum(self._waiting) - self._waiting[self.process_index]


class AdmissionQueue:
    """Tracks waiting requests: admitted HTTP requests not yet submitted, and submitted ones without a first token."""

    def __init__(self, shared_counts: SharedRequestCounts | None = None) -> None:
        self.dequeue_rate = DequeueRate()
        self.num_rejected = 0
        self._shared_counts = shared_counts or SharedRequestCounts(1)
        self._unsubmitted = 0
        self._uploading: dict[HttpRequest, float] = {}
        """The start time of each unfinished upload. Uploads use capacity, but do not affect the dequeue rate."""
        self._awaiting_first_token: dict[str, HttpRequest] = {}
        self._unconfirmed = 0
        self._batches = WaitingBatches()
        self._by_priority: list[HttpRequest] = []
        """One entry per waiting engine request, in scheduling order. It is empty without priority scheduling."""
        self._priorities = array("q")
        """The priority of each of those entries."""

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

    def count_rejection(self) -> None:
        """Count the current request as rejected, unless its displacement has done so."""
        self.num_rejected += not get_current_request().is_displaced

    def _retry_after(
        self,
        limits: AdmissionLimits,
        now: float,
        priority: int | None = None,
        incoming: int = 1,
        *,
        is_new: bool = True,
    ) -> int | None:
        """Decide on `incoming` more requests. Unless `is_new`, the wait has been checked, and only capacity counts."""
        ahead, rate = self._count_ahead(now, priority), self.dequeue_rate.rate(now, limits.window_s)
        exempt = self._shared_counts.count_exempt(limits.max_waiting)
        if priority is not None:
            # Batches that have tokens are not displaced, and can thus keep the queue at up to twice its limit.
            exempt += sum(count_less_urgent(row, priority) for row in self._shared_counts.priorities.read())
        others = self.total_waiting - ahead - min(exempt, limits.max_waiting)
        serving = is_new and self.dequeue_rate.is_serving
        return compute_retry_after(ahead, rate, limits, serving=serving, incoming=incoming, other_waiting=others)

    def _count_ahead(self, now: float, priority: int | None) -> int:
        """Count the requests that a new one would wait for."""
        slow = itertools.takewhile(lambda since: now - since > SLOW_UPLOAD_S, self._uploading.values())
        less_urgent = 0 if priority is None else count_less_urgent(self._priorities, priority)
        batch = self._batches.largest
        overtaken = batch.waiting if batch.priority == (priority or 0) else 0
        return self.waiting - sum(1 for _ in slow) - less_urgent - overtaken

    def rejection_reason(self, limits: AdmissionLimits, now: float, priority: int | None = None) -> str | None:
        """Return why a new request would be rejected, or None, without counting a rejection."""
        if self._retry_after(limits, now, priority) is None:
            return None
        counted = self.total_waiting - self._shared_counts.count_exempt(limits.max_waiting)
        if counted >= limits.max_waiting or not (rate := self.dequeue_rate.rate(now, limits.window_s)):
            return f"the queue is full with {self.total_waiting} waiting requests"
        wait_s = self._count_ahead(now, priority) / rate
        return f"a new request would wait {wait_s:.0f} s, and the queue timeout is {limits.queue_timeout_s:g} s"

    def start_http_request(
        self, now: float, fail_requests: Callable[[Collection[str]], object] | None = None, *, admitted: bool = True
    ) -> Callable[[], None]:
        """Make an HTTP request the current one, and return a function that must be called when it finishes.

        If it is not `admitted` yet, it counts only from `reserve_batch` on. `fail_requests` fails its engine requests.
        """
        _CURRENT_REQUEST.set(request := HttpRequest(fail_requests))
        if admitted:
            self._uploading[request] = now
            self._set_unsubmitted(request, 1)
            self._publish()

        def finish() -> None:
            self._uploading.pop(request, None)
            self._set_unsubmitted(request, 0)
            self._on_shrink()

        return finish

    def reserve_batch(
        self, requests: int, limits: AdmissionLimits, now: float, priority: int | None = None
    ) -> int | None:
        """Reserve capacity for all engine requests of the current HTTP request.

        Call this once its body has arrived. The result is as in `check_admission`.
        """
        current = get_current_request()
        if current.is_displaced:  # it fails on submission
            return None
        self._uploading.pop(current, None)
        self.dequeue_rate.on_queue_nonempty(now)
        reserved = current.unsubmitted
        self._set_unsubmitted(current, 0)
        retry_s = (
            self._retry_after(limits, now, priority, requests, is_new=not reserved) if requests > reserved else None
        )
        if retry_s is None:
            current.priority, current.pending_limit = priority, None if priority is None else limits.max_waiting
            current.group = uuid.uuid4().hex if requests > 1 else None
        else:
            self.num_rejected += 1
        self._set_unsubmitted(current, requests if retry_s is None else reserved)
        self._publish()
        return retry_s

    def confirm(self) -> None:
        """Let the current request displace others. Call this once it is known to be valid, or when it is held."""
        current = get_current_request()
        if (limit := current.pending_limit) is not None:
            current.pending_limit = None
            self._unconfirmed -= current.unsubmitted
            self._publish()
            self.displace_excess(limit)

    def displace_excess(self, max_waiting: int) -> None:
        """Displace this process's share of the least urgent requests beyond `max_waiting`, the newest first."""
        counts = self._shared_counts
        priorities = counts.priorities.read()  # before the total, so that a concurrent displacement is not repeated
        if (excess := counts.total_confirmed() - counts.count_exempt(max_waiting) - max_waiting) <= 0:
            return
        kept = len(self._by_priority) - count_displaced(priorities, counts.process_index, excess)
        for request in self._by_priority[kept:]:
            if not request.has_tokens and not request.is_displaced:
                self._displace(request)

    def _displace(self, request: HttpRequest) -> None:
        request.is_displaced = True
        self.num_rejected += 1
        self._set_unsubmitted(request, 0)
        request.pending_limit = None
        self.remove(request_ids := tuple(request.submitted))
        for timeout in request.holds:
            if not timeout.expired():
                timeout.reschedule(0.0)
        if request_ids and request.fail_requests is not None:
            request.fail_requests(request_ids)

    def add(self, request_id: str) -> None:
        """Record that the engine client has received one of the current HTTP request's engine requests."""
        current = self._awaiting_first_token[request_id] = get_current_request()
        current.submitted.add(request_id)
        self._resize_entries(current, 1)
        self._uploading.pop(current, None)
        self._set_unsubmitted(current, max(current.unsubmitted - 1, 0))
        self._publish()
        self.confirm()

    def skip(self, requests: int) -> None:
        """Record that the current HTTP request will not submit this many of its engine requests."""
        current = get_current_request()
        self._set_unsubmitted(current, max(current.unsubmitted - requests, 0))
        self._on_shrink()

    def on_first_token(self, request_id: str, now: float) -> None:
        if (request := self._awaiting_first_token.get(request_id)) is not None:
            request.has_tokens = True
            self.dequeue_rate.record_dequeue(now)
            self.remove((request_id,))

    def remove(self, request_ids: Iterable[str]) -> None:
        for request_id in request_ids:
            if (request := self._awaiting_first_token.pop(request_id, None)) is not None:
                request.submitted.discard(request_id)
                self._resize_entries(request, -1)
        self._on_shrink()

    def _set_unsubmitted(self, request: HttpRequest, unsubmitted: int) -> None:
        change, request.unsubmitted = unsubmitted - request.unsubmitted, unsubmitted
        self._unsubmitted += change
        if request.pending_limit is not None:
            self._unconfirmed += change
        self._resize_entries(request, change)

    def _resize_entries(self, request: HttpRequest, change: int) -> None:
        """Account for a change in the number of waiting engine requests of `request`."""
        self._batches.update(request)
        if request.priority is None or not change:
            return
        if change > 0:
            end = bisect_right(self._priorities, request.priority)
            self._by_priority[end:end] = [request] * change
            self._priorities[end:end] = array("q", [request.priority] * change)
        index = bisect_left(self._priorities, request.priority)
        for _ in range(-change):
            index = self._by_priority.index(request, index)
            del self._by_priority[index], self._priorities[index]

    def _publish(self) -> None:
        self._shared_counts.set_waiting(self.waiting, self._unconfirmed, self._batches.largest.waiting)
        self._shared_counts.priorities.write(self._shared_counts.process_index, self._priorities)

    def _on_shrink(self) -> None:
        self._publish()
        if self.waiting - self._batches.largest.waiting == len(self._uploading):
            self.dequeue_rate.on_queue_empty()
