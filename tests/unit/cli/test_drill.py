"""Tests the parts of the drill that need no daemon: comparison, result, choice of ranks and arguments."""

import asyncio
import dataclasses
import json
import re
import subprocess
import time
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from elastic_daemon.cli.client import DaemonEndpoint
from elastic_daemon.cli.drill.command import check_warmup, choose_ranks
from elastic_daemon.cli.drill.daemon import DaemonHandle, KillTrigger
from elastic_daemon.cli.drill.load import make_prompts, scheduling_probe
from elastic_daemon.cli.drill.logprob_checks import max_logprob_difference
from elastic_daemon.cli.drill.options import DrillOptions, parse_ranks
from elastic_daemon.cli.drill.report import (
    DrillResult,
    KillReport,
    Percentiles,
    RunStats,
    SchedulingDelay,
    TokenFlip,
    compare_runs,
    first_difference,
    percentile,
    render_result,
)
from elastic_daemon.errors import ConfigError, ElasticError
from tests.unit.cli.drill_stream import options, stream


def test_equal_runs_are_the_same() -> None:
    comparison = compare_runs([stream("a"), stream("b")], [stream("a", started=3.0), stream("b", arrivals=(9.0,))])
    assert comparison.same
    assert (comparison.streams, comparison.tokens_equal, comparison.usage_right) == (2, 2, 2)


@pytest.mark.parametrize(
    ("changed", "what", "position"),
    [
        ({"token_ids": (5, 9, 7)}, "token ids", 1),
        ({"token_ids": (5, 6)}, "token ids", 2),
        ({"token_ids": (5, 6, 7, 7)}, "token ids", 3),
        ({"text": "other"}, "texts", None),
        ({"completion_tokens": 4}, "usage counts", None),
        ({"completion_tokens": None}, "usage counts", None),
        ({"finish_reason": "stop"}, "finish reasons", None),
    ],
)
def test_each_difference_is_detected(changed: dict[str, Any], what: str, position: int | None) -> None:
    comparison = compare_runs([stream("a"), stream("b")], [stream("a"), stream("b", **changed)])
    assert not comparison.same
    assert comparison.differences[0].stream == 1
    assert comparison.differences[0].what == what
    assert comparison.differences[0].position == position


def test_duplicate_token_fails_tokens_and_usage() -> None:
    comparison = compare_runs([stream()], [stream(token_ids=(5, 6, 6, 7))])
    assert [difference.what for difference in comparison.differences] == ["token ids", "usage counts"]
    assert comparison.tokens_equal == comparison.usage_right == 0


def test_usage_must_match_received_tokens_even_if_runs_agree() -> None:
    wrong = stream(completion_tokens=2)
    assert compare_runs([wrong], [wrong]).usage_right == 0


def test_texts_are_compared_without_token_ids() -> None:
    reference, same, other = (stream(token_ids=(), text=text) for text in ("abc", "abc", "abd"))
    assert compare_runs([reference], [same]).same
    assert str(compare_runs([reference], [other]).differences[0]) == "stream 0: texts differ: expected 'c', got 'd'"


def test_failed_stream_is_lost_and_not_compared() -> None:
    comparison = compare_runs([stream()], [stream(token_ids=(5,), error="503", completion_tokens=None)])
    assert comparison.lost == (0,)
    assert comparison.differences == ()
    assert not comparison.same


def test_runs_with_different_prompts_are_rejected() -> None:
    with pytest.raises(ValueError, match="prompts"):
        compare_runs([stream("a")], [stream("b")])


@pytest.mark.parametrize(("left", "right", "index"), [("", "", 0), ("ab", "ab", 2), ("ab", "b", 0), ("ab", "abc", 2)])
def test_first_difference(left: str, right: str, index: int) -> None:
    assert first_difference(left, right) == index


def test_longest_gap() -> None:
    streamed = stream(arrivals=(1.0, 4.0, 4.5, 6.5))
    assert streamed.longest_gap() == 3.0
    assert streamed.longest_gap(since=4.2) == 2.0
    assert streamed.longest_gap(since=5.0) == 2.0  # began before, ended after
    assert streamed.longest_gap(since=7.0) == 0.0
    assert stream(arrivals=()).longest_gap() == 0.0


