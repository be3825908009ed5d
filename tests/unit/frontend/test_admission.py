"""Who is refused, and told to come again when. Ordinary use and recoveries refuse nobody."""

from __future__ import annotations

import math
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
)
from elastic_daemon.settings.schema import Settings

LIMITS = AdmissionLimits(max_waiting=100, queue_timeout_s=30.0)
RATES = st.none() | st.floats(0.01, 1e4)


@given(st.integers(0, 10_000), RATES, st.booleans())
def test_refused_is_who_would_wait_too_long_and_nobody_else(waiting: int, rate: float | None, serving: bool) -> None:
    seconds = compute_retry_after(waiting, rate, LIMITS, serving=serving)
    full = waiting >= LIMITS.max_waiting
    late = serving and rate is not None and waiting / rate > LIMITS.queue_timeout_s
    assert (seconds is not None) == (full or late)
    assert seconds is None or 1 <= seconds <= MAX_RETRY_AFTER_S


@given(st.integers(0, 99), RATES)
def test_in_a_pause_only_a_full_queue_refuses(waiting: int, rate: float | None) -> None:
    assert compute_retry_after(waiting, rate, LIMITS, serving=False) is None
    assert compute_retry_after(LIMITS.max_waiting, rate, LIMITS, serving=False) is not None


@given(st.integers(0, 5000), st.floats(0.1, 1e3))
def test_who_comes_again_as_told_gets_in(waiting: int, rate: float) -> None:
    seconds = compute_retry_after(waiting, rate, LIMITS, serving=True)
    if seconds is not None and seconds < MAX_RETRY_AFTER_S and waiting < LIMITS.max_waiting:
        left = max(0, waiting - math.floor(seconds * rate))
        assert left / rate <= LIMITS.queue_timeout_s + 1 / rate


@pytest.mark.parametrize("streams", [1, 16, 64, 512, 4095])
def test_ordinary_use_is_never_refused_by_the_defaults(streams: int) -> None:
    settings = Settings()
    limits = AdmissionLimits(settings.max_waiting, settings.queue_timeout)
    for rate in (None, 8.0, 100.0):
        assert compute_retry_after(streams, rate, limits, serving=True) is None
        assert compute_retry_after(streams, rate, limits, serving=False) is None


def test_a_pause_says_nothing_about_the_rate() -> None:
    departures = DequeueRate()
    departures.set_serving(True, 0.0)
    for second in range(21):
        departures.record_dequeue(float(second))
    before = departures.rate(20.0, MIN_RATE_WINDOW_S)
    departures.set_serving(False, 20.0)
    departures.set_serving(True, 1020.0)
    assert before == departures.rate(1020.0, MIN_RATE_WINDOW_S) == pytest.approx(21 / 20)
    assert departures.rate(1020.0 + 2 * MIN_RATE_WINDOW_S, MIN_RATE_WINDOW_S) is None, (
        "nobody has left lately: there is nothing to go by"
    )


def test_too_few_departures_say_nothing() -> None:
    departures = DequeueRate()
    departures.set_serving(True, 0.0)
    for number in range(MIN_RATE_SAMPLES):
        assert departures.rate(float(number), MIN_RATE_WINDOW_S) is None
        departures.record_dequeue(float(number))
    assert departures.rate(float(MIN_RATE_SAMPLES), MIN_RATE_WINDOW_S) == pytest.approx(1.0)


@given(gap=st.floats(0.5, 1000.0), watched=st.floats(MIN_RATE_WINDOW_S, 600.0))
def test_a_slow_pace_is_told_and_never_told_too_low(gap: float, watched: float) -> None:
    departures = DequeueRate()
    departures.set_serving(True, 0.0)
    departures.on_queue_nonempty(0.0)
    for number in range(1, int(watched / gap) + 1):
        departures.record_dequeue(number * gap)
    rate = departures.rate(watched, MIN_RATE_WINDOW_S)
    assert rate is not None
    assert 1 / gap <= rate * (1 + 1e-9)
    assert rate <= MIN_RATE_SAMPLES / (MIN_RATE_SAMPLES - 1) / gap + 2 / MIN_RATE_WINDOW_S


