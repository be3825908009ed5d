"""Measure how soon a rank at a third of its peers' speed is reported as a straggler, and check that it is not excluded.

One daemon serves streams with up to four CPU ranks. It has no more ranks than cores, but at least two, because waiting
ranks would yield their cores to the slow one and hide it. A thread slows down one rank at a time by stopping and
continuing it a hundred times a second.
"""

import argparse
import asyncio
import contextlib
import os
import time
from collections.abc import Callable, Collection
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from rich.table import Table

from bench.lib.cli import add_count, log_progress
from bench.lib.deployment import POLL_INTERVAL_S, run_reference, run_with_daemon, under_load
from bench.lib.noise import throttle_process
from bench.lib.report import Report, Scenario, percentile_table
from elastic_daemon.cli.drill.daemon import DaemonHandle
from watchdog.errors import NotRunning
from watchdog.status import read_status

RANKS = max(2, min(4, os.cpu_count() or 2))
STREAMS, TOKENS = 8, 120
SLOWDOWN = 3
RUNNING_S = 0.01 / SLOWDOWN
DETECTION_TIMEOUT_S = 40.0
"""The timeout for reporting a straggler, and for clearing it."""


@dataclass(frozen=True)
class Trial:
    """One slowed rank. A time is None if it timed out."""

    rank: int
    named: tuple[int, ...]  # all ranks that were reported as stragglers
    named_s: float | None  # until `rank` was reported
    cleared_s: float | None  # from the end of the slowdown until no rank was reported
    slowdown: float | None  # the watchdog's estimate


@dataclass
class StragglerReport(Report):
    trials: list[Trial] = field(default_factory=list)
    excluded: list[int] = field(default_factory=list)

    def failures(self) -> list[str]:
        wrong = [trial for trial in self.trials if trial.named != (trial.rank,)]
        failures = [f"rank {trial.rank} was slow, but the watchdog reported {trial.named}" for trial in wrong]
        return [*super().failures(), *failures, *(f"rank {rank} was excluded" for rank in self.excluded)]

    def tables(self) -> list[Table | str]:
        times = [trial.named_s for trial in self.trials if trial.named_s is not None]
        table = percentile_table(f"{RANKS} ranks, one {SLOWDOWN} times slower", {"until it is reported": times}, "s")
        return [table, f"{len(times)} of {len(self.trials)} slow ranks reported, {len(self.excluded)} excluded"]


async def run_straggler_trial(
    runtime_dir: Path, rank: int, slowdown: AbstractAsyncContextManager[object], timeout_s: float = DETECTION_TIMEOUT_S
) -> Trial:
    """Slow down `rank` with the context `slowdown` until it is reported, then wait until the report is cleared."""
    reported: dict[int, float | None] = {}

    async def wait_for(predicate: Callable[[Collection[int]], bool]) -> float | None:
        started_at = time.monotonic()
        while (elapsed_s := time.monotonic() - started_at) < timeout_s:
            reported.update(stragglers := read_stragglers(runtime_dir))
            if predicate(stragglers):
                return elapsed_s
            await asyncio.sleep(POLL_INTERVAL_S)
        return None

    async with slowdown:
        reported_s = await wait_for(lambda stragglers: rank in stragglers)
    cleared_s = await wait_for(lambda stragglers: not stragglers)
    return Trial(rank, tuple(sorted(reported)), reported_s, cleared_s, reported.get(rank))


def read_stragglers(runtime_dir: Path) -> dict[int, float | None]:
    """Return the slowdown of each rank that the watchdog reports as a straggler."""
    slowdowns: dict[int, float | None] = {}
    with contextlib.suppress(NotRunning):
        for row in read_status(runtime_dir)["ranks"]:
            if row["finding"] == "straggler":
                details = [evidence["detail"] for evidence in row["evidence"] if evidence["signal"] == "straggler"]
                slowdowns[row["rank"]] = details[0].get("slowdown") if details else None
    return slowdowns


async def run_trials(report: StragglerReport, trials: int, daemon: DaemonHandle) -> None:
    reference = await run_reference(daemon, STREAMS, TOKENS)
    async with under_load(daemon, reference, RANKS, report.outcome) as deployment:
        for rank in (trial % RANKS for trial in range(trials)):
            rows = (await deployment.wait_for_watchdog(all_healthy=True))["ranks"]
            (pid,) = (row["pids"][0] for row in rows if row["rank"] == rank)
            slowdown = throttle_process(pid, (SLOWDOWN - 1) * RUNNING_S, RUNNING_S)
            report.trials.append(await run_straggler_trial(daemon.control.runtime_dir, rank, slowdown))
            log_progress(f"  {report.trials[-1]}")
        report.excluded = [event["rank"] for event in deployment.feed.since(0) if event["event"] == "rank_excluded"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_count(parser, "--trials", 20, "number of slowdowns")


def prepare(args: argparse.Namespace) -> Scenario:
    report = StragglerReport()
    return report, run_with_daemon(
        report, "slowing down one rank at a time", RANKS, partial(run_trials, report, args.trials)
    )
