"""Capturing and summarizing GPU traces."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from bench.steady import gpu_trace
from elastic_daemon.errors import ElasticError


def kernel(start: float, duration: float, name: str, category: str = "kernel") -> dict[str, object]:
    return {"cat": category, "ts": start, "dur": duration, "name": name}


def test_kernels_and_gaps() -> None:
    events = [
        kernel(100, 50, "experts"),
        kernel(150, 10, "sum"),
        kernel(155, 10, "copy", "gpu_memcpy"),  # overlaps the previous kernel
        kernel(265, 35, "experts"),
        {"cat": "cuda_runtime", "ts": 0, "dur": 900, "name": "cudaGraphLaunch"},
        {"name": "process_name"},
    ]
    summary = gpu_trace.TraceSummary.from_events(events)
    assert (summary.span_ms, summary.gaps) == (0.2, 1)
    assert (summary.busy_ms, summary.idle_ms) == pytest.approx((0.1, 0.1))
    assert summary.kernels["experts"] == (2, pytest.approx(0.085))
    assert ["experts" in line for line in summary.format_lines(max_kernels=2)] == [False, True, False]


def test_trace_without_kernels_is_an_error() -> None:
    with pytest.raises(ElasticError):
        gpu_trace.TraceSummary.from_events([{"cat": "cpu_op", "ts": 1, "dur": 2, "name": "add"}])


@pytest.mark.long
@pytest.mark.slow
def test_process_writes_a_trace_on_sigusr2(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", os.environ.get("PYTHONPATH", ""))
    monkeypatch.delenv(gpu_trace.TRACES_ENV, raising=False)
    gpu_trace.enable_tracing(tmp_path / "traces")
    # It polls, because a signal just before a blocking read would be handled only after that read.
    body = "import select; print('ready', flush=True)\nwhile not select.select([0], [], [], 0.1)[0]: pass"
    with subprocess.Popen(
        [sys.executable, "-c", body], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        process.send_signal(signal.SIGUSR2)
        trace = tmp_path / "traces" / f"{process.pid}.json"
        while not trace.exists():
            assert process.poll() is None
        process.communicate()
    assert json.loads(trace.read_text())["traceEvents"]