def test_few_departures_tell_only_of_a_queue_that_was_there_all_the_time() -> None:
    departures = DequeueRate()
    departures.set_serving(True, 0.0)
    assert departures.rate(10 * MIN_RATE_WINDOW_S, MIN_RATE_WINDOW_S) is None, "idle"
    departures.on_queue_nonempty(1000.0)
    assert departures.rate(1000.0 + MIN_RATE_WINDOW_S - 1, MIN_RATE_WINDOW_S) is None, "a first burst"
    departures.record_dequeue(1059.0)
    assert departures.rate(1000.0 + MIN_RATE_WINDOW_S, MIN_RATE_WINDOW_S) == pytest.approx(2 / MIN_RATE_WINDOW_S)
    assert departures.rate(1000.0 + 3 * MIN_RATE_WINDOW_S, MIN_RATE_WINDOW_S) == pytest.approx(1 / MIN_RATE_WINDOW_S), (
        "nobody has left lately"
    )
    departures.on_queue_empty()
    departures.on_queue_nonempty(1200.0)
    assert departures.rate(1200.0 + MIN_RATE_WINDOW_S - 1, MIN_RATE_WINDOW_S) is None, "it was empty in between"
    departures.set_serving(False, 1200.0 + MIN_RATE_WINDOW_S - 1)
    assert departures.rate(9000.0, MIN_RATE_WINDOW_S) is None, "a pause does not count"
    departures.set_serving(True, 9000.0)
    assert departures.rate(9001.0, MIN_RATE_WINDOW_S) == pytest.approx(1 / MIN_RATE_WINDOW_S)


SLOW = AdmissionLimits(max_waiting=4096, queue_timeout_s=30.0)


def test_a_queue_that_hardly_moves_is_not_joined_for_ever() -> None:
    queue = AdmissionQueue()
    queue.dequeue_rate.set_serving(True, 0.0)
    for number in range(10):
        assert queue.check_admission(SLOW, 0.0) is None
        queue.start_http_request(0.0)
        queue.reserve_batch(1, SLOW, 0.0)
        queue.add(str(number))
    queue.on_first_token("0", 20.0)
    assert queue.check_admission(SLOW, MIN_RATE_WINDOW_S - 1) is None, "that may still be a start"
    seconds = queue.check_admission(SLOW, MIN_RATE_WINDOW_S)
    assert seconds == math.ceil(9 / (2 / MIN_RATE_WINDOW_S) - 30.0), "nine wait, one left, one may come"
    queue.remove(map(str, range(10)))
    assert queue.check_admission(SLOW, MIN_RATE_WINDOW_S + 1) is None, "nobody waits any more"
    assert queue.num_rejected == 1
    queue.start_http_request(0.0)()


@given(
    idle=st.sampled_from([0.0, 1.0, 1e4]),
    steps=st.lists(st.tuples(st.floats(0.0, MIN_RATE_WINDOW_S * 0.999), st.booleans()), max_size=100),
)
def test_a_first_burst_is_never_refused(idle: float, steps: list[tuple[float, bool]]) -> None:
    """Of a service that has just started, or had nothing to do: whatever its pace, in its first minute."""
    queue = AdmissionQueue()
    queue.dequeue_rate.set_serving(True, 0.0)
    assert queue.check_admission(SLOW, 0.0) is None
    queue.start_http_request(0.0)
    queue.reserve_batch(1, SLOW, 0.0)
    queue.add("one before")
    queue.on_first_token("one before", 0.0)
    waiting: list[str] = []
    departed = 0
    for number, (after, comes) in enumerate(sorted(steps)):
        if comes:
            assert queue.check_admission(SLOW, idle + after) is None
            queue.start_http_request(idle + after)
            queue.reserve_batch(1, SLOW, idle + after)
            queue.add(str(number))
            waiting.append(str(number))
        elif waiting and departed < MIN_RATE_SAMPLES - 2:
            queue.on_first_token(waiting.pop(0), idle + after)
            departed += 1
    queue.remove(waiting)
    assert queue.waiting == 0
    queue.start_http_request(0.0)()


