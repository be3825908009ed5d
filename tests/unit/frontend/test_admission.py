"""Admission control: which requests are rejected, and with what Retry-After."""

import math
import re
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.frontend.requests.admission import (
    MAX_RETRY_AFTER_S,
    MIN_RATE_SAMPLES,
    MIN_RATE_WINDOW_S,
    SLOW_UPLOAD_S,
    AdmissionLimits,
    AdmissionQueue,
    DequeueRate,
    SharedRequestCounts,
    compute_retry_after,
    get_current_request,
)
from elastic_daemon.settings.schema import Settings

LIMITS = AdmissionLimits(max_waiting=100, queue_timeout_s=30.0)
RATES = st.none() | st.floats(0.01, 1e4)


def numbers_in(reason: str | None) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", reason or "")]


@given(st.integers(0, 10_000), RATES, st.booleans())
def test_rejects_only_when_full_or_too_slow(waiting: int, rate: float | None, serving: bool) -> None:
    seconds = compute_retry_after(waiting, rate, LIMITS, serving=serving)
    full = waiting >= LIMITS.max_waiting
    late = serving and rate is not None and waiting / rate > LIMITS.queue_timeout_s
    assert (seconds is not None) == (full or late)
    assert seconds is None or 1 <= seconds <= MAX_RETRY_AFTER_S


@given(st.integers(0, 99), RATES)
def test_only_full_queue_rejects_while_not_serving(waiting: int, rate: float | None) -> None:
    assert compute_retry_after(waiting, rate, LIMITS, serving=False) is None
    assert compute_retry_after(LIMITS.max_waiting, rate, LIMITS, serving=False) is not None


@given(st.integers(0, 5000), st.floats(0.1, 1e3))
def test_retry_after_is_long_enough(waiting: int, rate: float) -> None:
    seconds = compute_retry_after(waiting, rate, LIMITS, serving=True)
    if seconds is not None and seconds < MAX_RETRY_AFTER_S and waiting < LIMITS.max_waiting:
        left = max(0, waiting - math.floor(seconds * rate))
        assert left / rate <= LIMITS.queue_timeout_s + 1 / rate


@pytest.mark.parametrize("streams", [1, 16, 64, 512, 4095])
def test_defaults_admit_normal_load(streams: int) -> None:
    settings = Settings()
    limits = AdmissionLimits(settings.max_waiting, settings.queue_timeout)
    for rate in (None, 8.0, 100.0):
        assert compute_retry_after(streams, rate, limits, serving=True) is None
        assert compute_retry_after(streams, rate, limits, serving=False) is None


def test_pause_does_not_affect_rate() -> None:
    dequeues = DequeueRate()
    dequeues.set_serving(True, 0.0)
    for second in range(21):
        dequeues.record_dequeue(float(second))
    before = dequeues.rate(20.0, MIN_RATE_WINDOW_S)
    dequeues.set_serving(False, 20.0)
    dequeues.set_serving(True, 1020.0)
    assert before == dequeues.rate(1020.0, MIN_RATE_WINDOW_S) == pytest.approx(21 / 20)
    assert dequeues.rate(1020.0 + 2 * MIN_RATE_WINDOW_S, MIN_RATE_WINDOW_S) is None, "no recent dequeues"


def test_rate_is_unknown_with_few_samples() -> None:
    dequeues = DequeueRate()
    dequeues.set_serving(True, 0.0)
    for number in range(MIN_RATE_SAMPLES):
        assert dequeues.rate(float(number), MIN_RATE_WINDOW_S) is None
        dequeues.record_dequeue(float(number))
    assert dequeues.rate(float(MIN_RATE_SAMPLES), MIN_RATE_WINDOW_S) == pytest.approx(1.0)


@given(gap=st.floats(0.5, 1000.0), duration=st.floats(MIN_RATE_WINDOW_S, 600.0))
def test_slow_rate_is_never_underestimated(gap: float, duration: float) -> None:
    dequeues = DequeueRate()
    dequeues.set_serving(True, 0.0)
    dequeues.on_queue_nonempty(0.0)
    for number in range(1, int(duration / gap) + 1):
        dequeues.record_dequeue(number * gap)
    rate = dequeues.rate(duration, MIN_RATE_WINDOW_S)
    assert rate is not None
    assert 1 / gap <= rate * (1 + 1e-9)
    assert rate <= MIN_RATE_SAMPLES / (MIN_RATE_SAMPLES - 1) / gap + 2 / MIN_RATE_WINDOW_S


