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

from bench.changes import BEFORE_S, QUIET_S, Change
from bench.command import make_parser, positive, say
from bench.deployment import RUN_TIMEOUT_S, Deployment, Feed, live
from bench.gpu.checkpoint import Shape, make
from bench.load import Load
from bench.report import Bar, Report, conduct, figures_table
from elastic_daemon.cli.drill.daemon import Daemon
from elastic_daemon.cli.drill.load import run_streams
from elastic_daemon.cli.drill.sampling import Sampling
from elastic_daemon.errors import ElasticError

SHAPE = Shape(layers=1, hidden=64, experts=8, chosen=2, expert=32, heads=2, kv_heads=2, head=32, vocabulary=4096)
RANKS, WINDOW, SHORT, TOKENS = 2, 128, 256, 8192
"""`TOKENS`: more than a stream gets meanwhile."""
BAR = 2.0


@dataclass(frozen=True)
class Waits:
    """The longest for a token, in seconds. At a loss: of the clients whose rank lives, and of those who move."""

    context: int
    undisturbed_s: float
    stayed_s: float
    moved_s: float
    join_s: float


@dataclass
class Contexts(Report):
    trials: list[Waits] = field(default_factory=list)

    def usual(self, context: int, figure: str) -> float:
        return median(getattr(one, figure) for one in self.trials if one.context == context)

    @property
    def contexts(self) -> list[int]:
        return sorted({one.context for one in self.trials})

    def bars(self) -> list[Bar]:
        waits = [self.usual(context, "join_s") / self.usual(context, "undisturbed_s") for context in self.contexts]
        return [Bar("wait at a join / undisturbed", "<=", BAR, max(waits, default=None))]

    def tables(self) -> list[Table | str]:
        table = figures_table("longest wait, ms", "undisturbed", "loss: who stays", "who moves", "join")
        for context in self.contexts:
            figures = (self.usual(context, figure) for figure in ("undisturbed_s", "stayed_s", "moved_s", "join_s"))
            table.add_row(f"contexts of {context}", *(f"{1e3 * seconds:.0f}" for seconds in figures))
        return [table]


def waits_of(context: int, change: Change, arrivals: Sequence[Sequence[float]], moved: int) -> Waits:
    """`arrivals`: when each client got tokens. Those `moved` are taken to be the ones who waited longest."""

    def longest(since: float, until: float) -> list[float]:
        gaps = ([end - begin for begin, end in pairwise(own) if since < end and begin < until] for own in arrivals)
        return sorted(max(own) for own in gaps)

    loss, join = (regroup.window for regroup in change.regroups)
    at_loss = longest(change.at, loss.until + 0.5)
    before = longest(change.at - QUIET_S / 2, change.at - QUIET_S / 4)
    return Waits(
        context, before[-1], at_loss[-moved - 1], at_loss[-1], longest(join.since - BEFORE_S, join.until + 0.5)[-1]
    )


async def suffer(report: Contexts, daemon: Daemon, context: int, streams: int, rank: int) -> None:
    drawn = random.Random(context)
    shared = [drawn.randrange(300, SHAPE.vocabulary) for _ in range(context - 1)]
    asked = [Sampling("long", {"prompt": [*shared, 300 + number]}) for number in range(streams)]
    arrivals: list[list[float]] = [[] for _ in asked]
    clock = asyncio.get_running_loop().time
    await run_streams(daemon.url, [""] * RANKS, 1, samplings=asked[:RANKS])  # each rank computes what all share
    feed = Feed(daemon)
    streaming = asyncio.create_task(
        run_streams(daemon.url, [""] * streams, TOKENS, lambda one, _: arrivals[one].append(clock()), samplings=asked)
    )
    try:
        async with feed.followed(), asyncio.timeout(RUN_TIMEOUT_S):
            while not all(arrivals) and not streaming.done():
                await asyncio.sleep(0.1)
            change = await Deployment(daemon, feed, RANKS, Load(daemon.url, ())).signal(rank)
        if streaming.done():
            raise ElasticError(f"the streams have ended too soon: {streaming.result()[0].error}")
    finally:
        streaming.cancel()
    report.trials.append(waits_of(context, change, arrivals, streams // RANKS))
    say(f"  {report.trials[-1]}")


async def measure(report: Contexts, chosen: argparse.Namespace) -> None:
    async def body(daemon: Daemon) -> None:
        for trial in range(chosen.trials):
            for context in (SHORT, chosen.context):
                await suffer(report, daemon, context, chosen.streams, trial % RANKS)

    with tempfile.TemporaryDirectory() as model:
        make(Path(model), SHAPE, "float32")
        longest, config = chosen.context + TOKENS, Path(model, "config.json")
        window = {"use_sliding_window": True, "sliding_window": WINDOW, "max_position_embeddings": longest}
        config.write_text(json.dumps(json.loads(config.read_text()) | window))
        flags = f"--enforce-eager --block-size 32 --max-num-seqs {chosen.streams} --kv-cache-memory-bytes {256 << 20}"
        await live(report, "two ranks", RANKS, body, (model, *flags.split(), *chosen.serve_args))


def parser() -> argparse.ArgumentParser:
    parser = make_parser("long_contexts", __doc__)
    parser.add_argument(
        "--context", type=positive, default=32768, metavar="N", help="tokens of a long one (%(default)s)"
    )
    parser.add_argument("--streams", type=positive, default=128, metavar="N", help="default: %(default)s")
    parser.add_argument("--trials", type=positive, default=3, metavar="N", help="of each (%(default)s)")
    parser.add_argument(
        "--serve-args", type=shlex.split, default=[], metavar="FLAGS", help="further ones of the daemon"
    )
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    chosen, report = parser().parse_args(arguments), Contexts()
    return conduct(report, measure(report, chosen), chosen.json)


if __name__ == "__main__":
    sys.exit(main())
