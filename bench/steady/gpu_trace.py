"""What a GPU does for a server that is being measured: its kernels in a third of a second, from one of its ranks.

`listening/sitecustomize.py` is the part that lives in the server's processes.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.lib.process_stats import descendants, process_title
from elastic_daemon.errors import ElasticError

HOOK_DIR = Path(__file__).parent / "trace_hook"
TRACES_ENV = "BENCH_TRACES"
GPU_EVENT_CATEGORIES = frozenset({"kernel", "gpu_memcpy", "gpu_memset"})
ENGINE_TITLES = ("elastic-daemon: rank", "Worker", "EngineCore")
"""What titles of processes have in them that start kernels. Of stock vLLM's cores only those without workers do."""
WRITE_TIMEOUT_S = 30.0
MIN_GAP_US = 50.0
"""Between two kernels: more than one kernel takes to start."""


def enable_tracing(directory: Path) -> None:
    """Have servers that are started from now on take orders for traces into `directory`."""
    directory.mkdir(parents=True, exist_ok=True)
    os.environ[TRACES_ENV] = str(directory.resolve())
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (str(HOOK_DIR), os.environ.get("PYTHONPATH"))))


async def capture_trace(server_pid: int, name: str) -> Path:
    """A trace of one rank of the server with this pid, as a file `name`. Raises ElasticError."""
    directory = Path(os.environ[TRACES_ENV])
    titles = {pid: _title_or_empty(pid) for pid in sorted(descendants(server_pid))}
    engine = next((pid for word in ENGINE_TITLES for pid, name in titles.items() if word in name), None)
    if engine is None:
        raise ElasticError(f"process {server_pid} has no rank to trace")
    os.kill(engine, signal.SIGUSR2)
    written, deadline = directory / f"{engine}.json", time.monotonic() + WRITE_TIMEOUT_S
    while not written.exists():
        if time.monotonic() > deadline:
            raise ElasticError(f"process {engine} has not written a trace within {WRITE_TIMEOUT_S:g} s")
        await asyncio.sleep(0.05)
    return written.rename(directory / f"{name}.json")


def _title_or_empty(pid: int) -> str:
    with contextlib.suppress(OSError):
        return process_title(pid)
    return ""


@dataclass(frozen=True)
class TraceSummary:
    """`kernels`: how often each ran, and for how long in all. `idle_ms`: in `gaps` of more than 50 µs. Times of the one
    GPU that the process has."""

    span_ms: float
    busy_ms: float
    gaps: int
    idle_ms: float
    kernels: Mapping[str, tuple[int, float]]

    @classmethod
    def from_events(cls, events: Sequence[Mapping[str, Any]]) -> TraceSummary:
        """From a trace in Chrome's format. Raises ElasticError where a GPU has done nothing."""
        found = sorted(
            (event["ts"], event["dur"], event["name"])
            for event in events
            if event.get("cat") in GPU_EVENT_CATEGORIES and "dur" in event
        )
        if not found:
            raise ElasticError("the trace has no kernels of a GPU")
        kernels: dict[str, tuple[int, float]] = defaultdict(lambda: (0, 0.0))
        busy, end, gaps = 0.0, found[0][0], []
        for start, took, name in found:
            times, all_ = kernels[name]
            kernels[name] = times + 1, all_ + took / 1000
            gaps.append(max(0.0, start - end))
            busy += max(0.0, start + took - max(start, end))
            end = max(end, start + took)
        long = [gap for gap in gaps if gap > MIN_GAP_US]
        return cls((end - found[0][0]) / 1000, busy / 1000, len(long), sum(long) / 1000, dict(kernels))

    def format_lines(self, max_kernels: int = 20) -> list[str]:
        """Lines for people: the kernels that took longest."""
        longest = sorted(self.kernels.items(), key=lambda one: -one[1][1])[:max_kernels]
        head = (
            f"busy for {self.busy_ms:.0f} of {self.span_ms:.0f} ms, idle for {self.idle_ms:.0f} ms in {self.gaps} gaps"
        )
        lines = (
            f"{all_:8.2f} ms {times:6d} x {all_ / times * 1000:7.1f} us  {name[:90]}" for name, (times, all_) in longest
        )
        return [head, *lines]


def read_trace(path: Path) -> TraceSummary:
    """Raises ElasticError."""
    return TraceSummary.from_events(json.loads(path.read_text())["traceEvents"])
