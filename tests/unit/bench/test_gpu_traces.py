"""What is said of a trace of a GPU, and how a process comes to write one."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from bench.steady import gpu_trace
from elastic_daemon.errors import ElasticError


def kernel(start: float, took: float, name: str, kind: str = "kernel") -> dict[str, object]:
    return {"cat": kind, "ts": start, "dur": took, "name": name}


def test_kernels_and_gaps() -> None:
    events = [
        kernel(100, 50, "experts"),
        kernel(150, 10, "sum"),
        kernel(155, 10, "copy", "gpu_memcpy"),  # beside the one before
        kernel(265, 35, "experts"),
        {"cat": "cuda_runtime", "ts": 0, "dur": 900, "name": "cudaGraphLaunch"},
        {"name": "process_name"},
    ]
    found = gpu_trace.TraceSummary.from_events(events)
    assert (found.span_ms, found.busy_ms, found.gaps, found.idle_ms) == (0.2, pytest.approx(0.1), 1, pytest.approx(0.1))
    assert found.kernels["experts"] == (2, pytest.approx(0.085))
    assert ["experts" in line for line in found.format_lines(max_kernels=2)] == [False, True, False]


def test_without_kernels_it_says_so() -> None:
    with pytest.raises(ElasticError, match="no kernels"):
        gpu_trace.TraceSummary.from_events([{"cat": "cpu_op", "ts": 1, "dur": 2, "name": "add"}])


@pytest.mark.long
def test_a_process_writes_one_when_it_is_asked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", os.environ.get("PYTHONPATH", ""))
    monkeypatch.delenv(gpu_trace.TRACES_ENV, raising=False)
    gpu_trace.enable_tracing(tmp_path / "traces")
    body = "import sys; print('ready', flush=True); sys.stdin.read()"
    with subprocess.Popen(
        [sys.executable, "-c", body], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        process.send_signal(signal.SIGUSR2)
        written = tmp_path / "traces" / f"{process.pid}.json"
        while not written.exists():
            assert process.poll() is None
        process.communicate()
    assert json.loads(written.read_text())["traceEvents"]