@pytest.mark.parametrize(("share", "value"), [(0.0, 1.0), (0.5, 2.0), (0.51, 3.0), (0.99, 4.0), (1.0, 4.0)])
def test_percentile(share: float, value: float) -> None:
    assert percentile([4.0, 2.0, 1.0, 3.0], share) == value


def test_percentiles_of_no_values() -> None:
    assert Percentiles.from_values([]) == Percentiles(0, 0.0, 0.0, 0.0)


def test_run_summary() -> None:
    run = RunStats.from_streams(
        [stream(started=1.0, ended=5.0), stream(ended=3.0, error="gone")],
        [SchedulingDelay(0.0, 0.25), SchedulingDelay(1.0, 0.5)],
    )
    assert (run.seconds, run.tokens, run.errors, run.delays.max) == (5.0, 6, 1, 0.5)
    assert run.to_json()["tokens_per_second"] == 6 / 5


async def test_scheduling_probe_sees_a_blocked_loop() -> None:
    async with scheduling_probe() as delays:
        await asyncio.sleep(0.02)
        time.sleep(0.1)  # noqa: ASYNC251 (blocks the loop on purpose)
        await asyncio.sleep(0.02)
    assert max(delay.seconds for delay in delays) > 0.05


SHRINK = {
    "epoch": 2,
    "kind": "shrink",
    "ranks": [1],
    "cause": "rank 1: process ended",
    "seconds": {"detect": 0.0, "total": 0.03},
    "requests": {"kept": 1, "replayed": 1, "restarted": 0, "lost": 0},
}
KILL = KillReport(
    (1,), (4711,), 1.5, 3, 2, 0.004, Percentiles.from_values([0.2, 0.3]), Percentiles.from_values([0.001])
)


def result(**changes: Any) -> DrillResult:
    streams = [stream("a"), stream("b")]
    health = {"status": "degraded", "data_parallel_size": {"target": 4, "active": 3}, "survivable_losses": 1}
    good = DrillResult(
        daemon="http://127.0.0.1:8000",
        model="tiny-moe",
        started_here=False,
        seed=7,
        before={**health, "status": "ok"},
        after=health,
        comparison=compare_runs(streams, streams),
        reference=RunStats.from_streams(streams, []),
        disturbed=RunStats.from_streams(streams, []),
        strike=KILL,
        recoveries=(SHRINK,),
        stream_errors={},
    )
    return dataclasses.replace(good, **changes)


def rendered(outcome: DrillResult) -> str:
    console = Console(width=200)
    with console.capture() as capture:
        console.print(render_result(outcome))
    return capture.get()


def test_a_drill_without_loss_passes() -> None:
    good = result()
    assert good.passed
    body = json.loads(json.dumps(good.to_json()))
    assert body["passed"] is True
    assert body["comparison"]["same"] is True
    assert body["recoveries"][0]["requests"]["replayed"] == 1
    assert body["strike"]["detection_s"] == 0.004
    text = rendered(good)
    assert "drill passed: SIGKILL of rank 1 (pid 4711) 1.50 s into the run" in text
    assert "2 of 2 streams complete, 0 lost; tokens equal in 2, usage correct in 2" in text
    assert "detection: 4.0 ms" in text


@pytest.mark.parametrize(
    ("nats", "pattern"),
    [
        ((0.0, 0.375), r"0\.38 nats.*\s+.*VLLM_BATCH_INVARIANT=1"),
        ((0.0, 3.0), "1 of 2 streams.*/experts/verify"),
        ((None, None), "2 of 2 streams.*/experts/verify"),
    ],
)
def test_changed_tokens_fail_the_drill_and_are_explained(nats: tuple[float | None, ...], pattern: str) -> None:
    comparison = compare_runs([stream()] * 2, [stream(token_ids=(1, 2, 3))] * 2)
    outcome = result(
        comparison=comparison, draws=tuple(TokenFlip(number, 0, margin) for number, margin in enumerate(nats))
    )
    assert not outcome.passed
    assert re.search(pattern, rendered(outcome))
    assert [draw["nats"] for draw in outcome.to_json()["draws"]] == list(nats)
    assert "near-tie" not in rendered(result())


