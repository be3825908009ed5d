"""Run the watchdog's heartbeat judge on the pages of a running daemon, ten times per second."""

from __future__ import annotations

import contextlib
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from types import TracebackType

from tests.e2e.cluster import Cluster
from tests.support.heartbeat_pages import PageDirectory
from watchdog.heartbeat.hang_detector import FailureDetector, Finding, FindingKind
from watchdog.heartbeat.layout import PageSnapshot, Phase, ProcessState

PERIOD_S = 0.1


@dataclass(frozen=True)
class Observation:
    """A confirmed finding. `pages_only` is true if it came from the judge that ignores process states."""

    at: float
    finding: Finding
    pages_only: bool


class HeartbeatObserver:
    """A context manager that watches all pages from a thread.

    Two judges see the same pages. One of them treats stopped processes as running, so it must find the stuck rank from
    the pages alone, as it would for a rank that spins or waits for a lock.
    """

    def __init__(self, runtime_dir: Path) -> None:
        self.confirmed: list[Observation] = []
        self.history: list[list[PageSnapshot]] = []
        self._pages = PageDirectory(runtime_dir)
        self._judges = {False: FailureDetector(), True: FailureDetector()}
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="heartbeat observer")

    def __enter__(self) -> HeartbeatObserver:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._ended.set()
        self._thread.join()
        self._pages.close()

    def _watch(self) -> None:
        while not self._ended.wait(PERIOD_S):
            snapshots, errors = self._pages.read()
            assert not errors
            self.history.append(snapshots)
            now = time.monotonic()
            for pages_only, judge in self._judges.items():
                pages = [_as_running(page) for page in snapshots] if pages_only else snapshots
                findings = judge.observe(now, pages)
                self.confirmed += [Observation(now, finding, pages_only) for finding in findings if finding.confirmed]

    def wait_for(self, condition: Callable[[], object], timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        while not condition():
            assert self._thread.is_alive(), "the observer thread crashed"
            assert time.monotonic() < deadline, f"timed out after {timeout_s} s; last pages: {self.history[-1]}"
            time.sleep(0.02)

    def phases(self) -> set[Phase]:
        """Return all phases observed so far."""
        return {page.phase for seen in self.history for page in seen}

    def findings(self) -> set[tuple[FindingKind, int | None]]:
        return {(seen.finding.kind, seen.finding.rank) for seen in self.confirmed}


def _as_running(page: PageSnapshot) -> PageSnapshot:
    return page if page.process is ProcessState.GONE else replace(page, process=ProcessState.RUNNING)


@contextlib.contextmanager
def stopped(pid: int) -> Iterator[float]:
    """Pause a process with SIGSTOP. Yield the time at which it was paused."""
    os.kill(pid, signal.SIGSTOP)
    try:
        yield time.monotonic()
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


@contextlib.contextmanager
def stopped_in_step(cluster: Cluster, rank: int, inside: bool, timeout_s: float = 10.0) -> Iterator[float]:
    """Pause a rank during a decode step: `inside` a collective, or between two."""
    pages = PageDirectory(cluster.runtime_dir)
    pid = cluster.pid(rank)
    deadline = time.monotonic() + timeout_s
    pause_s = 0.0
    try:
        while True:
            assert time.monotonic() < deadline, f"rank {rank} was never caught with in_collective={inside}"
            with stopped(pid) as at:
                [page] = [page for page in pages.read()[0] if page.pid == pid]
                if page.phase is Phase.DECODE and page.in_collective is inside and not page.torn:
                    yield at
                    return
            pause_s = (pause_s + 0.0037) % 0.05
            time.sleep(pause_s)
    finally:
        pages.close()
