"""The pass criteria of `drill --fault corrupt`."""

import json
from dataclasses import replace
from typing import Any

import pytest
from rich.console import Console

from elastic_daemon.cli.drill.corruption import choose_rank
from elastic_daemon.cli.drill.corruption_report import CorruptionResult, Finding, StreamCounts, render_corruption_result
from elastic_daemon.cli.drill.load import make_cacheable_prompts, make_prompts
from elastic_daemon.errors import ConfigError
from scripts.training.data import solve
from tests.unit.cli.drill_stream import options, stream

DAMAGED_AT, DETECTED_AT = 10.0, 20.0
FINDING = Finding(rank=1, gpu="GPU-b", tensors=("experts.w2[3]",), action="reload", seconds=2.5, last_good_s=-1.0)


def counts(started: float = 0.0, ended: float = 1.0, **changes: Any) -> StreamCounts:
    streams = [stream(started=started, ended=ended, **changes)]
    return StreamCounts.compare(streams, {"p": stream()}, DAMAGED_AT, DETECTED_AT)


def wrong(started: float, ended: float) -> StreamCounts:
    return counts(started, ended, tokens=(5, 1, 7))


RESULT = CorruptionResult(
    "tiny-moe", 0, 1, "finite", ("experts.w2",), (FINDING,), 3.0, counts(), counts(), (), {"status": "ok"}
)


@pytest.mark.parametrize("times", [(5, 11), (11, 12), (19, 30), (5, 30)])
def test_streams_that_ran_during_the_damage_may_differ_unless_it_is_nan(times: tuple[int, int]) -> None:
    result = replace(RESULT, clients=wrong(*times))
    assert result.passed and (result.clients.wrong_exposed, result.clients.wrong_tokens) == (1, 2)
    assert not replace(result, damage="nan").passed


@pytest.mark.parametrize(
    "changes",
    [
        {"clients": wrong(1, 9)},
        {"clients": wrong(21, 30)},
        {"clients": counts(11, 12, error="503")},
        {"cached": wrong(21, 30)},
        {"cached": counts(error="503")},
        {"findings": ()},
        {"findings": (FINDING, replace(FINDING, rank=2))},
        {"findings": (replace(FINDING, seconds=-1.0),)},
        {"findings": (replace(FINDING, tensors=("norm",)),)},
        {"findings": (replace(FINDING, last_good_s=1.0),)},
        {"right_again_s": None},
        {"after": {"status": "unavailable"}},
    ],
)
def test_each_defect_fails_the_drill(changes: dict[str, Any]) -> None:
    result = replace(RESULT, **changes)
    assert len(result.problems) == 1
    assert json.loads(json.dumps(result.to_json()))["passed"] is False


def test_report_names_the_place_and_the_wrong_tokens() -> None:
    console = Console(width=200)
    with console.capture() as output:
        console.print(render_corruption_result(replace(RESULT, clients=wrong(11, 12))))
    assert all(part in output.get() for part in ("rank 1", "GPU-b", "experts.w2[3]", "2.50 s", "2 wrong tokens"))


def test_any_active_rank_can_be_chosen() -> None:
    assert choose_rank([0], options()) == 0
    assert choose_rank([0, 1, 2], options("--kill", "2")) == 2
    with pytest.raises(ConfigError, match="--kill"):
        choose_rank([0, 1], options("--kill", "2"))


def test_cacheable_prompts_begin_with_the_correct_answer() -> None:
    for task, prompt in zip(make_prompts(8), make_cacheable_prompts(8), strict=True):
        assert len(prompt) > 256 and f"{task} {solve(task)}".startswith(f"{prompt} ")
