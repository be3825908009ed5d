"""The straggler benchmark and the straggler part of the GPU drill."""

import asyncio
import contextlib
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import psutil
import pytest

from bench.faults.straggler import RUNNING_S, SLOWDOWN, read_stragglers, run_straggler_trial
from bench.gpu_drill import scenarios
from bench.gpu_drill.gpu_faults import run_on_gpu
from bench.gpu_drill.results import REFUSED, PartResult
from bench.gpu_drill.session import DrillConfig
from bench.lib.noise import throttle_process
from elastic_daemon.errors import ElasticError
from watchdog.status import write_status

pytestmark = pytest.mark.long


def test_throttled_process_is_slowed_and_then_continues() -> None:
    child = subprocess.Popen([sys.executable, "-c", "while True: pass"])
    try:
        time.sleep(0.1)
        before, started = cpu_time_s(child.pid), time.monotonic()
        asyncio.run(throttle_for_a_second(child.pid))
        after = cpu_time_s(child.pid)
        assert (after - before) / (time.monotonic() - started) < 2 / SLOWDOWN
        deadline = time.monotonic() + 10
        while cpu_time_s(child.pid) == after:
            assert time.monotonic() < deadline, "the process is still stopped"
            time.sleep(0.01)
    finally:
        child.kill()
        child.wait()


async def throttle_for_a_second(pid: int) -> None:
    async with throttle_process(pid, (SLOWDOWN - 1) * RUNNING_S, RUNNING_S):
        await asyncio.sleep(1.0)


def cpu_time_s(pid: int) -> float:
    return sum(psutil.Process(pid).cpu_times()[:2])


class FakeSession:
    """A session whose ranks are on these GPUs."""

    def __init__(self, device: str, *gpus: str | None) -> None:
        self._gpus = gpus
        self.daemon = self
        self.config = DrillConfig(device)

    async def health(self) -> dict[str, Any]:
        return {"ranks": [{"rank": rank, "gpu": gpu} for rank, gpu in enumerate(self._gpus)]}


@pytest.mark.parametrize(
    "session",
    [
        FakeSession("cuda", None, None),
        FakeSession("cuda", "GPU-a", "GPU-b", "GPU-a"),
        FakeSession("cpu", "GPU-a", "GPU-b"),  # simulated GPUs
    ],
)
async def test_part_is_refused_without_a_gpu_per_rank(session: Any) -> None:
    result = PartResult()
    await scenarios.run_straggler(session, result, 1)
    assert result.verdict == REFUSED


async def test_part_is_refused_with_cuda_graphs():
    session, result = FakeSession("cuda", "GPU-a", "GPU-b"), PartResult()
    session.config = DrillConfig("cuda", serve_args=("--no-enforce-eager",))
    await scenarios.run_straggler(session, result, 1)
    assert "--no-enforce-eager" in result.refused


def write_burner(directory: Path, code: str) -> Path:
    """Write a script that records its GPU in a file named after its pid, and then runs `code`."""
    path = directory / "burner.py"
    path.write_text(
        "import os, pathlib, time\n"
        f"pathlib.Path({str(directory)!r}, str(os.getpid())).write_text(os.environ['CUDA_VISIBLE_DEVICES'])\n{code}\n"
    )
    return path


async def test_burners_run_on_the_given_gpu_and_are_killed(tmp_path: Path) -> None:
    script = write_burner(tmp_path, "print('burning', flush=True); time.sleep(60)")
    with pytest.raises(ZeroDivisionError):
        async with run_on_gpu("GPU-a", script, ready_line="burning", count=3):
            gpus = {int(path.name): path.read_text() for path in tmp_path.iterdir() if path.name.isdigit()}
            assert list(gpus.values()) == ["GPU-a"] * 3
            raise ZeroDivisionError
    for pid in gpus:
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)


async def test_burner_that_exits_early_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(ElasticError, match=r"GPU-a .*status 3"):
        async with run_on_gpu("GPU-a", write_burner(tmp_path, "raise SystemExit(3)"), ready_line="burning"):
            pass


async def test_trial_waits_until_the_straggler_is_reported_and_cleared(tmp_path: Path) -> None:
    evidence = [{"signal": "straggler", "detail": {"slowdown": 3.5}}]
    slow = {"rank": 1, "finding": "straggler", "evidence": evidence}
    assert read_stragglers(tmp_path) == {}  # there is no status yet

    @contextlib.asynccontextmanager
    async def slow_down_rank_1():
        write_status(tmp_path, {"ranks": [slow, {"rank": 0, "finding": "ok", "evidence": []}]})
        yield
        write_status(tmp_path, {"ranks": []})

    trial = await run_straggler_trial(tmp_path, 1, slow_down_rank_1(), 0.05)
    assert (trial.named, trial.slowdown) == ((1,), 3.5) and trial.named_s is not None and trial.cleared_s is not None
    other = await run_straggler_trial(tmp_path, 0, slow_down_rank_1(), 0.05)
    assert (other.named, other.named_s, other.slowdown) == ((1,), None, None)
