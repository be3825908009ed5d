"""Whether the daemon can be asked while it has its hands full.

A daemon with four CPU ranks serves streams. A process of its own asks for `/health` and `/metrics` many times a second,
on the public port (through the front end) and on the supervisor's own socket, while nothing happens and while two ranks
are killed one after the other. Then 64 streams run, and the daemon's own measure of its control loop is read.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from rich.table import Table

from bench.asker import ROUTES, Answer, asking
from bench.command import make_parser, positive
from bench.deployment import live, under_load, undisturbed
from bench.exposition import samples_of
from bench.load import Window
from bench.report import Bar, Report, conduct, ratio, spreads
from elastic_daemon.cli.drill.daemon import Daemon
from elastic_daemon.cli.drill.report import percentile

RANKS, LIVES = 4, 3
STREAMS, TOKENS = 16, 150
MANY_STREAMS, MANY_TOKENS = 64, 100
CALM_S = 5.0
AFTERMATH_S = 0.3
"""What counts as during a recovery: from the kill to so long after the daemon says that it is done."""
ANSWER_BAR, LAG_BAR = 3.0, 0.5
LAG = "elastic_control_loop_lag_seconds_bucket"
OPTIONS = ("--restore", "off")


@dataclass
class Asked(Report):
    """`lag_s`: an upper bound of how late the control loop was under many streams, at the 99th percentile. `wait_s`:
    the longest that one of these waited for a token."""

    answers: list[Answer] = field(default_factory=list)
    recoveries: list[Window] = field(default_factory=list)
    lag_s: float | None = None
    wait_s: float = 0.0

    def seconds_of(self, where: str, route: str, in_recovery: bool) -> list[float]:
        def falls_in(answer: Answer) -> bool:
            end = answer.asked + answer.seconds
            return any(answer.asked < one.until and end > one.since for one in self.recoveries)

        mine = (one for one in self.answers if (one.where, one.route) == (where, route))
        return [one.seconds for one in mine if falls_in(one) == in_recovery]

    def _rows(self, in_recovery: bool) -> dict[str, list[float]]:
        ways = itertools.product(ROUTES, ("port", "socket"))
        return {f"{route} ({where})": self.seconds_of(where, route, in_recovery) for route, where in ways}

    def wrong(self) -> list[str]:
        refused = [one for one in self.answers if one.status != 200]
        found = [f"{len(refused)} answers were not 200, such as {refused[0]}"] if refused else []
        return [*super().wrong(), *found]

    def bars(self) -> list[Bar]:
        found, calm = [], self._rows(False)
        for way, seconds in self._rows(True).items():
            times = percentile(seconds, 0.99) / percentile(calm[way], 0.99) if seconds and calm[way] else None
            found.append(Bar(f"{way}: p99 in recoveries / under load", "<=", ANSWER_BAR, times))
        late = f"control loop late under {MANY_STREAMS} streams: p99 / their longest wait"
        return [*found, Bar(late, "<=", LAG_BAR, ratio(self.lag_s, [self.wait_s]))]

    def tables(self) -> list[Table | str]:
        tables = [spreads(f"in {len(self.recoveries)} recoveries", self._rows(True))]
        return [*tables, spreads("under load", self._rows(False)), f"control loop late: {self.lag_s} s"]


def bucket_quantile(buckets: Mapping[float, float], share: float) -> float | None:
    """An upper bound of it, from cumulative counts by upper bound."""
    total = max(buckets.values(), default=0.0)
    return min((bound for bound, count in buckets.items() if total and count >= share * total), default=None)


async def ask_all(report: Asked, daemon: Daemon) -> None:
    reference = await undisturbed(daemon, STREAMS, TOKENS)
    if report.lag_s is None:
        before = await _lag(daemon)
        report.wait_s = max(stream.longest_gap() for stream in await undisturbed(daemon, MANY_STREAMS, MANY_TOKENS))
        after = await _lag(daemon)
        report.lag_s = bucket_quantile({bound: count - before[bound] for bound, count in after.items()}, 0.99)
    async with under_load(daemon, reference, RANKS, report.outcome) as deployment, asking(daemon) as answers:
        await asyncio.sleep(CALM_S)
        for rank in (1, 3):
            change = await deployment.signal(rank, for_good=True)
            report.recoveries.append(Window(change.at, change.full_at + AFTERMATH_S))
    report.answers += answers


async def _lag(daemon: Daemon) -> dict[float, float]:
    async with daemon.control.async_client() as client:
        text = (await client.get(f"{daemon.control.base_url}/metrics")).text
    return {float(sample.labels["le"]): sample.value for sample in samples_of(text, LAG)}


async def measure(report: Asked, lives: int) -> None:
    for number in range(lives):
        await live(report, f"life {number + 1} of {lives}", RANKS, partial(ask_all, report), OPTIONS)


def parser() -> argparse.ArgumentParser:
    parser = make_parser("control_plane", __doc__)
    parser.add_argument("--lives", type=positive, default=LIVES, metavar="N", help=f"({LIVES})")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    options = parser().parse_args(arguments)
    report = Asked()
    return conduct(report, measure(report, options.lives), options.json)


if __name__ == "__main__":
    sys.exit(main())
