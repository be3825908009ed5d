"""Check that harmless noise causes no exclusion in a healthy deployment.

A daemon with four CPU ranks, a real watchdog and simulated GPUs serves streams during throttling blips, corrected ECC
errors, application Xids, half-second rank stalls and CPU contention. The run fails on any exclusion or other watchdog
action, on any lost or changed stream, and on noise that the watchdog did not record.
"""

import argparse
import asyncio
import time
from dataclasses import dataclass, field
from functools import partial

from rich.table import Table

from bench.lib.deployment import cancel_tasks, run_reference, run_with_daemon, under_load
from bench.lib.group_changes import Event
from bench.lib.load_generator import Window
from bench.lib.noise import Noise, NoiseStats, inject_noise
from bench.lib.report import Report, Scenario, count_table
from elastic_daemon.cli.drill.daemon import DaemonHandle
from watchdog.status import read_status

RANKS, STREAMS, TOKENS = 4, 6, 60
POLL_INTERVAL_S = 0.5
MIN_FULL_RUN_MINUTES = 2.0
"""In a shorter run, some kinds of noise may not occur."""

DISRUPTION_EVENTS = (
    "rank_excluded",
    "rank_draining",
    "rank_left_out",
    "recovery_started",
    "watchdog_down",
    "regrouping",
)


@dataclass
class SoakReport(Report):
    minutes: float = 10.0
    made: NoiseStats = field(default_factory=NoiseStats)
    verdicts: dict[str, int] = field(default_factory=dict)  # counts, with keys such as "suspect xid:13"
    acted: list[str] = field(default_factory=list)  # DISRUPTION_EVENTS, and verdicts that call for an action
    signals: set[str] = field(default_factory=set)  # recorded by the watchdog
    longest_wait_s: float = 0.0

    def on_event(self, event: Event) -> None:
        if event["event"] in DISRUPTION_EVENTS:
            self.acted.append(str(event))
        elif event["event"] == "verdict":
            key = f"{event['verdict']} {event.get('signal') or '-'}"
            self.verdicts[key] = self.verdicts.get(key, 0) + 1
            self.signals |= {evidence["signal"] for evidence in event.get("evidence", ())}
            if event["verdict"] not in ("ok", "suspect"):
                self.acted.append(f"{key}: {event.get('reason', '')}{'' if event['act'] else ' (not acted on)'}")

    def failures(self) -> list[str]:
        failures = [*super().failures(), *(f"false alarm: {action}" for action in self.acted)]
        if not self.outcome.streams:
            failures.append("no stream was served")
        if missed := self.made.expected - self.signals:
            failures.append(f"the watchdog did not record: {', '.join(sorted(missed))}")
        absent = [kind for kind in Noise if not self.made.counts.get(kind)]
        if absent and self.minutes >= MIN_FULL_RUN_MINUTES:
            failures.append(f"never injected: {', '.join(absent)}")
        return failures

    def tables(self) -> list[Table | str]:
        return [
            count_table("noise", sorted(self.made.counts.items())),
            count_table("verdicts", sorted(self.verdicts.items())),
            f"max token gap {self.longest_wait_s * 1e3:.0f} ms; max stall {self.made.longest_stall_s * 1e3:.0f} ms",
        ]


async def run_soak(report: SoakReport, daemon: DaemonHandle) -> None:
    reference = await run_reference(daemon, STREAMS, TOKENS)
    async with under_load(daemon, reference, RANKS, report.outcome) as deployment:
        await deployment.wait_for_watchdog()
        started_at = time.monotonic()
        task = asyncio.create_task(inject_noise(daemon, report.made))
        try:
            while (now := time.monotonic()) < started_at + 60 * report.minutes and not task.done():
                status = read_status(daemon.control.runtime_dir)
                rows = (*status["gpus"], *status["ranks"])
                report.signals |= {evidence["signal"] for row in rows for evidence in row["evidence"]}
                await asyncio.sleep(POLL_INTERVAL_S)
            if task.done():
                await task
        finally:
            await cancel_tasks(task)
            await asyncio.sleep(2 * POLL_INTERVAL_S)  # for the events that the last noise causes
            for event in deployment.feed.since(0):
                report.on_event(event)
    report.longest_wait_s = deployment.load.timeline.max_gap(Window(started_at, now))


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--minutes", type=_parse_minutes, default=10.0, metavar="N", help="duration (default: 10)")


def _parse_minutes(text: str) -> float:
    if not 0 < (minutes := float(text)) < 24 * 60:
        raise argparse.ArgumentTypeError(f"expected more than 0 minutes and less than a day, got {text}")
    return minutes


def prepare(args: argparse.Namespace) -> Scenario:
    report, name = SoakReport(minutes=args.minutes), f"noise for {args.minutes:g} minutes"
    return report, run_with_daemon(report, name, RANKS, partial(run_soak, report))
