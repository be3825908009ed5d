"""What clients see when the supervisor dies, again and again, and another one takes over its ranks.

A daemon with four CPU ranks serves streams all the while. Its supervisor gets SIGKILL; when the next one has taken
over, it is killed too. Each stream is compared token for token with an undisturbed one, and the processes of the ranks
must be those of before.
"""

from __future__ import annotations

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

from bench.lib.cli import make_base_parser, positive_int
from bench.lib.deployment import (
    DaemonUnderLoad,
    clock_offset_s,
    run_reference,
    run_with_daemon,
    under_load,
    wait_until_serving,
)
from bench.lib.group_changes import MARGIN_AFTER_S, Event
from bench.lib.load_generator import Window
from bench.lib.process_stats import descendants, filter_by_role
from bench.lib.report import Report, Threshold, percentile_table, ratio_to_baseline, run_benchmark
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.errors import ElasticError

RANKS, KILLS = 4, 20
STREAMS, TOKENS = 16, 120
KILL_INTERVAL_S = 4.0
"""Between a takeover and the next kill."""
MAX_FAILOVER_RATIO = 10.0


@dataclass
class FailoverReport(Report):
    """Seconds, one for each kill. `over`: until the group serves under the next supervisor; `waits`: the longest that a
    client waited for a token in that time; `calm`: the same before the kill, in as long a time."""

    over: list[float] = field(default_factory=list)
    waits: list[float] = field(default_factory=list)
    calm: list[float] = field(default_factory=list)

    def thresholds(self) -> list[Threshold]:
        worst = ratio_to_baseline(max(self.over, default=None), self.calm)
        return [
            Threshold("until the next one has taken over: worst / undisturbed wait", "<=", MAX_FAILOVER_RATIO, worst)
        ]

    def tables(self) -> list[Table | str]:
        rows = {
            "until the next one has taken over": self.over,
            "longest wait of a client for a token meanwhile": self.waits,
            "the same wait before the kill": self.calm,
        }
        return [percentile_table("from SIGKILL of the supervisor", rows)]


def find_supervisor_pid(daemon: DaemonHandle) -> int:
    """The process that supervises at present. Raises ElasticError when there is none."""
    assert daemon.process is not None
    for pid in filter_by_role("supervisor", descendants(daemon.process.pid)):
        return pid
    raise ElasticError("there is no supervisor")


def is_failover_complete(events: Sequence[Event]) -> bool:
    """Whether the group has served under another supervisor since."""
    names = [event["event"] for event in events]
    return "supervisor_replaced" in names and "recovery_done" in names[names.index("supervisor_replaced") :]


async def kill_supervisor(deployment: DaemonUnderLoad) -> Window:
    """Kill the supervisor, and wait until the group serves under the next one. Returns how long that took."""
    mark, clock_s = deployment.feed.mark(), clock_offset_s()
    at = time.monotonic()
    os.kill(find_supervisor_pid(deployment.daemon), signal.SIGKILL)
    await deployment.feed.wait_for("a takeover", mark, is_failover_complete)
    done = [event["time"] for event in deployment.feed.since(mark) if event["event"] == "recovery_done"]
    return Window(at, done[-1] + clock_s)


async def run_kills(report: FailoverReport, kills: int, daemon: DaemonHandle) -> None:
    reference = await run_reference(daemon, STREAMS, TOKENS)
    ranks = await _rank_pids(daemon)
    windows = []
    async with under_load(daemon, reference, RANKS, report.outcome) as deployment:
        for _ in range(kills):
            await asyncio.sleep(KILL_INTERVAL_S)
            windows.append(await kill_supervisor(deployment))
        await wait_until_serving(daemon, RANKS)
    longest_wait = deployment.load.timeline.max_gap
    for window in windows:
        report.over.append(window.seconds)
        report.waits.append(longest_wait(Window(window.since, window.until + MARGIN_AFTER_S)))
        report.calm.append(longest_wait(Window(window.since - window.seconds - MARGIN_AFTER_S, window.since)))
    if (now := await _rank_pids(daemon)) != ranks:
        raise ElasticError(f"the ranks were {ranks} and are {now}")


async def _rank_pids(daemon: DaemonHandle) -> dict[int, list[int]]:
    return {row["rank"]: row["pids"] for row in (await daemon.health())["ranks"]}


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("supervisor_restart", __doc__)
    parser.add_argument("--kills", type=positive_int, default=KILLS, metavar="N", help=f"({KILLS})")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(arguments)
    report = FailoverReport()
    name = f"{options.kills} kills of the supervisor"
    return run_benchmark(
        report, run_with_daemon(report, name, RANKS, partial(run_kills, report, options.kills)), options.json
    )


if __name__ == "__main__":
    sys.exit(main())
