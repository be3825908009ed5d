"""How the GPU drill finds changed tokens, classifies near-ties and resumes streams."""

import pytest

from bench.gpu_drill.resume import compare_resumed, is_resumable
from bench.gpu_drill.token_diff import TokenDiffCounts, find_token_change
from elastic_daemon.cli.drill.report import StreamResult
from elastic_daemon.cli.drill.sampling import GREEDY, PENALISED, Sampling, constrained_sampling, seeded_sampling
from tests.unit.cli.drill_stream import stream_of as stream


def test_identical_tokens_are_no_change() -> None:
    assert find_token_change(stream(1, 2), stream(1, 2)) is None


def test_near_tie_in_both_runs() -> None:
    expected = stream(1, 2, 3, logprobs=({1: -0.1}, {2: -0.70, 5: -0.71}, {3: 0.0}))
    actual = stream(1, 5, 3, logprobs=({1: -0.1}, {2: -0.72, 5: -0.70}, {3: 0.0}))
    change = find_token_change(expected, actual)
    assert change is not None
    assert (change.position, change.expected, change.actual, change.near_tie) == (1, 2, 5, True)
    assert (change.expected_gap, change.actual_gap) == pytest.approx((0.01, 0.02))
    assert "near-tie" in str(change)


def test_large_logprob_gap_is_not_a_near_tie() -> None:
    expected = stream(1, 2, logprobs=({1: 0.0, 9: -8.0}, {2: -0.001, 5: -7.0}))
    actual = stream(1, 5, logprobs=({1: 0.0, 9: -8.0}, {5: -0.1, 2: -2.0}))
    change = find_token_change(expected, actual)
    assert change is not None and change.near_tie is False
    assert "not a near-tie" in str(change)


@pytest.mark.parametrize(
    "actual",
    [
        stream(1, 5),  # no logprobs
        stream(1, 5, logprobs=({1: 0.0}, {5: -0.1, 7: -2.0})),  # the expected token is not in the top logprobs
        stream(1, logprobs=({1: 0.0},)),  # ended early
    ],
)
def test_unknown_logprob_gap(actual: StreamResult) -> None:
    change = find_token_change(stream(1, 2, logprobs=({1: 0.0}, {2: -0.001, 5: -7.0})), actual)
    assert change is not None and change.near_tie is None


@pytest.mark.parametrize(
    ("sampling", "near_tie"), [(seeded_sampling(1), None), (PENALISED, None), (constrained_sampling(2), True)]
)
def test_gap_is_unknown_unless_sampling_follows_logprobs(sampling: Sampling, near_tie: bool | None) -> None:
    tie = ({1: -0.1}, {2: -0.7, 5: -0.7})
    change = find_token_change(
        stream(1, 2, logprobs=tie, sampling=sampling), stream(1, 5, logprobs=tie, sampling=sampling)
    )
    assert change is not None and change.near_tie is near_tie
    assert ("near-tie" not in str(change)) is (near_tie is None)


def test_resumed_stream_reports_its_first_changed_token() -> None:
    expected = stream(1, 2, 3, 4)
    assert compare_resumed(expected, 2, [3, 4, 9, 9]) is None
    for tokens, actual in (([2, 7, 4], 7), ([2], None)):
        change = compare_resumed(expected, 1, tokens)
        assert change is not None
        assert (change.position, change.expected, change.actual) == (2, 3, actual)


@pytest.mark.parametrize(
    ("sampling", "device", "expected"),
    [
        (GREEDY, "cpu", True),
        (seeded_sampling(1), "cuda", True),
        (seeded_sampling(1), "cpu", False),  # V1's noise depends on the number of sampled tokens
        (PENALISED, "cuda", False),
        (constrained_sampling(2), "cuda", False),
    ],
)
def test_is_resumable(sampling: Sampling, device: str, expected: bool) -> None:
    assert is_resumable(sampling, device) is expected


def test_changes_are_counted_with_the_streams() -> None:
    outcome = TokenDiffCounts()
    outcome.record(stream(1, 2), stream(1, 2))
    outcome.record(stream(1, 2), stream(1, error="ReadError"))
    tie = ({1: -0.1}, {2: -0.7, 5: -0.7})
    outcome.record(stream(1, 2, logprobs=tie), stream(1, 5, logprobs=tie))
    assert outcome.counts() == {"streams": 3, "lost": 1, "refused": 0, "changed": 1, "near_ties": 1}
    assert outcome.failed == 2
    assert [(change["position"], change["near_tie"]) for change in outcome.changes_to_json()] == [(1, True)]
