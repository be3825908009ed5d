"""When steps are padded, captured as CUDA graphs, and replayed."""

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
SIZES = [Size(tokens) for tokens in (1, 2, 4, *range(8, 257, 8))]  # vLLM's default capture sizes


def run(steps, fails=(), sizes=SIZES):
    """Return the action and padded size for each step of a new epoch, given its number of tokens."""
    schedule, captured, history = CaptureSchedule(), set(), []
    for tokens in steps:
        size = schedule.choose_padded_size([size for size in sizes if size.num_tokens >= tokens], captured)
        action = schedule.next_action(size, capturable=True, captured=size in captured)
        if action is GraphAction.CAPTURE and size.num_tokens in fails:
            schedule.record_failure(size)
        elif action is GraphAction.CAPTURE:
            captured.add(size)
        history.append((action, size.num_tokens))
    return history


def captures(history):
    return [tokens for action, tokens in history if action is GraphAction.CAPTURE]


def test_first_steps_run_before_any_capture() -> None:
    schedule = CaptureSchedule()
    actions = [schedule.next_action(8, capturable=True, captured=False) for _ in range(STEPS_BEFORE_CAPTURE + 2)]
    assert actions == [GraphAction.FALLBACK] * (STEPS_BEFORE_CAPTURE + 1) + [GraphAction.CAPTURE]


def test_size_seen_once_is_not_captured() -> None:
    schedule = CaptureSchedule()
    schedule.next_action(0, capturable=True, captured=False)
    assert {schedule.next_action(size, capturable=True, captured=False) for size in range(1, 50)} == {
        GraphAction.FALLBACK
    }
    assert schedule.next_action(7, capturable=True, captured=False) is GraphAction.CAPTURE


def test_two_consecutive_steps_run_without_a_graph_periodically() -> None:
    schedule = CaptureSchedule()
    actions = [schedule.next_action(8, capturable=True, captured=True) for _ in range(3 * TIMED_STEP_INTERVAL)]
    fallbacks = [step + 1 for step, action in enumerate(actions) if action is GraphAction.FALLBACK]
    assert fallbacks == [
        1,
        *(interval * TIMED_STEP_INTERVAL + offset for interval in (1, 2) for offset in (0, 1)),
        3 * TIMED_STEP_INTERVAL,
    ]
    assert set(actions) == {GraphAction.FALLBACK, GraphAction.REPLAY}


def test_failed_captures_back_off_exponentially():
    schedule, tried = CaptureSchedule(), []
    for step in range(TIMED_STEP_INTERVAL - 1):
        if schedule.next_action(8, capturable=True, captured=False) is GraphAction.CAPTURE:
            tried.append(step)
            schedule.record_failure(8)
    assert [later - earlier - 1 for earlier, later in pairwise(tried)] == [
        CAPTURE_BACKOFF_FACTOR**power for power in (1, 2, 3, 4)
    ]


def test_uncapturable_steps_do_not_count_toward_a_capture() -> None:
    schedule = CaptureSchedule()
    for _ in range(9):
        assert schedule.next_action(8, capturable=False, captured=False) is GraphAction.FALLBACK
    assert schedule.next_action(8, capturable=True, captured=False) is GraphAction.FALLBACK


def test_growing_load_captures_at_each_power_of_two():
    history = run(tokens for tokens in range(9, 257) for _ in range(2))
    assert captures(history) == [16, 32, 64, 128, 256]
    assert [action for action, _ in history].count(GraphAction.FALLBACK) == 5 * STEPS_BEFORE_CAPTURE + 1


def test_falling_load_reuses_existing_graphs():
    assert captures(run(range(256, 64, -1))) == [256]


def test_more_padding_gets_a_size_its_own_graph_sooner():
    much, little = (run([tokens] * 2000).index((GraphAction.CAPTURE, tokens)) for tokens in (136, 232))
    assert (much, little) == (
        MAX_PADDING_STEPS * 136 // 120 + STEPS_BEFORE_CAPTURE,
        MAX_PADDING_STEPS * 232 // 24 + STEPS_BEFORE_CAPTURE,
    )
    assert run([136] * 2000)[-1] == (GraphAction.REPLAY, 136)


def test_single_token_is_not_padded_to_hundreds():
    assert {tokens for _, tokens in run([256] * 3 + [1] * 3)[3:]} == {1}


def test_other_sizes_than_powers_of_two_share_graphs():
    with_two_drafts = [Size(tokens) for tokens in (3, 6, 9, 18, 24, 33, 42, 48)]
    assert captures(run([33, 42] * 9, sizes=with_two_drafts)) == [48]


def test_size_skips_a_larger_one_that_failed_to_capture():
    history = run([40] * 12, fails={64})
    assert captures(history) == [64, 56]
    assert history[-1] == (GraphAction.REPLAY, 56)


def test_size_that_failed_to_capture_returns_to_padding():
    history = run([40] * 1000, fails={40})
    assert captures(history) == [64, 40]
    assert set(history[history.index((GraphAction.CAPTURE, 40)) + 1 :]) == {(GraphAction.REPLAY, 64)}
