"""Measure the client impact of repeated supervisor failovers.

A daemon with four CPU ranks serves streams while its supervisor gets SIGKILL again and again. Every stream is compared
token for token with a run without faults, and the ranks must keep their processes.
"""

import argparse
import asyncio
import os
import signal
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

from rich.table import Table

from bench.lib.cli import add_count, make_base_parser
from bench.lib.deployment import (
    DaemonUnderLoad,
    clock_offset_s,
    find_process,
    get_rank_pids,
    run_reference,
    run_with_daemon,
    under_load,
    wait_until_serving,
)
from bench.lib.group_changes import MARGIN_AFTER_S, Event
from bench.lib.load_generator import Window
from bench.lib.report import Report, Threshold, at_most, percentile_table, ratio_to_baseline, run_benchmark
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.errors import ElasticError

RANKS, KILLS = 4, 20
STREAMS, TOKENS = 16, 120
KILL_INTERVAL_S = 4.0
MAX_FAILOVER_RATIO = 10.0


@dataclass
class FailoverReport(Report):
    """Times in seconds, one per kill."""

    over: list[float] = field(default_factory=list)  # until the group serves under the new supervisor
    waits: list[float] = field(default_factory=list)  # the longest token gap during the failover
    calm: list[float] = field(default_factory=list)  # the same in an equally long window before the kill

    def thresholds(self) -> list[Threshold]:
        ratio = ratio_to_baseline(max(self.over, default=None), self.calm)
        return [at_most("max failover time / baseline token gap", MAX_FAILOVER_RATIO, ratio)]

    def tables(self) -> list[Table | str]:
        rows = {"failover time": self.over, "longest token gap during it": self.waits, "the same before it": self.calm}
        return [percentile_table("from SIGKILL of the supervisor", rows)]


def is_failover_complete(events: Sequence[Event]) -> bool:
    names = [event["event"] for event in events]
    return "supervisor_replaced" in names and "recovery_done" in names[names.index("supervisor_replaced") :]


async def kill_supervisor(deployment: DaemonUnderLoad) -> Window:
    """Kill the supervisor and return the window until the group serves under its successor."""
    mark, offset_s, killed_at = deployment.feed.mark(), clock_offset_s(), time.monotonic()
    os.kill(find_process(deployment.daemon, "supervisor"), signal.SIGKILL)
    await deployment.feed.wait_for("supervisor failover", mark, is_failover_complete)
    done = [event["time"] for event in deployment.feed.since(mark) if event["event"] == "recovery_done"]
    return Window(killed_at, done[-1] + offset_s)


async def run_kills(report: FailoverReport, kills: int, daemon: DaemonHandle) -> None:
    reference = await run_reference(daemon, STREAMS, TOKENS)
    pids = await get_rank_pids(daemon)
    windows = []
    async with under_load(daemon, reference, RANKS, report.outcome) as deployment:
        for _ in range(kills):
            await asyncio.sleep(KILL_INTERVAL_S)
            windows.append(await kill_supervisor(deployment))
        await wait_until_serving(daemon, RANKS)
    max_gap = deployment.load.timeline.max_gap
    for window in windows:
        report.over.append(window.seconds)
        report.waits.append(max_gap(Window(window.since, window.until + MARGIN_AFTER_S)))
        report.calm.append(max_gap(Window(window.since - window.seconds - MARGIN_AFTER_S, window.since)))
    if (new_pids := await get_rank_pids(daemon)) != pids:
        raise ElasticError(f"the rank pids changed from {pids} to {new_pids}")


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("supervisor_restart", __doc__)
    add_count(parser, "--kills", KILLS, "number of kills")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args, report = make_parser().parse_args(argv), FailoverReport()
    work = run_with_daemon(report, f"{args.kills} supervisor kills", RANKS, partial(run_kills, report, args.kills))
    return run_benchmark(report, work, args.json)


if __name__ == "__main__":
    sys.exit(main())
