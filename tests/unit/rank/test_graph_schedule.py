"""Ranks that count the same steps run them the same way."""

from __future__ import annotations

from collections import namedtuple
from itertools import pairwise

from elastic_daemon.rank.cuda_graphs.schedule import (
    CAPTURE_BACKOFF_FACTOR,
    MAX_PADDING_STEPS,
    STEPS_BEFORE_CAPTURE,
    TIMED_STEP_INTERVAL,
    CaptureSchedule,
    GraphAction,
)

Size = namedtuple("Size", "num_tokens")
SIZES = [Size(tokens) for tokens in (1, 2, 4, *range(8, 257, 8))]
"""vLLM's."""


def run(steps, fails=(), sizes=SIZES):
    """How steps of so many tokens run in a new epoch, and padded to how many."""
    schedule, captured, ran = CaptureSchedule(), set(), []
    for tokens in steps:
        size = schedule.choose_padded_size([size for size in sizes if size.num_tokens >= tokens], captured)
        way = schedule.next_action(size, capturable=True, captured=size in captured)
        if way is GraphAction.CAPTURE and size.num_tokens in fails:
            schedule.record_failure(size)
        elif way is GraphAction.CAPTURE:
            captured.add(size)
        ran.append((way, size.num_tokens))
    return ran


def captures(ran):
    return [tokens for way, tokens in ran if way is GraphAction.CAPTURE]


def test_clients_get_a_token_before_a_capture() -> None:
    schedule = CaptureSchedule()
    ways = [schedule.next_action(8, capturable=True, captured=False) for _ in range(STEPS_BEFORE_CAPTURE + 2)]
    assert ways == [GraphAction.FALLBACK] * (STEPS_BEFORE_CAPTURE + 1) + [GraphAction.CAPTURE]


def test_a_size_that_comes_once_is_not_captured() -> None:
    schedule = CaptureSchedule()
    schedule.next_action(0, capturable=True, captured=False)
    assert {schedule.next_action(size, capturable=True, captured=False) for size in range(1, 50)} == {
        GraphAction.FALLBACK
    }
    assert schedule.next_action(7, capturable=True, captured=False) is GraphAction.CAPTURE


def test_two_steps_in_a_row_run_in_pieces_now_and_then() -> None:
    schedule = CaptureSchedule()
    ways = [schedule.next_action(8, capturable=True, captured=True) for _ in range(3 * TIMED_STEP_INTERVAL)]
    pieces = [step + 1 for step, way in enumerate(ways) if way is GraphAction.FALLBACK]
    assert pieces == [
        1,
        *(each * TIMED_STEP_INTERVAL + more for each in (1, 2) for more in (0, 1)),
        3 * TIMED_STEP_INTERVAL,
    ]
    assert set(ways) == {GraphAction.FALLBACK, GraphAction.REPLAY}


def test_a_size_that_cannot_be_captured_is_tried_ever_more_seldom():
    schedule, tried = CaptureSchedule(), []
    for step in range(TIMED_STEP_INTERVAL - 1):
        if schedule.next_action(8, capturable=True, captured=False) is GraphAction.CAPTURE:
            tried.append(step)
            schedule.record_failure(8)
    assert [later - earlier - 1 for earlier, later in pairwise(tried)] == [
        CAPTURE_BACKOFF_FACTOR**power for power in (1, 2, 3, 4)
    ]


def test_steps_that_are_no_graphs_are_not_seen() -> None:
    schedule = CaptureSchedule()
    for _ in range(9):
        assert schedule.next_action(8, capturable=False, captured=False) is GraphAction.FALLBACK
    assert schedule.next_action(8, capturable=True, captured=False) is GraphAction.FALLBACK


def test_a_load_that_grows_has_a_graph_made_each_time_it_doubles():
    ran = run(tokens for tokens in range(9, 257) for _ in range(2))
    assert captures(ran) == [16, 32, 64, 128, 256]
    assert [way for way, _ in ran].count(GraphAction.FALLBACK) == 5 * STEPS_BEFORE_CAPTURE + 1


def test_a_load_that_falls_takes_the_graphs_that_there_are():
    assert captures(run(range(256, 64, -1))) == [256]


def test_a_size_that_stays_gets_its_own_graph_the_sooner_the_more_it_is_padded():
    much, little = (run([tokens] * 2000).index((GraphAction.CAPTURE, tokens)) for tokens in (136, 232))
    assert (much, little) == (
        MAX_PADDING_STEPS * 136 // 120 + STEPS_BEFORE_CAPTURE,
        MAX_PADDING_STEPS * 232 // 24 + STEPS_BEFORE_CAPTURE,
    )
    assert run([136] * 2000)[-1] == (GraphAction.REPLAY, 136)


def test_a_single_token_is_not_padded_to_hundreds():
    assert {tokens for _, tokens in run([256] * 3 + [1] * 3)[3:]} == {1}


def test_sizes_that_are_no_powers_of_two_share_graphs_too():
    with_two_drafts = [Size(tokens) for tokens in (3, 6, 9, 18, 24, 33, 42, 48)]
    assert captures(run([33, 42] * 9, sizes=with_two_drafts)) == [48]


def test_a_size_does_not_wait_for_a_larger_one_that_cannot_be_captured():
    ran = run([40] * 12, fails={64})
    assert captures(ran) == [64, 56]
    assert ran[-1] == (GraphAction.REPLAY, 56)


def test_a_size_that_cannot_be_captured_goes_back_to_the_graph_that_it_had():
    ran = run([40] * 1000, fails={40})
    assert captures(ran) == [64, 40]
    assert set(ran[ran.index((GraphAction.CAPTURE, 40)) + 1 :]) == {(GraphAction.REPLAY, 64)}
