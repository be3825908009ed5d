"""Tokens of the GPU drill: which changed, which were near-ties, and what a request that is asked for again tells."""

from __future__ import annotations

import pytest

from bench.gpu_drill.resume import compare_resumed, is_resumable
from bench.gpu_drill.session import V2_RUNNER_ENV
from bench.gpu_drill.token_diff import TokenDiffCounts, find_token_change
from elastic_daemon.cli.drill.report import StreamResult
from elastic_daemon.cli.drill.sampling import GREEDY, PENALISED, Sampling, constrained_sampling, seeded_sampling
from tests.unit.cli.drill_stream import stream_of as stream


def test_same_tokens_are_no_change() -> None:
    assert find_token_change(stream(1, 2), stream(1, 2)) is None


def test_near_tie_in_both_runs() -> None:
    expected = stream(1, 2, 3, logprobs=({1: -0.1}, {2: -0.70, 5: -0.71}, {3: 0.0}))
    actual = stream(1, 5, 3, logprobs=({1: -0.1}, {2: -0.72, 5: -0.70}, {3: 0.0}))
    change = find_token_change(expected, actual)
    assert change is not None
    assert (change.position, change.expected, change.actual, change.near_tie) == (1, 2, 5, True)
    assert (change.expected_gap, change.actual_gap) == pytest.approx((0.01, 0.02))
    assert "near-tie" in str(change)


def test_error_is_no_near_tie() -> None:
    expected = stream(1, 2, logprobs=({1: 0.0, 9: -8.0}, {2: -0.001, 5: -7.0}))
    actual = stream(1, 5, logprobs=({1: 0.0, 9: -8.0}, {5: -0.1, 2: -2.0}))
    change = find_token_change(expected, actual)
    assert change is not None and change.near_tie is False
    assert "not a near-tie" in str(change)


@pytest.mark.parametrize(
    "actual",
    [
        stream(1, 5),  # no logprobs
        stream(1, 5, logprobs=({1: 0.0}, {5: -0.1, 7: -2.0})),  # the expected one is not among the likeliest
        stream(1, logprobs=({1: 0.0},)),  # ended too early
    ],
)
def test_gap_that_is_not_known(actual: StreamResult) -> None:
    change = find_token_change(stream(1, 2, logprobs=({1: 0.0}, {2: -0.001, 5: -7.0})), actual)
    assert change is not None and change.near_tie is None


@pytest.mark.parametrize(
    ("sampling", "near_tie"), [(seeded_sampling(1), None), (PENALISED, None), (constrained_sampling(2), True)]
)
def test_logprobs_do_not_judge_what_they_do_not_decide(sampling: Sampling, near_tie: bool | None) -> None:
    tie = ({1: -0.1}, {2: -0.7, 5: -0.7})
    change = find_token_change(
        stream(1, 2, logprobs=tie, sampling=sampling), stream(1, 5, logprobs=tie, sampling=sampling)
    )
    assert change is not None and change.near_tie is near_tie
    assert ("gap not known" in str(change)) is (near_tie is None)


def test_a_stream_taken_up_tells_its_first_other_token() -> None:
    expected = stream(1, 2, 3, 4)
    assert compare_resumed(expected, 2, [3, 4, 9, 9]) is None
    for tokens, actual in (([2, 7, 4], 7), ([2], None)):
        change = compare_resumed(expected, 1, tokens)
        assert change is not None
        assert (change.position, change.expected, change.actual) == (2, 3, actual)


@pytest.mark.parametrize(
    ("sampling", "device", "runner", "can"),
    [
        (GREEDY, "cpu", "0", True),
        (seeded_sampling(1), "cuda", None, True),
        (seeded_sampling(1), "cuda", "1", True),
        (seeded_sampling(1), "cuda", "0", False),  # V1 draws by how often it has drawn
        (seeded_sampling(1), "cpu", None, False),  # a CPU has V1 alone
        (PENALISED, "cuda", None, False),
        (constrained_sampling(2), "cuda", None, False),
    ],
)
def test_what_a_client_can_take_up(
    sampling: Sampling, device: str, runner: str | None, can: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(V2_RUNNER_ENV, raising=False)
    if runner is not None:
        monkeypatch.setenv(V2_RUNNER_ENV, runner)
    assert is_resumable(sampling, device) is can


def test_changes_are_counted_with_the_streams() -> None:
    judged = TokenDiffCounts()
    judged.record(stream(1, 2), stream(1, 2))
    judged.record(stream(1, 2), stream(1, error="ReadError"))
    tie = ({1: -0.1}, {2: -0.7, 5: -0.7})
    judged.record(stream(1, 2, logprobs=tie), stream(1, 5, logprobs=tie))
    assert judged.counts() == {"streams": 3, "lost": 1, "refused": 0, "changed": 1, "near_ties": 1}
    assert [(change["position"], change["near_tie"]) for change in judged.changes_to_json()] == [(1, True)]
