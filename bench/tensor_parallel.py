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

from bench.lib.cli import log_progress, make_base_parser, positive_int
from bench.lib.deployment import RUN_TIMEOUT_S, run_reference, run_with_daemon, wait_until_serving
from bench.lib.load_generator import FaultTrigger
from bench.lib.report import Report, Threshold, percentile_table, run_benchmark
from elastic_daemon.cli.drill.daemon import DaemonHandle, RankProcesses
from elastic_daemon.cli.drill.load import run_streams
from elastic_daemon.cli.drill.report import StreamResult, percentile

RANKS, KILLS, STOPS = 2, 12, 4
"""With more stops a GPU would be taken out, as one whose ranks hang too often."""
STREAMS, TOKENS = 8, 60
MAX_OUTAGE_RATIO = 1.5


@dataclass(frozen=True)
class Trial:
    """The longest wait for a token after the signal: `outage_s` of any client, `half_s` of the luckier half."""

    shards: int
    signal: str
    outage_s: float
    half_s: float


@dataclass
class TensorParallelReport(Report):
    trials: list[Trial] = field(default_factory=list)

    def select_trials(self, shards: int, signal_name: str) -> list[Trial]:
        return [one for one in self.trials if (one.shards, one.signal) == (shards, signal_name)]

    @property
    def signals(self) -> list[str]:
        return sorted({one.signal for one in self.trials})

    def thresholds(self) -> list[Threshold]:
        bars = []
        for name in self.signals:
            one, two = (
                percentile([trial.outage_s for trial in self.select_trials(shards, name)], 0.5) for shards in (1, 2)
            )
            bars.append(
                Threshold(
                    f"{name}: median outage, two processes to one", "<=", MAX_OUTAGE_RATIO, two / one if two else None
                )
            )
        return bars

    def tables(self) -> list[Table | str]:
        rows = {
            f"{name}, {shards} a rank": self.select_trials(shards, name) for name in self.signals for shards in (1, 2)
        }
        return [
            percentile_table(
                "longest wait of any client", {name: [one.outage_s for one in row] for name, row in rows.items()}
            ),
            percentile_table(
                "of half of the clients", {name: [one.half_s for one in row] for name, row in rows.items()}
            ),
        ]


async def run_trial(
    report: TensorParallelReport,
    daemon: DaemonHandle,
    reference: Sequence[StreamResult],
    signum: signal.Signals,
    trial_index: int,
) -> None:
    row = (await daemon.health())["ranks"][trial_index % RANKS]
    rank, pids = row["rank"], row["pids"]
    shard = trial_index // RANKS % len(pids)
    with contextlib.closing(RankProcesses(rank, [pids[shard]])) as victim:
        strike = FaultTrigger(lambda: victim.send_signal(signum), STREAMS * TOKENS / 2)
        async with asyncio.timeout(RUN_TIMEOUT_S):
            streams = await run_streams(daemon.url, [one.prompt for one in reference], TOKENS, strike.on_tokens)
    for expected, actual in zip(reference, streams, strict=True):
        report.outcome.record(expected, actual)
    waits = [stream.longest_gap(strike.fired_at) for stream in streams]
    report.trials.append(Trial(len(pids), signum.name, max(waits), percentile(waits, 0.5)))
    shrink = (await daemon.health())["last_shrink"]
    log_progress(
        f"  {signum.name}, process {shard + 1} of {len(pids)}: {max(waits):.3f} s; recovery {shrink['seconds']}"
    )
    if shrink["ranks"] != [rank]:
        report.problems.append(f"rank {rank} got {signum.name}, and {shrink['ranks']} were excluded")
    await daemon.post(f"/ranks/{rank}/release", {}, RUN_TIMEOUT_S)
    await wait_until_serving(daemon, RANKS)
    await run_streams(daemon.url, [one.prompt for one in reference], TOKENS // 2)  # the new rank warms up


async def measure(report: TensorParallelReport, signals: Sequence[signal.Signals], *started: DaemonHandle) -> None:
    """Starts the daemons that are not `started` yet."""
    if (shards := len(started) + 1) <= 2:
        options = ("--restore", "off", "--tensor-parallel-size", str(shards))
        name = f"ranks of {shards}"
        return await run_with_daemon(
            report, name, RANKS, lambda daemon: measure(report, signals, *started, daemon), options
        )
    reference = await run_reference(started[0], STREAMS, TOKENS)  # of one process, for both
    await run_reference(started[1], STREAMS, TOKENS)
    for turn, number in enumerate(signals):
        for daemon in started:
            await run_trial(report, daemon, reference, number, turn)


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("tensor_parallel", __doc__)
    parser.add_argument("--kills", type=positive_int, default=KILLS, metavar="N", help=f"SIGKILLs in each ({KILLS})")
    parser.add_argument(
        "--stops", type=int, choices=range(STOPS + 1), default=STOPS, metavar="N", help=f"SIGSTOPs in each ({STOPS})"
    )
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(arguments)
    report = TensorParallelReport()
    signals = [signal.SIGKILL] * options.kills + [signal.SIGSTOP] * options.stops
    return run_benchmark(report, measure(report, signals), options.json)


if __name__ == "__main__":
    sys.exit(main())
