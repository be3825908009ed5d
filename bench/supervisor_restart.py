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

from bench.changes import AFTER_S, Event
from bench.command import make_parser, positive
from bench.deployment import Deployment, clock_offset_s, live, under_load, undisturbed, until_serving
from bench.footprint import descendants, in_role
from bench.load import Window
from bench.report import Bar, Report, conduct, ratio, spreads
from elastic_daemon.cli.drill.daemon import Daemon
from elastic_daemon.errors import ElasticError

RANKS, KILLS = 4, 20
STREAMS, TOKENS = 16, 120
QUIET_S = 4.0
"""Between a takeover and the next kill."""
BAR = 10.0


@dataclass
class Takeovers(Report):
    """Seconds, one for each kill. `over`: until the group serves under the next supervisor; `waits`: the longest that a
    client waited for a token in that time; `calm`: the same before the kill, in as long a time."""

    over: list[float] = field(default_factory=list)
    waits: list[float] = field(default_factory=list)
    calm: list[float] = field(default_factory=list)

    def bars(self) -> list[Bar]:
        worst = ratio(max(self.over, default=None), self.calm)
        return [Bar("until the next one has taken over: worst / undisturbed wait", "<=", BAR, worst)]

    def tables(self) -> list[Table | str]:
        rows = {
            "until the next one has taken over": self.over,
            "longest wait of a client for a token meanwhile": self.waits,
            "the same wait before the kill": self.calm,
        }
        return [spreads("from SIGKILL of the supervisor", rows)]


def supervisor_of(daemon: Daemon) -> int:
    """The process that supervises at present. Raises ElasticError when there is none."""
    assert daemon.process is not None
    for pid in in_role("supervisor", descendants(daemon.process.pid)):
        return pid
    raise ElasticError("there is no supervisor")


def taken_over(events: Sequence[Event]) -> bool:
    """Whether the group has served under another supervisor since."""
    names = [event["event"] for event in events]
    return "supervisor_replaced" in names and "recovery_done" in names[names.index("supervisor_replaced") :]


async def replace(deployment: Deployment) -> Window:
    """Kill the supervisor, and wait until the group serves under the next one. Returns how long that took."""
    mark, clock_s = deployment.feed.mark(), clock_offset_s()
    at = time.monotonic()
    os.kill(supervisor_of(deployment.daemon), signal.SIGKILL)
    await deployment.feed.until("a takeover", mark, taken_over)
    done = [event["time"] for event in deployment.feed.since(mark) if event["event"] == "recovery_done"]
    return Window(at, done[-1] + clock_s)


async def kill_again_and_again(report: Takeovers, kills: int, daemon: Daemon) -> None:
    reference = await undisturbed(daemon, STREAMS, TOKENS)
    ranks = await _pids(daemon)
    windows = []
    async with under_load(daemon, reference, RANKS, report.outcome) as deployment:
        for _ in range(kills):
            await asyncio.sleep(QUIET_S)
            windows.append(await replace(deployment))
        await until_serving(daemon, RANKS)
    longest_wait = deployment.load.traffic.longest_wait
    for window in windows:
        report.over.append(window.seconds)
        report.waits.append(longest_wait(Window(window.since, window.until + AFTER_S)))
        report.calm.append(longest_wait(Window(window.since - window.seconds - AFTER_S, window.since)))
    if (now := await _pids(daemon)) != ranks:
        raise ElasticError(f"the ranks were {ranks} and are {now}")


async def _pids(daemon: Daemon) -> dict[int, list[int]]:
    return {row["rank"]: row["pids"] for row in (await daemon.health())["ranks"]}


def parser() -> argparse.ArgumentParser:
    parser = make_parser("supervisor_restart", __doc__)
    parser.add_argument("--kills", type=positive, default=KILLS, metavar="N", help=f"({KILLS})")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    options = parser().parse_args(arguments)
    report = Takeovers()
    name = f"{options.kills} kills of the supervisor"
    return conduct(
        report, live(report, name, RANKS, partial(kill_again_and_again, report, options.kills)), options.json
    )


if __name__ == "__main__":
    sys.exit(main())
