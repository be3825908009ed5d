"""What clients wait when a rank is lost and when it joins again, with short and with long contexts.

Two CPU ranks serve a model of one small layer that looks back a few tokens only, and all prompts are alike but for
their ends. So a step costs the same with any context, and the prefix cache has nearly all of a request that moves. What
is left is the work of the host for each token that ranks hold, which no GPU makes faster.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import shlex
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from statistics import median

from rich.table import Table

from bench.gpu.checkpoint import ModelShape, write_checkpoint
from bench.lib.cli import log_progress, make_base_parser, positive_int
from bench.lib.deployment import RUN_TIMEOUT_S, DaemonUnderLoad, EventFeed, run_with_daemon
from bench.lib.group_changes import BASELINE_S, MARGIN_BEFORE_S, GroupChange
from bench.lib.load_generator import LoadGenerator
from bench.lib.report import Report, Threshold, make_table, run_benchmark
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.cli.drill.load import run_streams
from elastic_daemon.cli.drill.sampling import Sampling
from elastic_daemon.errors import ElasticError

SHAPE = ModelShape(layers=1, hidden=64, experts=8, chosen=2, expert=32, heads=2, kv_heads=2, head=32, vocabulary=4096)
RANKS, SLIDING_WINDOW, SHORT_CONTEXT, TOKENS = 2, 128, 256, 8192
"""`TOKENS`: more than a stream gets meanwhile."""
MAX_JOIN_GAP_RATIO = 2.0


@dataclass(frozen=True)
class TokenGaps:
    """The longest for a token, in seconds. At a loss: of the clients whose rank lives, and of those who move."""

    context: int
    undisturbed_s: float
    stayed_s: float
    moved_s: float
    join_s: float


@dataclass
class LongContextReport(Report):
    trials: list[TokenGaps] = field(default_factory=list)

    def median_gap(self, context: int, name: str) -> float:
        return median(getattr(one, name) for one in self.trials if one.context == context)

    @property
    def contexts(self) -> list[int]:
        return sorted({one.context for one in self.trials})

    def thresholds(self) -> list[Threshold]:
        waits = [
            self.median_gap(context, "join_s") / self.median_gap(context, "undisturbed_s") for context in self.contexts
        ]
        return [Threshold("wait at a join / undisturbed", "<=", MAX_JOIN_GAP_RATIO, max(waits, default=None))]

    def tables(self) -> list[Table | str]:
        table = make_table("longest wait, ms", "undisturbed", "loss: who stays", "who moves", "join")
        for context in self.contexts:
            figures = (
                self.median_gap(context, figure) for figure in ("undisturbed_s", "stayed_s", "moved_s", "join_s")
            )
            table.add_row(f"contexts of {context}", *(f"{1e3 * seconds:.0f}" for seconds in figures))
        return [table]


def compute_gaps(context: int, change: GroupChange, arrivals: Sequence[Sequence[float]], moved: int) -> TokenGaps:
    """`arrivals`: when each client got tokens. Those `moved` are taken to be the ones who waited longest."""

    def longest(since: float, until: float) -> list[float]:
        gaps = ([end - begin for begin, end in pairwise(own) if since < end and begin < until] for own in arrivals)
        return sorted(max(own) for own in gaps)

    loss, join = (regroup.window for regroup in change.regroups)
    at_loss = longest(change.started_at, loss.until + 0.5)
    before = longest(change.started_at - BASELINE_S / 2, change.started_at - BASELINE_S / 4)
    return TokenGaps(
        context,
        before[-1],
        at_loss[-moved - 1],
        at_loss[-1],
        longest(join.since - MARGIN_BEFORE_S, join.until + 0.5)[-1],
    )


async def run_trial(report: LongContextReport, daemon: DaemonHandle, context: int, streams: int, rank: int) -> None:
    drawn = random.Random(context)
    shared = [drawn.randrange(300, SHAPE.vocabulary) for _ in range(context - 1)]
    asked = [Sampling("long", {"prompt": [*shared, 300 + number]}) for number in range(streams)]
    arrivals: list[list[float]] = [[] for _ in asked]
    clock = asyncio.get_running_loop().time
    await run_streams(daemon.url, [""] * RANKS, 1, samplings=asked[:RANKS])  # each rank computes what all share
    feed = EventFeed(daemon)
    streaming = asyncio.create_task(
        run_streams(daemon.url, [""] * streams, TOKENS, lambda one, _: arrivals[one].append(clock()), samplings=asked)
    )
    try:
        async with feed.subscribe(), asyncio.timeout(RUN_TIMEOUT_S):
            while not all(arrivals) and not streaming.done():
                await asyncio.sleep(0.1)
            change = await DaemonUnderLoad(daemon, feed, RANKS, LoadGenerator(daemon.url, ())).signal_rank(rank)
        if streaming.done():
            raise ElasticError(f"the streams have ended too soon: {streaming.result()[0].error}")
    finally:
        streaming.cancel()
    report.trials.append(compute_gaps(context, change, arrivals, streams // RANKS))
    log_progress(f"  {report.trials[-1]}")


async def measure(report: LongContextReport, options: argparse.Namespace) -> None:
    async def body(daemon: DaemonHandle) -> None:
        for trial in range(options.trials):
            for context in (SHORT_CONTEXT, options.context):
                await run_trial(report, daemon, context, options.streams, trial % RANKS)

    with tempfile.TemporaryDirectory() as model:
        write_checkpoint(Path(model), SHAPE, "float32")
        longest, config = options.context + TOKENS, Path(model, "config.json")
        window = {"use_sliding_window": True, "sliding_window": SLIDING_WINDOW, "max_position_embeddings": longest}
        config.write_text(json.dumps(json.loads(config.read_text()) | window))
        flags = f"--enforce-eager --block-size 32 --max-num-seqs {options.streams} --kv-cache-memory-bytes {256 << 20}"
        await run_with_daemon(report, "two ranks", RANKS, body, (model, *flags.split(), *options.serve_args))


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("long_contexts", __doc__)
    parser.add_argument(
        "--context", type=positive_int, default=32768, metavar="N", help="tokens of a long one (%(default)s)"
    )
    parser.add_argument("--streams", type=positive_int, default=128, metavar="N", help="default: %(default)s")
    parser.add_argument("--trials", type=positive_int, default=3, metavar="N", help="of each (%(default)s)")
    parser.add_argument(
        "--serve-args", type=shlex.split, default=[], metavar="FLAGS", help="further ones of the daemon"
    )
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    chosen, report = make_parser().parse_args(arguments), LongContextReport()
    return run_benchmark(report, measure(report, chosen), chosen.json)


if __name__ == "__main__":
    sys.exit(main())
