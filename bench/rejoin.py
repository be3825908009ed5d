"""Kill a rank of an idle daemon, and measure the time until the group has its full size and redundancy again.

Each rank is killed once, because a second loss within a minute is followed by a backoff.
"""

import argparse
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median

from rich.table import Table

from bench.lib.cli import add_count, add_serve_args, log_progress, make_base_parser
from bench.lib.deployment import Event, EventFeed, kill_rank, run_with_daemon
from bench.lib.report import Report, make_table, percentile_table, run_benchmark
from elastic_daemon.cli.drill.daemon import DaemonHandle


@dataclass
class RejoinReport(Report):
    seconds: dict[str, list[float]] = field(default_factory=dict)
    first_start_bytes: list[int] = field(default_factory=list)
    restart_bytes: list[int] = field(default_factory=list)

    def tables(self) -> list[Table | str]:
        reads = make_table("read from the checkpoint", "MB")
        for name, sizes in (("first start", self.first_start_bytes), ("restart", self.restart_bytes)):
            reads.add_row(name, f"{median(sizes or [0]) / 1e6:.1f}")
        return [percentile_table("rejoin", self.seconds, "s"), reads]


async def run_trial(report: RejoinReport, daemon: DaemonHandle, feed: EventFeed, rank: int) -> None:
    async def wait_for(*names: str) -> float:
        """Return the time from the kill until these events have occurred in this order."""

        def has_occurred(events: list[Event]) -> bool:
            remaining = (event["event"] for event in events)
            return all(name in remaining for name in names)

        await feed.wait_for(names[-1], mark, has_occurred)
        return time.monotonic() - killed_at

    mark, killed_at = feed.mark(), time.monotonic()
    await kill_rank(daemon, rank)
    seconds = {"kill to full size": await wait_for("rank_standby", "recovery_done")}
    standby = next(event for event in feed.since(mark) if event["event"] == "rank_standby")
    if standby["checkpoint_bytes"] < min(report.first_start_bytes):
        seconds["kill to full redundancy"] = await wait_for("rank_standby", "recovery_done", "experts_spread")
    seconds |= {f"start: {phase}": value for phase, value in standby["seconds"].items()}
    log_progress(f"  rank {rank}: {seconds}")
    report.restart_bytes.append(standby["checkpoint_bytes"])
    for name, value in seconds.items():
        report.seconds.setdefault(name, []).append(value)


async def measure(report: RejoinReport, args: argparse.Namespace) -> None:
    async def body(daemon: DaemonHandle) -> None:
        starts = (event for event in await daemon.events() if event["event"] == "rank_standby")
        report.first_start_bytes = [event["checkpoint_bytes"] for event in starts]
        feed = EventFeed(daemon)
        async with feed.subscribe():
            for rank in range(args.ranks):
                await run_trial(report, daemon, feed, rank)

    await run_with_daemon(report, f"{args.ranks} ranks", args.ranks, body, args.serve_args)


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("rejoin", __doc__)
    add_count(parser, "--ranks", 3, "ranks of the daemon")
    add_serve_args(parser, "the model and other arguments of `elastic-daemon serve`")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args, report = make_parser().parse_args(argv), RejoinReport()
    return run_benchmark(report, measure(report, args), args.json)


if __name__ == "__main__":
    sys.exit(main())
