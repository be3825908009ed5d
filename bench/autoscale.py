"""Measure the time from a load step until autoscaling has added capacity: the decision, the rank start and the join.

A daemon with two ranks of four batch slots idles, and then all clients start at once. After the group has grown to four
ranks, it is scaled back by hand for the next step. Every stream is compared with a reference.
"""

import argparse
import asyncio
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

from rich.table import Table

from bench.lib.cli import add_count, add_float, add_serve_args, log_progress, make_base_parser
from bench.lib.deployment import (
    CHANGE_TIMEOUT_S,
    EventFeed,
    request_scale,
    run_reference,
    run_with_daemon,
    wait_until_serving,
)
from bench.lib.group_changes import Event
from bench.lib.load_generator import LoadGenerator
from bench.lib.report import Report, percentile_table, run_benchmark
from elastic_daemon.cli.drill.daemon import DaemonHandle

MIN_RANKS, MAX_RANKS, BATCH_SLOTS, TOKENS = 2, 4, 4, 40
FLAGS = ("--autoscale", "on", "--max-ranks", str(MAX_RANKS), "--max-num-seqs", str(BATCH_SLOTS))


@dataclass(frozen=True)
class Growth:
    """The parts of the first growth after a load step, and the time until the group has its full size."""

    decision_s: float
    start_s: float
    join_s: float
    full_size_s: float


def parse_growth(events: Sequence[Event], step_at: float) -> Growth:
    """Split up the events that follow a load step at the wall-clock time `step_at`."""
    joins = [event["time"] for event in events if event["event"] == "recovery_done"]
    decided = min(event["time"] for event in events if event["event"] == "rank_starting")
    ready = max(event["time"] for event in events if event["event"] == "rank_standby" and event["time"] < joins[0])
    return Growth(decided - step_at, ready - decided, joins[0] - ready, joins[-1] - step_at)


@dataclass
class AutoscaleReport(Report):
    growths: list[Growth] = field(default_factory=list)

    def tables(self) -> list[Table | str]:
        rows = {
            "decision": [growth.decision_s for growth in self.growths],
            "rank start": [growth.start_s for growth in self.growths],
            "join": [growth.join_s for growth in self.growths],
            "until the first added rank": [each.decision_s + each.start_s + each.join_s for each in self.growths],
            f"until {MAX_RANKS} ranks": [growth.full_size_s for growth in self.growths],
        }
        return [percentile_table("from a load step", rows, "s"), str(self.outcome)]


def _has_full_size(events: Sequence[Event]) -> bool:
    joined = sum(len(event["ranks"]) for event in events if event["event"] == "recovery_done")
    return MIN_RANKS + joined >= MAX_RANKS


async def measure(report: AutoscaleReport, args: argparse.Namespace, daemon: DaemonHandle) -> None:
    await daemon.post("/autoscale", {"enabled": False}, CHANGE_TIMEOUT_S)
    reference, feed = await run_reference(daemon, args.clients, TOKENS), EventFeed(daemon)
    async with feed.subscribe():
        for _ in range(args.steps):
            (await request_scale(daemon, MIN_RANKS, CHANGE_TIMEOUT_S)).raise_for_status()
            await wait_until_serving(daemon, MIN_RANKS)
            (await daemon.post("/autoscale", {"enabled": True}, CHANGE_TIMEOUT_S)).raise_for_status()
            await asyncio.sleep(args.idle)
            load = LoadGenerator(daemon.url, reference, report.outcome, stagger_s=0.0)
            mark, step_at = feed.mark(), time.time()
            async with load:
                await feed.wait_for(f"growth to {MAX_RANKS} ranks", mark, _has_full_size)
                report.growths.append(parse_growth(feed.since(mark), step_at))
            log_progress(f"  {MAX_RANKS} ranks after {report.growths[-1].full_size_s:.1f} s")


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("autoscale", __doc__)
    add_count(parser, "--steps", 5, "number of load steps")
    add_count(parser, "--clients", 16, "concurrent clients; fewer than 12 may not need four ranks")
    add_float(parser, "--idle", 21.0, "seconds without load before each step, for the autoscaler to settle")
    add_serve_args(parser)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args, report = make_parser().parse_args(argv), AutoscaleReport()
    body, flags = partial(measure, report, args), [*FLAGS, *args.serve_args]
    return run_benchmark(report, run_with_daemon(report, f"{args.steps} load steps", MIN_RANKS, body, flags), args.json)


if __name__ == "__main__":
    sys.exit(main())