def test_few_samples_require_continuously_nonempty_queue() -> None:
    dequeues = DequeueRate()
    dequeues.set_serving(True, 0.0)
    assert dequeues.rate(10 * MIN_RATE_WINDOW_S, MIN_RATE_WINDOW_S) is None, "idle"
    dequeues.on_queue_nonempty(1000.0)
    assert dequeues.rate(1000.0 + MIN_RATE_WINDOW_S - 1, MIN_RATE_WINDOW_S) is None, "a first burst"
    dequeues.record_dequeue(1059.0)
    assert dequeues.rate(1000.0 + MIN_RATE_WINDOW_S, MIN_RATE_WINDOW_S) == pytest.approx(2 / MIN_RATE_WINDOW_S)
    assert dequeues.rate(1000.0 + 3 * MIN_RATE_WINDOW_S, MIN_RATE_WINDOW_S) == pytest.approx(1 / MIN_RATE_WINDOW_S), (
        "no recent dequeues"
    )
    dequeues.on_queue_empty()
    dequeues.on_queue_nonempty(1200.0)
    assert dequeues.rate(1200.0 + MIN_RATE_WINDOW_S - 1, MIN_RATE_WINDOW_S) is None, "the queue was empty in between"
    dequeues.set_serving(False, 1200.0 + MIN_RATE_WINDOW_S - 1)
    assert dequeues.rate(9000.0, MIN_RATE_WINDOW_S) is None, "a pause does not count"
    dequeues.set_serving(True, 9000.0)
    assert dequeues.rate(9001.0, MIN_RATE_WINDOW_S) == pytest.approx(1 / MIN_RATE_WINDOW_S)


SHORT_TIMEOUT = AdmissionLimits(max_waiting=4096, queue_timeout_s=30.0)


def test_stalled_queue_rejects() -> None:
    queue = AdmissionQueue()
    queue.dequeue_rate.set_serving(True, 0.0)
    for number in range(10):
        assert queue.check_admission(SHORT_TIMEOUT, 0.0) is None
        queue.start_http_request(0.0)
        queue.reserve_batch(1, SHORT_TIMEOUT, 0.0)
        queue.add(str(number))
    queue.on_first_token("0", 20.0)
    assert queue.check_admission(SHORT_TIMEOUT, MIN_RATE_WINDOW_S - 1) is None, "the first window is not over"
    seconds = queue.check_admission(SHORT_TIMEOUT, MIN_RATE_WINDOW_S)
    assert seconds == math.ceil(9 / (2 / MIN_RATE_WINDOW_S) - 30.0), "nine wait; one dequeue plus an imminent one"
    queue.remove(map(str, range(10)))
    assert queue.check_admission(SHORT_TIMEOUT, MIN_RATE_WINDOW_S + 1) is None, "the queue is empty"
    assert queue.num_rejected == 1
    queue.start_http_request(0.0)()


@given(
    idle=st.sampled_from([0.0, 1.0, 1e4]),
    steps=st.lists(st.tuples(st.floats(0.0, MIN_RATE_WINDOW_S * 0.999), st.booleans()), max_size=100),
)
def test_first_burst_is_never_rejected(idle: float, steps: list[tuple[float, bool]]) -> None:
    """In the first minute after startup or an idle period, the dequeue rate rejects nothing."""
    queue = AdmissionQueue()
    queue.dequeue_rate.set_serving(True, 0.0)
    assert queue.check_admission(SHORT_TIMEOUT, 0.0) is None
    queue.start_http_request(0.0)
    queue.reserve_batch(1, SHORT_TIMEOUT, 0.0)
    queue.add("one before")
    queue.on_first_token("one before", 0.0)
    waiting: list[str] = []
    dequeued = 0
    for number, (offset, arrives) in enumerate(sorted(steps)):
        if arrives:
            assert queue.check_admission(SHORT_TIMEOUT, idle + offset) is None
            queue.start_http_request(idle + offset)
            queue.reserve_batch(1, SHORT_TIMEOUT, idle + offset)
            queue.add(str(number))
            waiting.append(str(number))
        elif waiting and dequeued < MIN_RATE_SAMPLES - 2:
            queue.on_first_token(waiting.pop(0), idle + offset)
            dequeued += 1
    queue.remove(waiting)
    assert queue.waiting == 0
    queue.start_http_request(0.0)()


@given(st.lists(st.tuples(st.sampled_from(["arrive", "join", "begin", "leave"]), st.integers(0, 5)), max_size=60))
def test_queue_counts_each_request_once(steps: list[tuple[str, int]]) -> None:
    queue = AdmissionQueue()
    arriving: dict[int, object] = {}
    finishers: dict[int, Any] = {}
    unstarted: set[int] = set()
    newest = None
    for action, request in steps:
        if action == "arrive":
            arriving[key := len(finishers)] = True
            finishers[key] = queue.start_http_request(0.0)
            newest = key
        elif action == "join":
            queue.add(str(request))
            unstarted.add(request)
            arriving.pop(newest, None)  # type: ignore[arg-type]
        elif action == "begin":
            queue.on_first_token(str(request), 0.0)
            unstarted.discard(request)
        else:
            queue.remove([str(request)])
            unstarted.discard(request)
        assert queue.waiting == len(arriving) + len(unstarted)
    for finish in finishers.values():
        finish()
        finish()
    queue.remove(map(str, range(6)))
    assert queue.waiting == 0
    # Keep this test's last HTTP request from leaking into the next test's context.
    queue.start_http_request(0.0)()