@given(st.lists(st.tuples(st.sampled_from(["arrive", "join", "begin", "leave"]), st.integers(0, 5)), max_size=60))
def test_the_queue_counts_each_once(steps: list[tuple[str, int]]) -> None:
    queue = AdmissionQueue()
    arriving: dict[int, object] = {}
    ends: dict[int, Any] = {}
    unstarted: set[int] = set()
    newest = None
    for what, who in steps:
        if what == "arrive":
            arriving[key := len(ends)] = True
            ends[key] = queue.start_http_request(0.0)
            newest = key
        elif what == "join":
            queue.add(str(who))
            unstarted.add(who)
            arriving.pop(newest, None)  # type: ignore[arg-type]
        elif what == "begin":
            queue.on_first_token(str(who), 0.0)
            unstarted.discard(who)
        else:
            queue.remove([str(who)])
            unstarted.discard(who)
        assert queue.waiting == len(arriving) + len(unstarted)
    for end in ends.values():
        end()
        end()
    queue.remove(map(str, range(6)))
    assert queue.waiting == 0
    # No other test may be taken for the last of these requests.
    queue.start_http_request(0.0)()


def test_refusals_are_counted() -> None:
    queue, limits = AdmissionQueue(), AdmissionLimits(1, 30.0)
    assert queue.check_admission(limits, 0.0) is None
    end = queue.start_http_request(0.0)
    assert queue.check_admission(limits, 0.0) == 5
    end()
    assert queue.check_admission(limits, 0.0) is None
    assert queue.num_rejected == 1


def test_who_would_be_refused_is_told_and_counts_for_nothing() -> None:
    queue, full = AdmissionQueue(), AdmissionLimits(10, 30.0)
    queue.dequeue_rate.set_serving(True, 0.0)
    assert queue.rejection_reason(full, 0.0) is None
    assert queue.dequeue_rate.rate(10 * MIN_RATE_WINDOW_S, MIN_RATE_WINDOW_S) is None, (
        "nobody has come, so nobody waits"
    )
    for number in range(10):
        assert queue.check_admission(full, 600.0) is None
        queue.start_http_request(600.0)
        queue.reserve_batch(1, full, 600.0)
        queue.add(str(number))
    assert queue.rejection_reason(full, 600.0) == "10 requests wait already, and no more may"
    assert queue.rejection_reason(SLOW, 600.0 + MIN_RATE_WINDOW_S) == "a request would wait 600 s, and may for 30 s"
    queue.dequeue_rate.set_serving(False, 600.0 + MIN_RATE_WINDOW_S)
    assert queue.rejection_reason(SLOW, 600.0 + MIN_RATE_WINDOW_S) is None, "a recovery makes requests wait"
    assert queue.rejection_reason(full, 600.0 + MIN_RATE_WINDOW_S) is not None
    queue.remove(map(str, range(10)))
    assert queue.rejection_reason(full, 600.0 + MIN_RATE_WINDOW_S) is None
    assert queue.num_rejected == 0
    queue.start_http_request(0.0)()


@given(st.integers(0, 30), st.integers(0, 30), st.booleans(), st.floats(0.0, 200.0))
def test_refusal_and_admission_agree(waiting: int, left: int, serving: bool, now: float) -> None:
    queue, limits = AdmissionQueue(), AdmissionLimits(20, 10.0)
    queue.dequeue_rate.set_serving(True, 0.0)
    queue.dequeue_rate.on_queue_nonempty(0.0)
    for _ in range(left):
        queue.dequeue_rate.record_dequeue(now / 2)
    queue.dequeue_rate.set_serving(serving, now)
    for number in range(waiting):
        queue.add(str(number))
    assert (queue.rejection_reason(limits, now) is None) == (queue.check_admission(limits, now) is None)


def test_processes_share_the_room_of_one_queue() -> None:
    waiting, limits = SharedRequestCounts(2), AdmissionLimits(max_waiting=3, queue_timeout_s=30.0)
    here, there = AdmissionQueue(waiting), AdmissionQueue(waiting)
    over = here.start_http_request(0.0)
    waiting.set_process_index(1)
    assert there.check_admission(limits, 0.0) is None
    there.start_http_request(0.0)
    assert there.reserve_batch(2, limits, 0.0) is None
    assert there.check_admission(limits, 0.0) is not None, "there are three in all"
    assert there.rejection_reason(limits, 0.0) == "3 requests wait already, and no more may"
    waiting.set_process_index(0)
    over()
    waiting.set_process_index(1)
    assert there.check_admission(limits, 0.0) is None


