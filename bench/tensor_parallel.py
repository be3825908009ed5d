"""Compare the client pause after a rank failure at tensor parallel sizes 1 and 2.

Two daemons with two CPU ranks each are measured in turn. Halfway through the streams, one process gets a signal, a
different one in each trial. Its rank is restored after the streams finish. They are compared with a run without faults.
"""

import argparse
import asyncio
import contextlib
import signal
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

from rich.table import Table

from bench.lib.cli import add_count, log_progress, make_base_parser
from bench.lib.deployment import RUN_TIMEOUT_S, run_reference, run_with_daemon, wait_until_serving
from bench.lib.load_generator import FaultTrigger
from bench.lib.report import Report, Threshold, at_most, percentile_table, run_benchmark
from elastic_daemon.cli.drill.daemon import DaemonHandle, RankProcesses
from elastic_daemon.cli.drill.load import run_streams
from elastic_daemon.cli.drill.report import StreamResult, percentile

RANKS, KILLS, STOPS = 2, 12, 4
"""With more stops, the watchdog would remove a GPU for repeated hangs."""
STREAMS, TOKENS = 8, 60
MAX_OUTAGE_RATIO = 1.5


@dataclass(frozen=True)
class Trial:
    shards: int  # the tensor parallel size
    signal: str
    outage_s: float  # the maximum ITL after the signal
    half_s: float  # the median of the clients' maximum ITLs


@dataclass
class TensorParallelReport(Report):
    trials: list[Trial] = field(default_factory=list)

    def _values(self, signal_name: str, shards: int, name: str) -> list[float]:
        return [getattr(trial, name) for trial in self.trials if (trial.shards, trial.signal) == (shards, signal_name)]

    @property
    def signals(self) -> list[str]:
        return sorted({trial.signal for trial in self.trials})

    def thresholds(self) -> list[Threshold]:
        targets = []
        for name in self.signals:
            tp1, tp2 = (percentile(self._values(name, shards, "outage_s"), 0.5) for shards in (1, 2))
            targets.append(at_most(f"{name}: median outage, TP 2 / TP 1", MAX_OUTAGE_RATIO, tp2 / tp1 if tp2 else None))
        return targets

    def tables(self) -> list[Table | str]:
        return [
            percentile_table(title, {f"{s}, TP {tp}": self._values(s, tp, name) for s in self.signals for tp in (1, 2)})
            for title, name in (("max ITL of any client", "outage_s"), ("of the median client", "half_s"))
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
    shard, prompts = trial_index // RANKS % len(pids), [stream.prompt for stream in reference]
    with contextlib.closing(RankProcesses(rank, [pids[shard]])) as victim:
        trigger = FaultTrigger(lambda: victim.send_signal(signum), STREAMS * TOKENS / 2)
        async with asyncio.timeout(RUN_TIMEOUT_S):
            streams = await run_streams(daemon.url, prompts, TOKENS, trigger.on_tokens)
    report.outcome.record_all(reference, streams)
    gaps = [stream.longest_gap(trigger.fired_at) for stream in streams]
    report.trials.append(Trial(len(pids), signum.name, max(gaps), percentile(gaps, 0.5)))
    shrink = (await daemon.health())["last_shrink"]
    log_progress(f"  {signum.name}, TP rank {shard} of {len(pids)}: {max(gaps):.3f} s; recovery {shrink['seconds']}")
    if shrink["ranks"] != [rank]:
        report.problems.append(f"rank {rank} got {signum.name}, but {shrink['ranks']} were excluded")
    await daemon.post(f"/ranks/{rank}/release", {}, RUN_TIMEOUT_S)
    await wait_until_serving(daemon, RANKS)
    await run_streams(daemon.url, prompts, TOKENS // 2)  # warm up the new rank


async def measure(report: TensorParallelReport, signals: Sequence[signal.Signals], *daemons: DaemonHandle) -> None:
    """Start the two daemons by recursion, then run the trials on both."""
    if (shards := len(daemons) + 1) <= 2:
        flags = ("--restore", "off", "--tensor-parallel-size", str(shards))
        return await run_with_daemon(report, f"TP {shards}", RANKS, partial(measure, report, signals, *daemons), flags)
    reference = await run_reference(daemons[0], STREAMS, TOKENS)  # TP 1 is the reference for both
    await run_reference(daemons[1], STREAMS, TOKENS)
    for index, signum in enumerate(signals):
        for daemon in daemons:
            await run_trial(report, daemon, reference, signum, index)


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("tensor_parallel", __doc__)
    add_count(parser, "--kills", KILLS, "SIGKILLs per daemon")
    stops = f"SIGSTOPs per daemon (default and maximum: {STOPS})"
    parser.add_argument("--stops", type=int, choices=range(STOPS + 1), default=STOPS, metavar="N", help=stops)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args, report = make_parser().parse_args(argv), TensorParallelReport()
    signals = [signal.SIGKILL] * args.kills + [signal.SIGSTOP] * args.stops
    return run_benchmark(report, measure(report, signals), args.json)


if __name__ == "__main__":
    sys.exit(main())