def test_rejections_are_counted() -> None:
    queue, limits = AdmissionQueue(), AdmissionLimits(1, 30.0)
    assert queue.check_admission(limits, 0.0) is None
    finish = queue.start_http_request(0.0)
    assert queue.check_admission(limits, 0.0) == 5
    finish()
    assert queue.check_admission(limits, 0.0) is None
    assert queue.num_rejected == 1


def test_rejection_reason_does_not_count_a_rejection() -> None:
    queue, full = AdmissionQueue(), AdmissionLimits(10, 30.0)
    queue.dequeue_rate.set_serving(True, 0.0)
    assert queue.rejection_reason(full, 0.0) is None
    assert queue.dequeue_rate.rate(10 * MIN_RATE_WINDOW_S, MIN_RATE_WINDOW_S) is None, "the queue has been empty"
    for number in range(10):
        assert queue.check_admission(full, 600.0) is None
        queue.start_http_request(600.0)
        queue.reserve_batch(1, full, 600.0)
        queue.add(str(number))
    assert numbers_in(queue.rejection_reason(full, 600.0)) == [10]
    assert numbers_in(queue.rejection_reason(SHORT_TIMEOUT, 600.0 + MIN_RATE_WINDOW_S)) == [600, 30], (
        "the wait and its limit"
    )
    queue.dequeue_rate.set_serving(False, 600.0 + MIN_RATE_WINDOW_S)
    assert queue.rejection_reason(SHORT_TIMEOUT, 600.0 + MIN_RATE_WINDOW_S) is None, "a recovery makes requests wait"
    assert queue.rejection_reason(full, 600.0 + MIN_RATE_WINDOW_S) is not None
    queue.remove(map(str, range(10)))
    assert queue.rejection_reason(full, 600.0 + MIN_RATE_WINDOW_S) is None
    assert queue.num_rejected == 0
    queue.start_http_request(0.0)()


@given(st.integers(0, 30), st.integers(0, 30), st.booleans(), st.floats(0.0, 200.0))
def test_rejection_reason_matches_admission(waiting: int, left: int, serving: bool, now: float) -> None:
    queue, limits = AdmissionQueue(), AdmissionLimits(20, 10.0)
    queue.dequeue_rate.set_serving(True, 0.0)
    queue.dequeue_rate.on_queue_nonempty(0.0)
    for _ in range(left):
        queue.dequeue_rate.record_dequeue(now / 2)
    queue.dequeue_rate.set_serving(serving, now)
    for number in range(waiting):
        queue.add(str(number))
    assert (queue.rejection_reason(limits, now) is None) == (queue.check_admission(limits, now) is None)


def test_api_servers_share_queue_capacity() -> None:
    waiting, limits = SharedRequestCounts(2), AdmissionLimits(max_waiting=3, queue_timeout_s=30.0)
    first, second = AdmissionQueue(waiting), AdmissionQueue(waiting)
    finish = first.start_http_request(0.0)
    waiting.set_process_index(1)
    assert second.check_admission(limits, 0.0) is None
    second.start_http_request(0.0)
    assert second.reserve_batch(2, limits, 0.0) is None
    assert second.check_admission(limits, 0.0) is not None, "there are three in all"
    assert numbers_in(second.rejection_reason(limits, 0.0)) == [3]
    waiting.set_process_index(0)
    finish()
    waiting.set_process_index(1)
    assert second.check_admission(limits, 0.0) is None


def test_slow_uploads_use_capacity_but_add_no_wait():
    queue, later = AdmissionQueue(), 2 * MIN_RATE_WINDOW_S
    queue.dequeue_rate.set_serving(True, 0.0)
    for _ in range(30):
        assert queue.check_admission(SHORT_TIMEOUT, 0.0) is None
        queue.start_http_request(0.0)
    assert queue.rejection_reason(SHORT_TIMEOUT, later) is None
    assert numbers_in(queue.rejection_reason(AdmissionLimits(30, 30.0), later)) == [30]
    for number in range(10):
        assert queue.check_admission(SHORT_TIMEOUT, later) is None, "a first burst"
        queue.start_http_request(later)
        queue.reserve_batch(1, SHORT_TIMEOUT, later)
        queue.add(str(number))
    assert numbers_in(queue.rejection_reason(SHORT_TIMEOUT, later + MIN_RATE_WINDOW_S)) == [600, 30], (
        "the wait and its limit"
    )
    queue.remove(map(str, range(10)))
    assert queue.dequeue_rate.rate(later + MIN_RATE_WINDOW_S, MIN_RATE_WINDOW_S) is None, "only uploads are left"
    queue.start_http_request(0.0)()