def test_bodies_that_still_come_take_room_and_make_nobody_wait():
    queue, later = AdmissionQueue(), 2 * MIN_RATE_WINDOW_S
    queue.dequeue_rate.set_serving(True, 0.0)
    for _ in range(30):
        assert queue.check_admission(SLOW, 0.0) is None
        queue.start_http_request(0.0)
    assert queue.rejection_reason(SLOW, later) is None
    assert queue.rejection_reason(AdmissionLimits(30, 30.0), later) == "30 requests wait already, and no more may"
    for number in range(10):
        assert queue.check_admission(SLOW, later) is None, "a first burst"
        queue.start_http_request(later)
        queue.reserve_batch(1, SLOW, later)
        queue.add(str(number))
    assert queue.rejection_reason(SLOW, later + MIN_RATE_WINDOW_S) == "a request would wait 600 s, and may for 30 s"
    queue.remove(map(str, range(10)))
    assert queue.dequeue_rate.rate(later + MIN_RATE_WINDOW_S, MIN_RATE_WINDOW_S) is None, "nobody waits for the engine"
    queue.start_http_request(0.0)()


def test_those_of_a_burst_see_each_other_before_their_bodies_are_there():
    queue, limits = AdmissionQueue(), AdmissionLimits(4096, 10.0)
    queue.dequeue_rate.set_serving(True, 0.0)
    for second in range(20):
        queue.dequeue_rate.record_dequeue(second)
    while queue.check_admission(limits, 20.0) is None:
        queue.start_http_request(20.0)
    assert queue.waiting == 11
    assert queue.check_admission(limits, 20.1 + SLOW_UPLOAD_S) is None


def test_light_traffic_says_nothing_of_how_fast_a_burst_is_served() -> None:
    queue = AdmissionQueue()
    queue.dequeue_rate.set_serving(True, 0.0)
    for number in range(2 * MIN_RATE_SAMPLES):
        queue.start_http_request(3.0 * number)
        queue.reserve_batch(1, SLOW, 3.0 * number)
        queue.add(str(number))
        queue.on_first_token(str(number), 3.0 * number + 0.05)
    for _ in range(100):
        assert queue.check_admission(SLOW, 6.0 * MIN_RATE_SAMPLES) is None
        queue.start_http_request(6.0 * MIN_RATE_SAMPLES)


def waits_from(queue: AdmissionQueue, names: range, limits: AdmissionLimits, now: float) -> None:
    for name in names:
        assert queue.check_admission(limits, now) is None
        queue.start_http_request(now)
        queue.reserve_batch(1, limits, now)
        queue.add(str(name))


PATIENT = AdmissionLimits(max_waiting=4096, queue_timeout_s=600.0)


def test_long_answers_that_began_together_do_not_pass_for_a_queue_that_stands_still() -> None:
    """400 seats, and answers of 200 s: the last of 1000 has its turn after 400 s."""
    queue = AdmissionQueue()
    queue.dequeue_rate.set_serving(True, 0.0)
    waits_from(queue, range(1000), PATIENT, 0.0)
    for wave in range(2):
        for name in range(400 * wave, 400 * (wave + 1)):
            queue.on_first_token(str(name), 200.0 * wave)
        for second in range(1, 200):
            assert queue.rejection_reason(PATIENT, 200.0 * wave + second) is None
    assert queue.rejection_reason(PATIENT, 600.0) is not None, "now it does stand still"


def test_one_request_that_waits_long_does_not_make_light_traffic_a_measure() -> None:
    queue = AdmissionQueue()
    queue.dequeue_rate.set_serving(True, 0.0)
    waits_from(queue, range(1), PATIENT, 0.0)
    for name in range(1, 2 * MIN_RATE_SAMPLES):
        waits_from(queue, range(name, name + 1), PATIENT, 3.0 * name)
        queue.on_first_token(str(name), 3.0 * name)
    waits_from(queue, range(100, 500), PATIENT, 6.0 * MIN_RATE_SAMPLES)
    assert queue.waiting == 401