@pytest.mark.parametrize(
    ("nats", "pattern"),
    [
        (0.0, "bit-identical"),
        (1.9e-6, r"1\.9e-06 nats.*near-ties"),
        (3.0, " 3 nats.*log"),
    ],
)
def test_rounding_is_reported_but_does_not_fail_the_drill(nats, pattern):
    outcome = result(rounding_nats=nats)
    assert outcome.passed
    assert re.search(f"rounding: .*{pattern}", rendered(outcome))
    assert outcome.to_json()["rounding_nats"] == nats
    assert "rounding" not in rendered(result())


def test_token_missing_from_top_logprobs_counts_as_the_lowest():
    assert max_logprob_difference({"a": -0.5, "b": -3.0}, {"b": -3.0, "a": -0.5}) == 0
    assert max_logprob_difference({"a": -0.5, "b": -3.0}, {"c": -1.0, "b": -2.5}) == 2.0


def _lost() -> dict[str, Any]:
    comparison = compare_runs([stream("a"), stream("b")], [stream("a"), stream("b", error="503: no")])
    return {"comparison": comparison, "stream_errors": {1: "503: no"}}


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        (_lost(), "1 streams lost: 503: no"),
        ({"comparison": compare_runs([stream()], [stream(token_ids=(1, 2, 3))])}, "token ids differ at token 0"),
        ({"reference": RunStats.from_streams([stream(error="x")], [])}, "undisturbed run"),
        ({"strike": None}, "--tokens"),
        ({"strike": dataclasses.replace(KILL, streams=0)}, "no stream was running"),
        ({"recoveries": ()}, "reported no recovery"),
        ({"recoveries": (), "after": {"status": "gone", "data_parallel_size": None}}, "no longer reachable"),
        ({"recoveries": ({**SHRINK, "requests": {"kept": 1, "lost": 2}},)}, "reports 2 requests lost"),
    ],
)
def test_each_problem_fails_the_drill(changes: dict[str, Any], problem: str) -> None:
    bad = result(**changes)
    assert not bad.passed
    assert len(bad.problems) == 1
    assert problem in bad.problems[0]
    assert bad.to_json()["passed"] is False
    text = rendered(bad)
    assert "drill failed" in text
    assert problem in text


def test_recovery_without_request_counts_passes() -> None:
    assert result(recoveries=({**SHRINK, "requests": None},)).passed


@pytest.mark.parametrize(
    ("text", "trigger"),
    [
        ("0.5", KillTrigger(fraction=0.5)),
        ("40%", KillTrigger(fraction=0.4)),
        ("0", KillTrigger(fraction=0.0)),
        ("2", KillTrigger(seconds=2.0)),
        ("2.5s", KillTrigger(seconds=2.5)),
        ("0.5s", KillTrigger(seconds=0.5)),
    ],
)
def test_kill_trigger_is_parsed(text: str, trigger: KillTrigger) -> None:
    assert KillTrigger.parse(text) == trigger


@pytest.mark.parametrize("text", ["", "soon", "100%", "-1", "-0.1", "-1s", "nan", "inf", "nans", "infs", "s", "%"])
def test_invalid_kill_trigger_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="--at"):
        KillTrigger.parse(text)


def test_arguments() -> None:
    defaults = options()
    assert (defaults.streams, defaults.tokens, defaults.kill, defaults.ranks) == (16, 200, (), None)
    given = options("--streams", "3", "--tokens", "9", "--kill", "0,2", "--at", "1s", "--ranks", "5", "--seed", "1")
    assert given == DrillOptions(defaults.endpoint, 3, 9, (0, 2), KillTrigger(seconds=1.0), 5, 1)
    assert options("--url", "http://h:1/").endpoint.base_url == "http://h:1"


