"""The GPU drill without a GPU and without a daemon: budget, tables, what is read from events."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from bench.gpu_drill import benchmark, scenarios
from bench.gpu_drill import runner as running_module
from bench.gpu_drill.expert_sources import aggregate_bandwidth, largest_transfer
from bench.gpu_drill.parts import PARTS, format_part_list, merge_flags
from bench.gpu_drill.results import (
    FAILED,
    INTERRUPTED,
    PASSED,
    REFUSED,
    PartResult,
    format_results_table,
    read_results,
    result_path,
    write_result,
)
from bench.gpu_drill.runner import DrillRunner, describe_matrix_cell
from bench.gpu_drill.session import ConfigRejectedError, DrillConfig
from bench.lib.nvml import compare_pids
from bench.lib.report import Threshold
from elastic_daemon.errors import ElasticError, StartError

pytestmark = pytest.mark.long


def test_flags_of_the_user_are_added() -> None:
    assert merge_flags(("--enforce-eager",), ("--async-scheduling",)) == ("--enforce-eager", "--async-scheduling")
    assert merge_flags(("--enforce-eager",), ("--no-enforce-eager", "--x")) == ("--x",)
    merged = merge_flags(("--eplb-config", '{"window_size": 16}'), ("--eplb-config", '{"use_async": true}', "--x"))
    assert (merged[0], json.loads(merged[1]), merged[2:]) == (
        "--eplb-config",
        {"window_size": 16, "use_async": True},
        ("--x",),
    )


def test_all_parts_are_listed() -> None:
    assert all(f"{name}: " in format_part_list(DrillConfig()) for name in PARTS)


def test_ranks_of_a_gpu_share_its_path_and_the_slowest_counts():
    loads = [
        {"gb_per_s": {"host": 10.0}, "seconds": {"host": 0.1}},
        {"gb_per_s": {"host": 5.0, "checkpoint": 0.0}, "seconds": {"host": 0.2, "checkpoint": 0.01}},
    ]
    assert aggregate_bandwidth(loads, "host", ranks_per_gpu=4) == (2_000_000_000, 10.0)
    assert aggregate_bandwidth(loads, "host", ranks_per_gpu=1) == (2_000_000_000, 5.0)
    assert aggregate_bandwidth(loads, "checkpoint", ranks_per_gpu=4) == (0, 0.0)


def test_a_source_that_gave_nothing_has_no_speed():
    loads = [{"gb_per_s": {"host": 0.0, "checkpoint": 0.5}}, {"gb_per_s": {"host": 0.8, "checkpoint": 0.3}}]
    assert scenarios.load_speeds_by_source(loads, [{"gb_per_s": 0.0}]) == {"checkpoint": [0.3, 0.5], "host": [0.8]}
    assert scenarios.load_speeds_by_source(loads[:1], [{"gb_per_s": 0.2}]) == {"checkpoint": [0.5], "peer": [0.2]}


def move(serial, speed, seconds):
    return {"serial": serial, "gb_per_s": speed, "seconds": seconds, "bytes": round(speed * seconds * 1e9)}


def test_peers_are_judged_by_the_plan_that_moved_most():
    moves = [move(1, 0.1, 0.1), move(2, 2.0, 0.5), move(2, 0.0, 0.5), move(2, 1.0, 0.5)]
    assert largest_transfer(moves, ranks_per_gpu=4) == (1_500_000_000, 3.0)
    assert largest_transfer([*moves, move(3, 1.5, 1), move(4, 6.0, 0.25)], ranks_per_gpu=4) == (1_500_000_000, 1.5)
    assert largest_transfer([], ranks_per_gpu=4) == (0, 0.0)


def test_time_of_a_part_follows_what_is_asked_of_it() -> None:
    kill, nvml = PARTS["kill"], PARTS["nvml"]
    assert kill.estimate_s(DrillConfig(trials=1)) < kill.estimate_s(DrillConfig()) < 560
    assert nvml.estimate_s(DrillConfig(watch_minutes=5)) - nvml.estimate_s(DrillConfig(watch_minutes=1)) == 240


@pytest.mark.parametrize(
    ("flags", "environment", "cell"),
    [
        (("--enforce-eager",), {}, "default runner, default scheduling, eager"),
        (("--async-scheduling",), {"VLLM_USE_V2_MODEL_RUNNER": "1"}, "V2, async, graphs"),
        (
            ("--enforce-eager", "--no-async-scheduling", "--eplb-config", '{"use_async": true}'),
            {"VLLM_USE_V2_MODEL_RUNNER": "0"},
            "V1, sync, eager, async EPLB",
        ),
    ],
)
def test_cell_of_the_matrix(flags: tuple[str, ...], environment: dict[str, str], cell: str) -> None:
    assert describe_matrix_cell(flags, environment) == cell
    assert describe_matrix_cell(flags, environment, "mixed") == f"{cell}, mixed streams"


def test_rank_0_is_among_the_first_victims() -> None:
    class Some:
        config = DrillConfig(ranks=4)

    assert scenarios.pick_victims(Some(), 6) == [3, 0, 1, 2, 3, 0]  # type: ignore[arg-type]
    assert 0 in scenarios.pick_victims(Some(), 2)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("ours", "seen", "said"),
    [
        ([5, 6], [5, 6], "agrees; 0 processes of others"),
        ([5], [5, 9], "agrees; 1 processes of others"),
        ([5], [], "the driver lists no processes"),
        ([5, 6], [105, 106], "as many processes as ranks, with pids of another namespace"),
        ([5, 6], [5], "DISAGREES: ranks [5, 6], the driver sees [5]"),
    ],
)
def test_processes_of_the_driver(ours: list[int], seen: list[int], said: str) -> None:
    assert compare_pids(ours, seen) == said


def test_verdicts() -> None:
    met, missed, unknown = Threshold("a", "<=", 2, 1), Threshold("a", "==", 0, 1), Threshold("a", "<=", 2, None)
    assert PartResult(bars=[met]).verdict == PASSED
    assert PartResult(bars=[met, missed]).verdict == FAILED
    assert PartResult(bars=[unknown]).verdict == FAILED
    assert PartResult(bars=[met], problems=["x"]).verdict == FAILED
    assert PartResult(refused="not supported").verdict == REFUSED
    assert PartResult(problems=["x"], cut=True).verdict == INTERRUPTED
    assert str(missed) == "a == 0 (is 1)"


def test_spread_is_in_milliseconds_over_trials_and_lists() -> None:
    findings = PartResult(trials=[{"x_s": 0.1}, {"x_s": [0.3, 0.2]}, {"x_s": None}, {}])
    assert findings.summarize_timing("x") == 0.3
    assert findings.summarize_timing("y") is None
    assert findings.figures == {"x ms": {"p50": 200.0, "max": 300.0, "n": 3}}


def test_results_are_kept_one_by_one_and_merged(tmp_path: Path) -> None:
    findings = PartResult(trials=[{"x_s": 0.5}], bars=[Threshold("lost", "==", 0, 0)])
    findings.summarize_timing("x")
    write_result(tmp_path, "hang", "v2", {**findings.to_json(), "trial": True, "versions": {"vllm": "0.32.0"}})
    write_result(tmp_path, "kill", "v2", {**PartResult(cut=True).to_json(), "gpu": "1 x H100"})
    assert not result_path(tmp_path, "kill", "v2").exists()  # so that it is run again
    (tmp_path / "notes.json").write_text("[]")
    text = format_results_table(read_results(tmp_path), tuple(PARTS))
    kill, hang = text.splitlines()[2:]
    assert "| kill | v2 |" in kill and "cut off" in kill and "H100" in kill
    assert "trial run on CPU" in hang and "x ms 500 (max 500)" in hang and "lost == 0" in hang and "passed" in hang
    write_result(tmp_path, "kill", "v2", findings.to_json())
    assert [one["verdict"] for one in read_results(tmp_path)] == [PASSED, PASSED]


def test_broken_result_is_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "kill.json").write_text("{")
    with pytest.raises(SystemExit):
        benchmark.main(["--report", str(tmp_path)])
    assert "kill.json" in capsys.readouterr().err


async def test_what_has_a_result_or_no_model_is_left_out(tmp_path: Path) -> None:
    write_result(tmp_path, "kill", None, PartResult().to_json())
    running = DrillRunner(DrillConfig(), tmp_path, budget_s=30.0)
    await running.run(["kill", "fp8", "hang"])
    assert running.skipped["kill"] == "there is a result" and running.skipped["fp8"] == "needs --model"
    assert running.skipped["hang"].startswith("takes about ")
    assert not running.verdicts and running.succeeded


class FakeLives:
    """In place of daemons. `script`: of each life, what its start raises; `parts`: what a part does in its turn."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *starts: Exception | None, **parts: Any) -> None:
        self.begun: list[list[str]] = []
        self._starts = list(starts)
        monkeypatch.setattr(running_module, "start_session", self.lived)
        for name in ("kill", "hang", "rejoin", "graphs"):
            part = replace(PARTS[name], run=self.turn_of(name, parts.get(name)))
            monkeypatch.setattr(running_module, "PARTS", {**running_module.PARTS, name: part})

    @contextlib.asynccontextmanager
    async def lived(self, setting: DrillConfig, flags: Any, log: Path, *_: Any) -> AsyncIterator[Any]:
        self.begun.append([])
        if self._starts and (error := self._starts.pop(0)) is not None:
            raise error
        log.write_text("the log\n")
        yield SimpleNamespace(start_s=1.0, model="m", baseline={"tokens_per_s": 100.0}, config=setting, log=log)

    def turn_of(self, name: str, does: Any) -> Any:
        async def run(_: Any, findings: PartResult, __: int) -> None:
            self.begun[-1].append(name)
            findings.trials.append({"x_s": 0.1})
            if isinstance(does, Exception):
                raise does
            if does is not None:
                await does()

        return run

    async def run(self, out: Path, *names: str, seconds: float = math.inf, device: str = "cpu") -> DrillRunner:
        running = DrillRunner(DrillConfig(device=device), out, budget_s=seconds)
        await running.run(list(names))
        return running


