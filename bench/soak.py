"""Whether a healthy deployment is left alone: load and noise for ten minutes, and nothing may come of it.

Starts a real daemon with four CPU ranks, a real watchdog and simulated GPUs, keeps it under a load of streams, and
makes noise: clocks that are lowered for seconds, corrected memory errors, Xids of the kind that programs cause, ranks
that stand still for half a second, a process that competes for the processor. Every exclusion, every other act of the
watchdog, and every stream that is lost or changed is a failure; so is noise that the watchdog has not even seen.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

from rich.table import Table

from bench.lib.cli import make_base_parser
from bench.lib.deployment import run_reference, run_with_daemon, under_load
from bench.lib.group_changes import Event
from bench.lib.load_generator import Window
from bench.lib.noise import Noise, NoiseStats, inject_noise
from bench.lib.report import Report, make_table, run_benchmark
from elastic_daemon.cli.drill.daemon import DaemonHandle
from watchdog.status import read_status

RANKS, STREAMS, TOKENS = 4, 6, 60
POLL_INTERVAL_S = 0.5
MIN_FULL_RUN_MINUTES = 2.0
"""In less, some kinds of noise may not come up."""

DISRUPTION_EVENTS = (
    "rank_excluded",
    "rank_draining",
    "rank_left_out",
    "recovery_started",
    "watchdog_down",
    "regrouping",
)
"""Events of a daemon that serves, of which there must be none."""


@dataclass
class SoakReport(Report):
    """`verdicts`: 'suspect xid:13' -> how many. `acted`: those that lead to something, and events of DISTURBING.
    `signals`: what the watchdog has on record."""

    minutes: float = 10.0
    made: NoiseStats = field(default_factory=NoiseStats)
    verdicts: dict[str, int] = field(default_factory=dict)
    acted: list[str] = field(default_factory=list)
    signals: set[str] = field(default_factory=set)
    longest_wait_s: float = 0.0

    def on_event(self, event: Event) -> None:
        if event["event"] in DISRUPTION_EVENTS:
            self.acted.append(str(event))
        elif event["event"] == "verdict":
            what = f"{event['verdict']} {event.get('signal') or '-'}"
            self.verdicts[what] = self.verdicts.get(what, 0) + 1
            self.signals |= {one["signal"] for one in event.get("evidence", ())}
            if event["verdict"] not in ("ok", "suspect"):
                self.acted.append(f"{what}: {event.get('reason', '')}{'' if event['act'] else ' (held back)'}")

    def failures(self) -> list[str]:
        found = [*super().failures(), *(f"the daemon was not left alone: {one}" for one in self.acted)]
        if not self.outcome.streams:
            found.append("there was no load")
        if unseen := self.made.expected - self.signals:
            found.append(f"noise that the watchdog has not seen: {', '.join(sorted(unseen))}")
        missing = [kind for kind in Noise if not self.made.counts.get(kind)]
        if missing and self.minutes >= MIN_FULL_RUN_MINUTES:
            found.append(f"noise that was not made: {', '.join(missing)}")
        return found

    def tables(self) -> list[Table | str]:
        tables: list[Table | str] = []
        for title, counts in (("noise", self.made.counts), ("verdicts", self.verdicts)):
            tables.append(table := make_table(title, "times"))
            for name, count in sorted(counts.items()):
                table.add_row(name, str(count))
        stall, wait = self.made.longest_stall_s * 1000, self.longest_wait_s * 1000
        return [*tables, f"longest wait {wait:.0f} ms; longest stall made {stall:.0f} ms"]


async def run_soak(report: SoakReport, daemon: DaemonHandle) -> None:
    reference = await run_reference(daemon, STREAMS, TOKENS)
    async with under_load(daemon, reference, RANKS, report.outcome) as deployment:
        await deployment.wait_for_watchdog()
        began = time.monotonic()
        task = asyncio.create_task(inject_noise(daemon, report.made))
        try:
            while (now := time.monotonic()) < began + 60 * report.minutes and not task.done():
                status = read_status(daemon.control.runtime_dir)
                rows = (*status["gpus"], *status["ranks"])
                report.signals |= {one["signal"] for row in rows for one in row["evidence"]}
                await asyncio.sleep(POLL_INTERVAL_S)
            if task.done():
                await task
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            await asyncio.sleep(2 * POLL_INTERVAL_S)  # what came last is still to be seen
            for event in deployment.feed.since(0):
                report.on_event(event)
    report.longest_wait_s = deployment.load.timeline.max_gap(Window(began, now))


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("soak", __doc__)
    parser.add_argument("--minutes", type=_parse_minutes, default=10.0, metavar="N", help="of noise (default: 10)")
    return parser


def _parse_minutes(text: str) -> float:
    if not 0 < (number := float(text)) < 24 * 60:
        raise argparse.ArgumentTypeError(f"expected minutes above 0 and below a day, got {text}")
    return number


def main(arguments: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(arguments)
    soak = SoakReport(minutes=options.minutes)
    name = f"noise for {soak.minutes:g} minutes"
    return run_benchmark(soak, run_with_daemon(soak, name, RANKS, partial(run_soak, soak)), options.json)


if __name__ == "__main__":
    sys.exit(main())