def test_burst_counts_before_bodies_arrive():
    queue, limits = AdmissionQueue(), AdmissionLimits(4096, 10.0)
    queue.dequeue_rate.set_serving(True, 0.0)
    for second in range(20):
        queue.dequeue_rate.record_dequeue(second)
    while queue.check_admission(limits, 20.0) is None:
        queue.start_http_request(20.0)
    assert queue.waiting == 11
    assert queue.check_admission(limits, 20.1 + SLOW_UPLOAD_S) is None


def test_light_traffic_does_not_set_the_rate() -> None:
    queue = AdmissionQueue()
    queue.dequeue_rate.set_serving(True, 0.0)
    for number in range(2 * MIN_RATE_SAMPLES):
        queue.start_http_request(3.0 * number)
        queue.reserve_batch(1, SHORT_TIMEOUT, 3.0 * number)
        queue.add(str(number))
        queue.on_first_token(str(number), 3.0 * number + 0.05)
    for _ in range(100):
        assert queue.check_admission(SHORT_TIMEOUT, 6.0 * MIN_RATE_SAMPLES) is None
        queue.start_http_request(6.0 * MIN_RATE_SAMPLES)


def enqueue(queue: AdmissionQueue, names: range, limits: AdmissionLimits, now: float) -> None:
    for name in names:
        assert queue.check_admission(limits, now) is None
        queue.start_http_request(now)
        queue.reserve_batch(1, limits, now)
        queue.add(str(name))


LONG_TIMEOUT = AdmissionLimits(max_waiting=4096, queue_timeout_s=600.0)


def test_synchronized_long_requests_are_not_a_stall() -> None:
    """With 400 batch slots and 200 s per request, the last of 1000 requests is scheduled after 400 s."""
    queue = AdmissionQueue()
    queue.dequeue_rate.set_serving(True, 0.0)
    enqueue(queue, range(1000), LONG_TIMEOUT, 0.0)
    for wave in range(2):
        for name in range(400 * wave, 400 * (wave + 1)):
            queue.on_first_token(str(name), 200.0 * wave)
        for second in range(1, 200):
            assert queue.rejection_reason(LONG_TIMEOUT, 200.0 * wave + second) is None
    assert queue.rejection_reason(LONG_TIMEOUT, 600.0) is not None, "now the queue has stalled"


def test_one_slow_request_does_not_make_light_traffic_set_the_rate() -> None:
    queue = AdmissionQueue()
    queue.dequeue_rate.set_serving(True, 0.0)
    enqueue(queue, range(1), LONG_TIMEOUT, 0.0)
    for name in range(1, 2 * MIN_RATE_SAMPLES):
        enqueue(queue, range(name, name + 1), LONG_TIMEOUT, 3.0 * name)
        queue.on_first_token(str(name), 3.0 * name)
    enqueue(queue, range(100, 500), LONG_TIMEOUT, 6.0 * MIN_RATE_SAMPLES)
    assert queue.waiting == 401


def enqueue_batch(queue, name, size, limits, now=0.0):
    queue.start_http_request(now)
    assert queue.reserve_batch(size, limits, now) is None
    for index in range(size):
        queue.add(f"{name}{index}")
    return get_current_request()


def test_only_batches_form_groups():
    queue = AdmissionQueue()
    first, second, single = (enqueue_batch(queue, *batch, LIMITS).group for batch in (("a", 2), ("b", 2), ("c", 1)))
    assert single is None and len({first, second, single}) == 3


@pytest.mark.parametrize("server", [0, 1])
def test_one_batch_takes_at_most_half_of_the_queue(server):
    shared = SharedRequestCounts(2)
    queues = AdmissionQueue(shared), AdmissionQueue(shared)
    enqueue_batch(queues[0], "batch", LIMITS.max_waiting, LIMITS)
    shared.set_process_index(server)
    enqueue(queues[server], range(LIMITS.max_waiting // 2), LIMITS, 0.0)
    assert queues[server].check_admission(LIMITS, 0.0) is not None


def test_slow_batch_does_not_affect_the_estimated_wait():
    queue, later = AdmissionQueue(), 10 * MIN_RATE_WINDOW_S
    queue.dequeue_rate.set_serving(True, 0.0)
    enqueue_batch(queue, "batch", 1000, SHORT_TIMEOUT)
    queue.on_first_token("batch0", 1.0)
    enqueue(queue, range(100), SHORT_TIMEOUT, later)
    assert queue.check_admission(SHORT_TIMEOUT, later + MIN_RATE_WINDOW_S) is not None, "the others have stalled too"