async def test_parts_share_a_life_and_another_begins_after_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake = FakeLives(monkeypatch, hang=ElasticError("no return"))
    running = await fake.run(tmp_path, "kill", "graphs", "hang", "rejoin")
    assert fake.begun == [["kill", "hang"], ["rejoin"], ["graphs"]]
    assert running.verdicts == {"kill": PASSED, "hang": FAILED, "rejoin": PASSED, "graphs": PASSED}
    assert not running.succeeded
    found = {one["part"]: one for one in read_results(tmp_path)}
    assert found["hang"]["problems"] == ["ElasticError: no return"] and len(found["hang"]["trials"]) == 1
    assert found["kill"]["trial"] and found["kill"]["life"]["start_s"] == 1.0


async def test_refused_flags_are_a_result_of_all_parts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake = FakeLives(monkeypatch, ConfigRejectedError("--x is not supported"))
    running = await fake.run(tmp_path, "kill", "hang")
    assert running.verdicts == {"kill": REFUSED, "hang": REFUSED} and running.succeeded
    assert {one["refused"] for one in read_results(tmp_path)} == {"--x is not supported"}


async def test_daemon_that_does_not_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake = FakeLives(monkeypatch, StartError("not ready"))
    running = await fake.run(tmp_path, "kill", "hang")
    assert running.verdicts == {"kill": FAILED, "hang": FAILED} and len(fake.begun) == 1


