"""How long a rank that is three times as slow as its peers stays unnamed, and that it is named only.

One daemon with CPU ranks under a load of streams: four, or as many as there are processors, since ranks that share them
and wait give theirs to the slow one, which hides it. A thread stops and continues one rank a hundred times a second,
so that it runs for a third of the time; one rank after the other, and none for a while in between.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from rich.table import Table

from bench.lib.cli import log_progress, make_base_parser, positive_int
from bench.lib.deployment import POLL_INTERVAL_S, run_reference, run_with_daemon, under_load
from bench.lib.report import Report, percentile_table, run_benchmark
from elastic_daemon.cli.drill.daemon import DaemonHandle
from watchdog.errors import NotRunning
from watchdog.status import read_status

RANKS = max(2, min(4, os.cpu_count() or 2))
STREAMS, TOKENS = 8, 120
SLOWDOWN = 3
PERIOD_S = 0.01
DETECTION_TIMEOUT_S = 40.0
"""How long it may take to name a rank, and to take that back."""


@dataclass(frozen=True)
class Trial:
    """`named`: all ranks that were called slow. `named_s`: until the right one was; `cleared_s`: from the end of it
    until none was any more; None if that did not come about. `slowdown`: relative to its peers, by the watchdog."""

    rank: int
    named: tuple[int, ...]
    named_s: float | None
    cleared_s: float | None
    slowdown: float | None


@dataclass
class StragglerReport(Report):
    trials: list[Trial] = field(default_factory=list)
    excluded: list[int] = field(default_factory=list)

    def failures(self) -> list[str]:
        found = [
            f"rank {one.rank} was slow, and {one.named} were named" for one in self.trials if one.named != (one.rank,)
        ]
        return [*super().failures(), *found, *(f"rank {rank} was excluded" for rank in self.excluded)]

    def tables(self) -> list[Table | str]:
        times = [one.named_s for one in self.trials if one.named_s is not None]
        said = f"{len(times)} of {len(self.trials)} slow ranks named, {len(self.excluded)} excluded"
        return [percentile_table(f"{RANKS} ranks, one slower by {SLOWDOWN}", {"until it is named": times}, "s"), said]


@contextlib.asynccontextmanager
async def throttle_process(pid: int) -> AsyncIterator[None]:
    """Meanwhile the process runs for one part of SLOWDOWN of the time."""
    over = threading.Event()

    def keep_stopping() -> None:
        with contextlib.suppress(ProcessLookupError):
            while not over.is_set():
                os.kill(pid, signal.SIGSTOP)
                over.wait(PERIOD_S * (SLOWDOWN - 1) / SLOWDOWN)
                os.kill(pid, signal.SIGCONT)
                over.wait(PERIOD_S / SLOWDOWN)

    thread = threading.Thread(target=keep_stopping)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


async def run_straggler_trial(
    runtime_dir: Path, rank: int, slowdown: AbstractAsyncContextManager[object], timeout_s: float = DETECTION_TIMEOUT_S
) -> Trial:
    """`slow`: makes the rank slow as long as it is entered, or until `timeout_s` is over."""
    named: dict[int, float | None] = {}
    async with slowdown:
        named_s = await _wait_for_stragglers(runtime_dir, timeout_s, named, lambda now: rank in now)
    cleared_s = await _wait_for_stragglers(runtime_dir, timeout_s, named, lambda now: not now)
    return Trial(rank, tuple(sorted(named)), named_s, cleared_s, named.get(rank))


async def _wait_for_stragglers(
    runtime_dir: Path, timeout_s: float, named: dict[int, float | None], predicate: Callable[[Collection[int]], bool]
) -> float | None:
    """Time until `true` of the ranks that are called slow; None: not in time. All go to `named`."""
    started = time.monotonic()
    while (spent := time.monotonic() - started) < timeout_s:
        slow = read_stragglers(runtime_dir)
        named.update(slow)
        if predicate(slow):
            return spent
        await asyncio.sleep(POLL_INTERVAL_S)
    return None


def read_stragglers(runtime_dir: Path) -> dict[int, float | None]:
    """Ranks that the watchdog calls slow, with their slowdown."""
    found: dict[int, float | None] = {}
    with contextlib.suppress(NotRunning):
        for one in read_status(runtime_dir)["ranks"]:
            if one["finding"] == "straggler":
                details = [evidence["detail"] for evidence in one["evidence"] if evidence["signal"] == "straggler"]
                found[one["rank"]] = details[0].get("slowdown") if details else None
    return found


async def run_trials(report: StragglerReport, trials: int, daemon: DaemonHandle) -> None:
    reference = await run_reference(daemon, STREAMS, TOKENS)
    async with under_load(daemon, reference, RANKS, report.outcome) as deployment:
        for rank in (number % RANKS for number in range(trials)):
            rows = (await deployment.wait_for_watchdog(all_healthy=True))["ranks"]
            (pid,) = (row["pids"][0] for row in rows if row["rank"] == rank)
            report.trials.append(await run_straggler_trial(daemon.control.runtime_dir, rank, throttle_process(pid)))
            log_progress(f"  {report.trials[-1]}")
        report.excluded = [one["rank"] for one in deployment.feed.since(0) if one["event"] == "rank_excluded"]


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("straggler", __doc__)
    parser.add_argument("--trials", type=positive_int, default=20, metavar="N", help="slow ranks (default: 20)")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(arguments)
    report = StragglerReport()
    work = run_with_daemon(
        report, "one rank after the other is slow", RANKS, partial(run_trials, report, options.trials)
    )
    return run_benchmark(report, work, options.json)


if __name__ == "__main__":
    sys.exit(main())