@pytest.mark.parametrize(
    ("command_line", "flag"),
    [
        (["--streams", "0"], "--streams"),
        (["--tokens", "-1"], "--tokens"),
        (["--ranks", "0"], "--ranks"),
        (["--ranks", "4", "--url", "http://h"], "--ranks"),
        (["--kill", "one"], "--kill"),
        (["--kill", "1,1"], "--kill"),
        (["--kill", ""], "--kill"),
        (["--at", "later"], "--at"),
        (["--damage", "bit"], "--damage"),
        (["--target", "dense"], "--target"),
        (["--fault", "corrupt", "--integrity-checks", "off"], "--integrity-checks"),
        (["--fault", "corrupt", "--url", "http://h"], "--url"),
        (["--fault", "corrupt", "--kill", "0,1"], "--kill"),
        (["--fault", "corrupt", "--damage", "arithmetic", "--target", "dense"], "--target"),
    ],
)
def test_bad_arguments_name_the_flag(command_line: list[str], flag: str) -> None:
    with pytest.raises(ConfigError, match=flag):
        options(*command_line)


def test_parse_ranks() -> None:
    assert parse_ranks("2") == (2,)
    assert parse_ranks("3, 0") == (3, 0)


HEALTH = {
    "survivable_losses": 2,
    "ranks": [
        {"rank": 0, "state": "active", "pids": [10]},
        {"rank": 1, "state": "excluded", "pids": []},
        {"rank": 2, "state": "active", "pids": [12]},
        {"rank": 3, "state": "active", "pids": [13]},
    ],
}


def test_choose_ranks() -> None:
    assert choose_ranks(HEALTH, (3, 0), seed=1) == (3, 0)
    chosen = {choose_ranks(HEALTH, (), seed) for seed in range(40)}
    assert chosen == {(0,), (2,), (3,)}
    assert choose_ranks(HEALTH, (), 5) == choose_ranks(HEALTH, (), 5)


def test_a_random_rank_is_one_of_this_node() -> None:
    command = ["elastic-daemon: rank 2", "-c", "echo started; read"]
    with subprocess.Popen(command, executable="bash", stdin=subprocess.PIPE, stdout=subprocess.PIPE) as rank:
        rank.stdout.readline()
        health = {**HEALTH, "ranks": [HEALTH["ranks"][0], {"rank": 2, "state": "active", "pids": [rank.pid]}]}
        assert {choose_ranks(health, (), seed) for seed in range(20)} == {(2,)}


def test_failed_warmup_stops_the_drill() -> None:
    refused = stream(error="401: a valid API key is required")
    check_warmup([stream(), refused])
    with pytest.raises(ConfigError, match="ELASTIC_API_KEY"):
        check_warmup([refused, refused])
    with pytest.raises(ElasticError, match="503: full"):
        check_warmup([stream(error="503: full")])


@pytest.mark.parametrize(
    ("requested", "message"), [((1,), "rank 1 is not active"), ((7,), "0, 2, 3"), ((0, 2, 3), "2 more ranks, not 3")]
)
def test_invalid_kill_targets_are_rejected(requested: tuple[int, ...], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        choose_ranks(HEALTH, requested, 0)


@pytest.mark.parametrize("url", ["http://127.0.0.1:8123", None])
async def test_url_is_read_from_health(monkeypatch: pytest.MonkeyPatch, url: str | None) -> None:
    daemon = DaemonHandle(DaemonEndpoint(Path("/nowhere")), "")

    async def get(path: str) -> dict[str, Any]:
        return {"/health": {"status": "starting", "url": url}}[path]  # not from events, which expire

    monkeypatch.setattr(daemon, "get", get)
    if url is not None:
        assert await daemon.find_url() == url
    else:
        with pytest.raises(ConfigError, match=r"/nowhere/http\.sock.*--url"):
            await daemon.find_url()
    await daemon.close()


def test_prompts_are_distinct_counting_tasks() -> None:
    prompts = make_prompts(20)
    assert prompts[0] == "count 2 to 176 by 1 ="
    assert len(set(prompts)) == 20


def test_a_drill_whose_streams_ran_on_another_daemon_fails() -> None:
    assert not result(recoveries=({**SHRINK, "requests": dict.fromkeys(SHRINK["requests"], 0)},)).passed
