"""The GPU drill's verdicts, figures and result files, without a GPU or a daemon."""

import asyncio
import contextlib
import math
import re
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from bench.gpu_drill import runner as runner_module
from bench.gpu_drill.expert_sources import aggregate_bandwidth, largest_transfer
from bench.gpu_drill.parts import PARTS, STARTUP_ESTIMATE_S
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
from bench.gpu_drill.runner import DrillRunner
from bench.gpu_drill.session import ConfigRejectedError, DrillConfig
from bench.lib.nvml import compare_pids
from bench.lib.report import Threshold
from elastic_daemon.errors import ElasticError, StartError

pytestmark = pytest.mark.long


def test_bandwidth_is_per_gpu_and_limited_by_the_slowest_rank():
    loads = [
        {"gb_per_s": {"host": 10.0}, "seconds": {"host": 0.1}},
        {"gb_per_s": {"host": 5.0, "checkpoint": 0.0}, "seconds": {"host": 0.2, "checkpoint": 0.01}},
    ]
    assert aggregate_bandwidth(loads, "host", ranks_per_gpu=4) == (2_000_000_000, 10.0)
    assert aggregate_bandwidth(loads, "host", ranks_per_gpu=1) == (2_000_000_000, 5.0)
    assert aggregate_bandwidth(loads, "checkpoint", ranks_per_gpu=4) == (0, 0.0)


def move(serial, speed, seconds):
    return {"serial": serial, "gb_per_s": speed, "seconds": seconds, "bytes": round(speed * seconds * 1e9)}


def test_largest_transfer_is_the_plan_with_the_most_bytes():
    moves = [move(1, 0.1, 0.1), move(2, 2.0, 0.5), move(2, 0.0, 0.5), move(2, 1.0, 0.5)]
    assert largest_transfer(moves, ranks_per_gpu=4) == (1_500_000_000, 3.0)
    assert largest_transfer([*moves, move(3, 1.5, 1), move(4, 6.0, 0.25)], ranks_per_gpu=4) == (1_500_000_000, 1.5)
    assert largest_transfer([], ranks_per_gpu=4) == (0, 0.0)


def test_transfer_duration_includes_ranks_that_only_send():
    moves = [move(1, speed, seconds) for speed, seconds in ((4, 1), (4, 1), (0, 2))]
    assert largest_transfer(moves, ranks_per_gpu=4) == (8e9, 4.0)


@pytest.mark.parametrize(
    ("rank_pids", "driver_pids", "pattern"),
    [
        ([5, 6], [5, 6], r"agrees; 0 "),
        ([5], [5, 9], r"agrees; 1 "),
        ([5], [], r"(?!DISAGREES).*no processes"),
        ([5, 6], [105, 106], r"(?!DISAGREES).*namespace"),
        ([5, 6], [5], r"DISAGREES.*\[5, 6\].*\[5\]"),
    ],
)
def test_compare_pids(rank_pids: list[int], driver_pids: list[int], pattern: str) -> None:
    assert re.match(pattern, compare_pids(rank_pids, driver_pids))


def test_verdicts() -> None:
    met, missed, unknown = Threshold("a", "<=", 2, 1), Threshold("a", "==", 0, 1), Threshold("a", "<=", 2, None)
    assert PartResult(bars=[met]).verdict == PASSED
    assert PartResult(bars=[met, missed]).verdict == FAILED
    assert PartResult(bars=[unknown]).verdict == FAILED
    assert PartResult(bars=[met], problems=["x"]).verdict == FAILED
    assert PartResult(refused="not supported").verdict == REFUSED
    assert PartResult(problems=["x"], cut=True).verdict == INTERRUPTED
    assert str(missed) == "a == 0 (is 1)"


def test_result_files_are_merged_into_one_table(tmp_path: Path) -> None:
    result = PartResult(trials=[{"x_s": 0.5}], bars=[Threshold("lost", "==", 0, 0)])
    result.summarize_timing("x")
    write_result(tmp_path, "hang", "v2", {**result.to_json(), "trial": True, "versions": {"vllm": "0.32.0"}})
    write_result(tmp_path, "kill", "v2", {**PartResult(cut=True).to_json(), "gpu": "1 x H100"})
    assert not result_path(tmp_path, "kill", "v2").exists()  # so that it runs again
    (tmp_path / "notes.json").write_text("[]")
    text = format_results_table(read_results(tmp_path), tuple(PARTS))
    kill, hang = text.splitlines()[2:]
    assert "| kill | v2 |" in kill and INTERRUPTED in kill and "H100" in kill
    assert "CPU" in hang and "x ms 500 (max 500)" in hang and "lost == 0" in hang and PASSED in hang
    write_result(tmp_path, "kill", "v2", result.to_json())
    assert [saved["verdict"] for saved in read_results(tmp_path)] == [PASSED, PASSED]


