"""What the benchmarks of stragglers, on CPU ranks and on GPUs, make of what the watchdog says."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from bench.gpu_drill import scenarios
from bench.gpu_drill.gpu_faults import run_on_gpu
from bench.gpu_drill.results import REFUSED, PartResult
from bench.gpu_drill.session import DrillConfig
from bench.lib.load_generator import StreamCounts
from bench.straggler import SLOWDOWN, StragglerReport, Trial, read_stragglers, run_straggler_trial, throttle_process
from elastic_daemon.errors import ElasticError
from watchdog.status import write_status

pytestmark = pytest.mark.long

GOOD = Trial(2, (2,), 6.5, 3.0, 3.1)


@pytest.mark.parametrize(
    ("run", "said"),
    [
        (StragglerReport(trials=[GOOD]), None),
        (StragglerReport(trials=[GOOD, Trial(1, (), None, None, None)]), "rank 1 was slow, and () were named"),
        (StragglerReport(trials=[Trial(1, (1, 3), 5.0, 1.0, 3.0)]), "rank 1 was slow, and (1, 3) were named"),
        (StragglerReport(trials=[GOOD], excluded=[2]), "rank 2 was excluded"),
        (StragglerReport(outcome=StreamCounts(5, changed=1), trials=[GOOD]), "1 changed"),
        (StragglerReport(["TimeoutError"], trials=[GOOD]), "TimeoutError"),
    ],
)
def test_what_is_wrong(run: StragglerReport, said: str | None) -> None:
    wrong = run.failures()
    assert (wrong == []) if said is None else (len(wrong) == 1 and said in wrong[0])


def test_a_slowed_process_gets_its_share_of_the_time_and_runs_on_afterwards() -> None:
    child = subprocess.Popen([sys.executable, "-c", "while True: pass"])
    try:
        time.sleep(0.1)
        before, started = used_s(child.pid), time.monotonic()
        asyncio.run(slow_for_a_second(child.pid))
        share = (used_s(child.pid) - before) / (time.monotonic() - started)
        assert share < 2 / SLOWDOWN
        again = used_s(child.pid)
        deadline = time.monotonic() + 10
        while used_s(child.pid) == again:
            assert time.monotonic() < deadline, "it stands still"
            time.sleep(0.01)
    finally:
        child.kill()
        child.wait()


async def slow_for_a_second(pid: int) -> None:
    async with throttle_process(pid):
        await asyncio.sleep(1.0)


def used_s(pid: int) -> float:
    with open(f"/proc/{pid}/stat", encoding="ascii") as stat:
        fields = stat.read().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / 100


class On:
    """A life whose ranks are on these GPUs."""

    def __init__(self, device: str, *gpus: str | None) -> None:
        self._gpus = gpus
        self.daemon = self
        self.config = DrillConfig(device)

    async def health(self) -> dict[str, Any]:
        return {"ranks": [{"rank": rank, "gpu": gpu} for rank, gpu in enumerate(self._gpus)]}


@pytest.mark.parametrize(
    "life",
    [
        On("cuda", None, None),
        On("cuda", "GPU-a", "GPU-b", "GPU-a"),
        On("cpu", "GPU-a", "GPU-b"),  # simulated ones
    ],
)
async def test_it_is_refused_where_ranks_have_no_gpu_of_their_own(life: On) -> None:
    findings = PartResult()
    await scenarios.run_straggler(life, findings, 1)  # type: ignore[arg-type]
    assert findings.verdict == REFUSED


async def test_it_is_refused_with_cuda_graphs():
    life, findings = On("cuda", "GPU-a", "GPU-b"), PartResult()
    life.config = DrillConfig("cuda", serve_args=("--no-enforce-eager",))
    await scenarios.run_straggler(life, findings, 1)
    assert "CUDA graphs" in findings.refused


def burner(directory: Path, code: str) -> Path:
    """One that leaves its pid and its GPU behind."""
    path = directory / "burner.py"
    path.write_text(
        "import os, pathlib, time\n"
        f"pathlib.Path({str(directory)!r}, str(os.getpid())).write_text(os.environ['CUDA_VISIBLE_DEVICES'])\n{code}\n"
    )
    return path


async def test_burners_are_on_that_gpu_and_end(tmp_path: Path) -> None:
    script = burner(tmp_path, "print('burning', flush=True); time.sleep(60)")
    with pytest.raises(ZeroDivisionError):
        async with run_on_gpu("GPU-a", script, ready_line="burning", count=3):
            pids = {int(path.name): path.read_text() for path in tmp_path.iterdir() if path.name.isdigit()}
            assert list(pids.values()) == ["GPU-a"] * 3
            raise ZeroDivisionError
    for pid in pids:
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)


async def test_a_burner_that_does_not_burn_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(ElasticError, match="GPU-a ended with status 3"):
        async with run_on_gpu("GPU-a", burner(tmp_path, "raise SystemExit(3)"), ready_line="burning"):
            pass


async def test_a_trial_waits_for_a_name_and_for_its_end(tmp_path: Path) -> None:
    evidence = [{"signal": "straggler", "detail": {"slowdown": 3.5}}]
    slow = {"rank": 1, "finding": "straggler", "evidence": evidence}
    assert read_stragglers(tmp_path) == {}  # no status yet

    class Slowing:
        async def __aenter__(self) -> None:
            write_status(tmp_path, {"ranks": [slow, {"rank": 0, "finding": "ok", "evidence": []}]})

        async def __aexit__(self, *_: object) -> None:
            write_status(tmp_path, {"ranks": []})

    found = await run_straggler_trial(tmp_path, 1, Slowing(), 0.05)  # type: ignore[arg-type]
    assert (found.named, found.slowdown) == ((1,), 3.5) and found.named_s is not None and found.cleared_s is not None
    other = await run_straggler_trial(tmp_path, 0, Slowing(), 0.05)  # type: ignore[arg-type]
    assert (other.named, other.named_s, other.slowdown) == ((1,), None, None)