async def test_part_that_outlasts_the_budget_is_cut_off_and_kept_apart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def forever() -> None:
        await asyncio.sleep(60)

    monkeypatch.setattr(running_module, "STARTUP_ESTIMATE_S", {"cpu": 0.0})
    monkeypatch.setattr(running_module, "SHUTDOWN_RESERVE_S", 0.0)
    fake = FakeLives(monkeypatch, kill=forever)
    short = replace(running_module.PARTS["kill"], trial_s=(0.0, 0.0), overhead_s=0.1)
    monkeypatch.setattr(running_module, "PARTS", {**running_module.PARTS, "kill": short})
    running = await fake.run(tmp_path, "kill", "hang", seconds=1.0)
    assert running.verdicts == {"kill": INTERRUPTED} and "hang" in running.skipped
    assert [path.name for path in tmp_path.glob("*.json")] == ["kill.cut.json"]


def test_parts_may_be_named_together_or_one_by_one() -> None:
    chosen = benchmark.make_parser().parse_args(["--part", "kill,hang", "--part", "leak", "--logprobs"])
    assert chosen.part == [["kill", "hang"], ["leak"]]
    assert benchmark.config_from_args(chosen).logprobs == 2
    assert benchmark.config_from_args(chosen).sampling == "greedy"


@pytest.mark.parametrize(
    "arguments",
    [["--part", "kil"], ["--part", "kill", "--budget", "0"], [], ["--variant", "a/b"], ["--sampling", "hot"]],
)
def test_wrong_arguments(arguments: list[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        benchmark.main(arguments)
    assert ended.value.code == 2


def test_a_move_lasts_as_long_as_its_senders_take():
    """Ranks that receive in turn each see a part of that time."""
    moves = [move(1, speed, seconds) for speed, seconds in ((4, 1), (4, 1), (0, 2))]
    assert largest_transfer(moves, ranks_per_gpu=4) == (8e9, 4.0)
