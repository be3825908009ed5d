"""Measure client pauses when a rank is lost and when it rejoins, with short and with long contexts.

Two CPU ranks serve a model with one small sliding-window layer, and the prompts differ only in their last token. A step
therefore costs the same at any context length, and a replayed request is almost entirely in the prefix cache. This
isolates the CPU work per context token, which a GPU does not speed up.
"""

import argparse
import asyncio
import json
import random
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from statistics import median

from rich.table import Table

from bench.gpu.checkpoint import ModelShape, write_checkpoint
from bench.lib.cli import add_count, add_serve_args, log_progress, make_base_parser
from bench.lib.deployment import RUN_TIMEOUT_S, DaemonUnderLoad, EventFeed, run_with_daemon
from bench.lib.group_changes import BASELINE_S, MARGIN_BEFORE_S, GroupChange
from bench.lib.load_generator import LoadGenerator
from bench.lib.report import Report, Threshold, at_most, make_table, run_benchmark
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.cli.drill.load import run_streams
from elastic_daemon.cli.drill.sampling import Sampling
from elastic_daemon.errors import ElasticError

SHAPE = ModelShape(layers=1, hidden=64, experts=8, chosen=2, expert=32, heads=2, kv_heads=2, head=32, vocabulary=4096)
RANKS, SLIDING_WINDOW, SHORT_CONTEXT = 2, 128, 256
TOKENS = 8192  # more than a stream receives during a trial
MAX_GAP_RATIOS = {"stayed_s": 2.0, "moved_s": 4.0, "join_s": 2.0}
"""To the maximum ITL without a fault."""
COLUMNS = {"stayed_s": "loss, surviving rank", "moved_s": "loss, replayed", "join_s": "join"}


@dataclass(frozen=True)
class TokenGaps:
    """The maximum ITL in each phase of one trial."""

    context: int
    undisturbed_s: float
    stayed_s: float  # at the loss, of requests on the surviving rank
    moved_s: float  # at the loss, of replayed requests
    join_s: float


@dataclass
class LongContextReport(Report):
    trials: list[TokenGaps] = field(default_factory=list)

    def median_gap(self, context: int, name: str) -> float:
        return median(getattr(trial, name) for trial in self.trials if trial.context == context)

    @property
    def contexts(self) -> list[int]:
        return sorted({trial.context for trial in self.trials})

    def thresholds(self) -> list[Threshold]:
        def worst_ratio(name: str) -> float | None:
            ratios = (self.median_gap(n, name) / self.median_gap(n, "undisturbed_s") for n in self.contexts)
            return max(ratios, default=None)

        return [
            at_most(f"{COLUMNS[name]} / baseline", most, worst_ratio(name)) for name, most in MAX_GAP_RATIOS.items()
        ]

    def tables(self) -> list[Table | str]:
        table = make_table("max ITL, ms", "baseline", *COLUMNS.values())
        for context in self.contexts:
            gaps = (self.median_gap(context, name) for name in ("undisturbed_s", *COLUMNS))
            table.add_row(f"contexts of {context}", *(f"{1e3 * seconds:.0f}" for seconds in gaps))
        return [table]


def compute_gaps(context: int, change: GroupChange, arrivals: Sequence[Sequence[float]], moved: int) -> TokenGaps:
    """Evaluate each client's token arrival times. The `moved` clients that waited longest count as replayed."""

    def max_gaps(since: float, until: float) -> list[float]:
        gaps = ([end - start for start, end in pairwise(times) if since < end and start < until] for times in arrivals)
        return sorted(map(max, gaps))

    loss, join = (regroup.window for regroup in change.regroups)
    baseline = max_gaps(change.started_at - BASELINE_S / 2, change.started_at - BASELINE_S / 4)
    at_loss = max_gaps(change.started_at, loss.until + 0.5)
    at_join = max_gaps(join.since - MARGIN_BEFORE_S, join.until + 0.5)
    return TokenGaps(context, baseline[-1], at_loss[-moved - 1], at_loss[-1], at_join[-1])


async def run_trial(report: LongContextReport, daemon: DaemonHandle, context: int, streams: int, rank: int) -> None:
    rng = random.Random(context)
    prefix = [rng.randrange(300, SHAPE.vocabulary) for _ in range(context - 1)]
    samplings = [Sampling("long", {"prompt": [*prefix, 300 + index]}) for index in range(streams)]
    arrivals: list[list[float]] = [[] for _ in samplings]
    clock, feed = asyncio.get_running_loop().time, EventFeed(daemon)
    await run_streams(daemon.url, [""] * streams, 1, samplings=samplings)  # cache the prefix on each rank
    streaming = asyncio.create_task(
        run_streams(daemon.url, [""] * streams, TOKENS, lambda i, _: arrivals[i].append(clock()), samplings=samplings)
    )
    try:
        async with feed.subscribe(), asyncio.timeout(RUN_TIMEOUT_S):
            while not all(arrivals) and not streaming.done():
                await asyncio.sleep(0.1)
            change = await DaemonUnderLoad(daemon, feed, RANKS, LoadGenerator(daemon.url, ())).signal_rank(rank)
        if streaming.done():
            raise ElasticError(f"the streams ended before the rank rejoined: {streaming.result()[0].error}")
    finally:
        streaming.cancel()
    report.trials.append(compute_gaps(context, change, arrivals, streams // RANKS))
    log_progress(f"  {report.trials[-1]}")


async def measure(report: LongContextReport, args: argparse.Namespace) -> None:
    async def body(daemon: DaemonHandle) -> None:
        for trial in range(args.trials):
            for context in (SHORT_CONTEXT, args.context):
                await run_trial(report, daemon, context, args.streams, trial % RANKS)

    with tempfile.TemporaryDirectory() as model:
        write_checkpoint(Path(model), SHAPE, "float32")
        max_len, config = args.context + TOKENS, Path(model, "config.json")
        window = {"use_sliding_window": True, "sliding_window": SLIDING_WINDOW, "max_position_embeddings": max_len}
        config.write_text(json.dumps(json.loads(config.read_text()) | window))
        flags = f"--enforce-eager --block-size 32 --max-num-seqs {args.streams} --kv-cache-memory-bytes {256 << 20}"
        await run_with_daemon(report, "two ranks", RANKS, body, (model, *flags.split(), *args.serve_args))


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("long_contexts", __doc__)
    add_count(parser, "--context", 32768, "tokens of a long context")
    add_count(parser, "--streams", 128, "concurrent streams")
    add_count(parser, "--trials", 3, "trials per context length")
    add_serve_args(parser)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args, report = make_parser().parse_args(argv), LongContextReport()
    return run_benchmark(report, measure(report, args), args.json)


if __name__ == "__main__":
    sys.exit(main())