async def test_parts_are_skipped_for_a_result_a_missing_model_or_the_budget(tmp_path: Path) -> None:
    write_result(tmp_path, "kill", None, PartResult().to_json())
    runner = DrillRunner(DrillConfig(), tmp_path, budget_s=30.0)
    await runner.run(["kill", "fp8", "hang"])
    assert "result" in runner.skipped["kill"] and "--model" in runner.skipped["fp8"]
    assert f"{PARTS['hang'].estimate_s(DrillConfig()) + STARTUP_ESTIMATE_S['cuda']:.0f} s" in runner.skipped["hang"]
    assert not runner.verdicts and runner.succeeded


class FakeSessions:
    """Replaces daemons and parts.

    Successive sessions raise `start_errors` at startup. `behaviors` gives a part an exception to raise or a coroutine
    function to run. `parts_run` lists the parts of each session.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *start_errors: Exception | None, **behaviors: Any) -> None:
        self.parts_run: list[list[str]] = []
        self._start_errors = list(start_errors)
        monkeypatch.setattr(runner_module, "start_session", self.start_session)
        for name in ("kill", "hang", "rejoin", "graphs"):
            part = replace(PARTS[name], run=self.fake_part(name, behaviors.get(name)))
            monkeypatch.setattr(runner_module, "PARTS", {**runner_module.PARTS, name: part})

    @contextlib.asynccontextmanager
    async def start_session(self, config: DrillConfig, flags: Any, log: Path, *_: Any) -> AsyncIterator[Any]:
        self.parts_run.append([])
        if self._start_errors and (error := self._start_errors.pop(0)) is not None:
            raise error
        log.write_text("the log\n")
        yield SimpleNamespace(start_s=1.0, model="m", baseline={"tokens_per_s": 100.0}, config=config, log=log)

    def fake_part(self, name: str, behavior: Any) -> Any:
        async def run(_: Any, result: PartResult, __: int) -> None:
            self.parts_run[-1].append(name)
            result.trials.append({"x_s": 0.1})
            if isinstance(behavior, Exception):
                raise behavior
            if behavior is not None:
                await behavior()

        return run

    async def run(self, out: Path, *names: str, budget_s: float = math.inf) -> DrillRunner:
        runner = DrillRunner(DrillConfig(device="cpu"), out, budget_s=budget_s)
        await runner.run(list(names))
        return runner


async def test_parts_share_a_daemon_until_one_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake = FakeSessions(monkeypatch, hang=ElasticError("no rejoin"))
    runner = await fake.run(tmp_path, "kill", "graphs", "hang", "rejoin")
    assert fake.parts_run == [["kill", "hang"], ["rejoin"], ["graphs"]]
    assert runner.verdicts == {"kill": PASSED, "hang": FAILED, "rejoin": PASSED, "graphs": PASSED}
    assert not runner.succeeded
    results = {result["part"]: result for result in read_results(tmp_path)}
    assert results["hang"]["problems"] == ["ElasticError: no rejoin"] and len(results["hang"]["trials"]) == 1
    assert results["kill"]["trial"] and results["kill"]["life"]["start_s"] == 1.0


async def test_rejected_flags_refuse_all_their_parts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake = FakeSessions(monkeypatch, ConfigRejectedError("--x is not supported"))
    runner = await fake.run(tmp_path, "kill", "hang")
    assert runner.verdicts == {"kill": REFUSED, "hang": REFUSED} and runner.succeeded
    assert {result["refused"] for result in read_results(tmp_path)} == {"--x is not supported"}


async def test_failed_startup_fails_all_its_parts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake = FakeSessions(monkeypatch, StartError("not ready"))
    runner = await fake.run(tmp_path, "kill", "hang")
    assert runner.verdicts == {"kill": FAILED, "hang": FAILED} and len(fake.parts_run) == 1


async def test_part_that_exceeds_the_budget_is_interrupted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner_module, "STARTUP_ESTIMATE_S", {"cpu": 0.0})
    monkeypatch.setattr(runner_module, "SHUTDOWN_RESERVE_S", 0.0)
    fake = FakeSessions(monkeypatch, kill=lambda: asyncio.sleep(60))
    short = replace(runner_module.PARTS["kill"], trial_s=(0.0, 0.0), overhead_s=0.1)
    monkeypatch.setattr(runner_module, "PARTS", {**runner_module.PARTS, "kill": short})
    runner = await fake.run(tmp_path, "kill", "hang", budget_s=1.0)
    assert runner.verdicts == {"kill": INTERRUPTED} and "hang" in runner.skipped
    assert [path.name for path in tmp_path.glob("*.json")] == ["kill.cut.json"]
