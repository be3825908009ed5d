"""What the loss of a rank costs clients if it has two processes, beside ranks of one.

Two daemons with two CPU ranks each are asked in turn. In the middle of all streams one process gets a signal, each
time another one. Its rank comes back when the streams have ended, which are compared with undisturbed ones.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import signal
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field

from rich.table import Table

from bench.command import make_parser, positive, say
from bench.deployment import RUN_TIMEOUT_S, live, undisturbed, until_serving
from bench.load import Strike
from bench.report import Bar, Report, conduct, spreads
from elastic_daemon.cli.drill.daemon import Daemon, Victim
from elastic_daemon.cli.drill.load import run_streams
from elastic_daemon.cli.drill.report import StreamResult, percentile

RANKS, KILLS, STOPS = 2, 12, 4
"""With more stops a GPU would be taken out, as one whose ranks hang too often."""
STREAMS, TOKENS = 8, 60
BAR = 1.5


@dataclass(frozen=True)
class Trial:
    """The longest wait for a token after the signal: `outage_s` of any client, `half_s` of the luckier half."""

    shards: int
    signal: str
    outage_s: float
    half_s: float


@dataclass
class Losses(Report):
    trials: list[Trial] = field(default_factory=list)

    def of(self, shards: int, name: str) -> list[Trial]:
        return [one for one in self.trials if (one.shards, one.signal) == (shards, name)]

    @property
    def signals(self) -> list[str]:
        return sorted({one.signal for one in self.trials})

    def bars(self) -> list[Bar]:
        bars = []
        for name in self.signals:
            one, two = (percentile([trial.outage_s for trial in self.of(shards, name)], 0.5) for shards in (1, 2))
            bars.append(Bar(f"{name}: median outage, two processes to one", "<=", BAR, two / one if two else None))
        return bars

    def tables(self) -> list[Table | str]:
        rows = {f"{name}, {shards} a rank": self.of(shards, name) for name in self.signals for shards in (1, 2)}
        return [
            spreads("longest wait of any client", {name: [one.outage_s for one in row] for name, row in rows.items()}),
            spreads("of half of the clients", {name: [one.half_s for one in row] for name, row in rows.items()}),
        ]


async def suffer(
    report: Losses, daemon: Daemon, reference: Sequence[StreamResult], number: signal.Signals, turn: int
) -> None:
    row = (await daemon.health())["ranks"][turn % RANKS]
    rank, pids = row["rank"], row["pids"]
    shard = turn // RANKS % len(pids)
    with contextlib.closing(Victim(rank, [pids[shard]])) as victim:
        strike = Strike(lambda: victim.send(number), STREAMS * TOKENS / 2)
        async with asyncio.timeout(RUN_TIMEOUT_S):
            streams = await run_streams(daemon.url, [one.prompt for one in reference], TOKENS, strike.token)
    for expected, actual in zip(reference, streams, strict=True):
        report.outcome.count(expected, actual)
    waits = [stream.longest_gap(strike.at) for stream in streams]
    report.trials.append(Trial(len(pids), number.name, max(waits), percentile(waits, 0.5)))
    shrink = (await daemon.health())["last_shrink"]
    say(f"  {number.name}, process {shard + 1} of {len(pids)}: {max(waits):.3f} s; recovery {shrink['seconds']}")
    if shrink["ranks"] != [rank]:
        report.problems.append(f"rank {rank} got {number.name}, and {shrink['ranks']} were excluded")
    await daemon.post(f"/ranks/{rank}/release", {}, RUN_TIMEOUT_S)
    await until_serving(daemon, RANKS)
    await run_streams(daemon.url, [one.prompt for one in reference], TOKENS // 2)  # the new rank warms up


async def measure(report: Losses, signals: Sequence[signal.Signals], *started: Daemon) -> None:
    """Starts the daemons that are not `started` yet."""
    if (shards := len(started) + 1) <= 2:
        options = ("--restore", "off", "--tensor-parallel-size", str(shards))
        name = f"ranks of {shards}"
        return await live(report, name, RANKS, lambda daemon: measure(report, signals, *started, daemon), options)
    reference = await undisturbed(started[0], STREAMS, TOKENS)  # of one process, for both
    await undisturbed(started[1], STREAMS, TOKENS)
    for turn, number in enumerate(signals):
        for daemon in started:
            await suffer(report, daemon, reference, number, turn)


def parser() -> argparse.ArgumentParser:
    parser = make_parser("tensor_parallel", __doc__)
    parser.add_argument("--kills", type=positive, default=KILLS, metavar="N", help=f"SIGKILLs in each ({KILLS})")
    parser.add_argument(
        "--stops", type=int, choices=range(STOPS + 1), default=STOPS, metavar="N", help=f"SIGSTOPs in each ({STOPS})"
    )
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    options = parser().parse_args(arguments)
    report = Losses()
    signals = [signal.SIGKILL] * options.kills + [signal.SIGSTOP] * options.stops
    return conduct(report, measure(report, signals), options.json)


if __name__ == "__main__":
    sys.exit(main())
