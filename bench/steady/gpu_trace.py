"""Captures and summarizes a third of a second of GPU kernels from one rank of a running server.

`trace_hook/sitecustomize.py` is the part that runs inside the server's processes.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.lib.process_stats import descendants, process_titles
from elastic_daemon.errors import ElasticError

HOOK_DIR = Path(__file__).parent / "trace_hook"
TRACES_ENV = "BENCH_TRACES"
GPU_EVENT_CATEGORIES = frozenset({"kernel", "gpu_memcpy", "gpu_memset"})
ENGINE_TITLES = ("elastic-daemon: rank", "Worker", "EngineCore")
"""Titles of processes that launch kernels, by preference. Stock vLLM's engine core does so only without workers."""
WRITE_TIMEOUT_S = 30.0
MIN_GAP_US = 50.0
"""A gap between two kernels counts as idle time if it is longer than a kernel launch."""


def enable_tracing(directory: Path) -> None:
    """Make servers that start from now on write traces to `directory` on request."""
    directory.mkdir(parents=True, exist_ok=True)
    os.environ[TRACES_ENV] = str(directory.resolve())
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (str(HOOK_DIR), os.environ.get("PYTHONPATH"))))


async def capture_trace(server_pid: int, name: str) -> Path:
    """Trace one rank of a server and return the file, which is named after `name`. Raise ElasticError."""
    directory, titles = Path(os.environ[TRACES_ENV]), process_titles(sorted(descendants(server_pid)))
    engine = next((pid for word in ENGINE_TITLES for pid, title in titles.items() if word in title), None)
    if engine is None:
        raise ElasticError(f"process {server_pid} has no rank to trace")
    os.kill(engine, signal.SIGUSR2)
    path, deadline = directory / f"{engine}.json", time.monotonic() + WRITE_TIMEOUT_S
    while not path.exists():
        if time.monotonic() > deadline:
            raise ElasticError(f"process {engine} did not write a trace within {WRITE_TIMEOUT_S:g} s")
        await asyncio.sleep(0.05)
    return path.rename(directory / f"{name}.json")


@dataclass(frozen=True)
class TraceSummary:
    span_ms: float
    busy_ms: float
    gaps: int  # longer than MIN_GAP_US
    idle_ms: float  # in those gaps
    kernels: Mapping[str, tuple[int, float]]  # launches and total milliseconds, by name

    @classmethod
    def from_events(cls, events: Sequence[Mapping[str, Any]]) -> TraceSummary:
        """Summarize a Chrome trace. Raise ElasticError if it has no GPU activity."""
        gpu_events = (event for event in events if event.get("cat") in GPU_EVENT_CATEGORIES and "dur" in event)
        if not (spans := sorted((event["ts"], event["dur"], event["name"]) for event in gpu_events)):
            raise ElasticError("the trace has no GPU kernels")
        kernels: dict[str, tuple[int, float]] = defaultdict(lambda: (0, 0.0))
        busy, end, gaps = 0.0, spans[0][0], []
        for start, duration, name in spans:
            launches, total_ms = kernels[name]
            kernels[name] = launches + 1, total_ms + duration / 1000
            if start - end > MIN_GAP_US:
                gaps.append(start - end)
            busy += max(0.0, start + duration - max(start, end))
            end = max(end, start + duration)
        return cls((end - spans[0][0]) / 1000, busy / 1000, len(gaps), sum(gaps) / 1000, dict(kernels))

    def format_lines(self, max_kernels: int = 20) -> list[str]:
        """Return a summary line, and one line for each of the kernels with the highest total time."""
        lines = [
            f"busy for {self.busy_ms:.0f} of {self.span_ms:.0f} ms, idle for {self.idle_ms:.0f} ms in {self.gaps} gaps"
        ]
        for name, (launches, total_ms) in sorted(self.kernels.items(), key=lambda item: -item[1][1])[:max_kernels]:
            lines.append(f"{total_ms:8.2f} ms {launches:6d} x {total_ms / launches * 1000:7.1f} us  {name[:90]}")
        return lines


def read_trace(path: Path) -> TraceSummary:
    return TraceSummary.from_events(json.loads(path.read_text())["traceEvents"])
