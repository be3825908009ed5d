"""Ranks that count the same steps run them the same way."""

from __future__ import annotations

from collections import namedtuple
from itertools import pairwise

from elastic_daemon.rank.step_schedule import BACK_OFF, PADDING, PIECES_EVERY, SEEN, StepSchedule, Way

Size = namedtuple("Size", "num_tokens")
SIZES = [Size(tokens) for tokens in (1, 2, 4, *range(8, 257, 8))]
"""vLLM's."""


def run(steps, fails=(), sizes=SIZES):
    """How steps of so many tokens run in a new epoch, and padded to how many."""
    schedule, captured, ran = StepSchedule(), set(), []
    for tokens in steps:
        size = schedule.padded([size for size in sizes if size.num_tokens >= tokens], captured)
        way = schedule.next(size, whole=True, captured=size in captured)
        if way is Way.CAPTURE and size.num_tokens in fails:
            schedule.failed(size)
        elif way is Way.CAPTURE:
            captured.add(size)
        ran.append((way, size.num_tokens))
    return ran


def captures(ran):
    return [tokens for way, tokens in ran if way is Way.CAPTURE]


def test_clients_get_a_token_before_a_capture() -> None:
    schedule = StepSchedule()
    ways = [schedule.next(8, whole=True, captured=False) for _ in range(SEEN + 2)]
    assert ways == [Way.PIECES] * (SEEN + 1) + [Way.CAPTURE]


def test_a_size_that_comes_once_is_not_captured() -> None:
    schedule = StepSchedule()
    schedule.next(0, whole=True, captured=False)
    assert {schedule.next(size, whole=True, captured=False) for size in range(1, 50)} == {Way.PIECES}
    assert schedule.next(7, whole=True, captured=False) is Way.CAPTURE


def test_two_steps_in_a_row_run_in_pieces_now_and_then() -> None:
    schedule = StepSchedule()
    ways = [schedule.next(8, whole=True, captured=True) for _ in range(3 * PIECES_EVERY)]
    pieces = [step + 1 for step, way in enumerate(ways) if way is Way.PIECES]
    assert pieces == [1, *(each * PIECES_EVERY + more for each in (1, 2) for more in (0, 1)), 3 * PIECES_EVERY]
    assert set(ways) == {Way.PIECES, Way.REPLAY}


def test_a_size_that_cannot_be_captured_is_tried_ever_more_seldom():
    schedule, tried = StepSchedule(), []
    for step in range(PIECES_EVERY - 1):
        if schedule.next(8, whole=True, captured=False) is Way.CAPTURE:
            tried.append(step)
            schedule.failed(8)
    assert [later - earlier - 1 for earlier, later in pairwise(tried)] == [BACK_OFF**power for power in (1, 2, 3, 4)]


def test_steps_that_are_no_graphs_are_not_seen() -> None:
    schedule = StepSchedule()
    for _ in range(9):
        assert schedule.next(8, whole=False, captured=False) is Way.PIECES
    assert schedule.next(8, whole=True, captured=False) is Way.PIECES


def test_a_load_that_grows_has_a_graph_made_each_time_it_doubles():
    ran = run(tokens for tokens in range(9, 257) for _ in range(2))
    assert captures(ran) == [16, 32, 64, 128, 256]
    assert [way for way, _ in ran].count(Way.PIECES) == 5 * SEEN + 1


def test_a_load_that_falls_takes_the_graphs_that_there_are():
    assert captures(run(range(256, 64, -1))) == [256]


def test_a_size_that_stays_gets_its_own_graph_the_sooner_the_more_it_is_padded():
    much, little = (run([tokens] * 2000).index((Way.CAPTURE, tokens)) for tokens in (136, 232))
    assert (much, little) == (PADDING * 136 // 120 + SEEN, PADDING * 232 // 24 + SEEN)
    assert run([136] * 2000)[-1] == (Way.REPLAY, 136)


def test_a_single_token_is_not_padded_to_hundreds():
    assert {tokens for _, tokens in run([256] * 3 + [1] * 3)[3:]} == {1}


def test_sizes_that_are_no_powers_of_two_share_graphs_too():
    with_two_drafts = [Size(tokens) for tokens in (3, 6, 9, 18, 24, 33, 42, 48)]
    assert captures(run([33, 42] * 9, sizes=with_two_drafts)) == [48]


def test_a_size_does_not_wait_for_a_larger_one_that_cannot_be_captured():
    ran = run([40] * 12, fails={64})
    assert captures(ran) == [64, 56]
    assert ran[-1] == (Way.REPLAY, 56)


def test_a_size_that_cannot_be_captured_goes_back_to_the_graph_that_it_had():
    ran = run([40] * 1000, fails={40})
    assert captures(ran) == [64, 40]
    assert set(ran[ran.index((Way.CAPTURE, 40)) + 1 :]) == {(Way.REPLAY, 64)}
