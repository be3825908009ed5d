"""Measure how long clients wait when requests with long contexts move, with and without the KV pool.

Two ranks stream distinct prompts. One rank is then killed, or removed by a scale-down. The longest wait of any client
is compared with the first prefill: the time until all prompts had their first token. "Others" is the longest wait of
the clients whose requests stayed, which the prefill budget bounds while the moved ones are recomputed.
"""

import argparse
import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise, product
from statistics import median

from rich.table import Table

from bench.lib.cli import add_count, add_serve_args, log_progress, positive_int
from bench.lib.deployment import (
    CHANGE_TIMEOUT_S,
    FREQUENT_FAULTS_FLAGS,
    POLL_INTERVAL_S,
    cancel_tasks,
    kill_rank,
    request_scale,
    run_with_daemon,
    wait_until_serving,
)
from bench.lib.kv_pool import POOL_FLAGS, check_pool, distinct_prompts, long_context_model, read_moved_tokens
from bench.lib.report import Report, Scenario, Threshold, at_most, make_table
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.cli.drill.load import run_streams
from elastic_daemon.errors import ElasticError

RANKS = 2
TOKENS = 4096  # more than a stream receives during a trial
SETTLE_TOKENS = 30
"""What each stream receives before and after a change. More than can be on their way when a rank is killed."""
KILL, SCALE_DOWN = CHANGES = "kill", "scale-down"
MAX_WAIT_RATIO = 0.15


@dataclass(frozen=True)
class Trial:
    pool: bool
    change: str
    context: int
    prefill_s: float
    wait_s: float
    others_s: float
    restored: int
    recomputed: int

    @property
    def ratio(self) -> float:
        return self.wait_s / self.prefill_s


@dataclass
class PoolReport(Report):
    trials: list[Trial] = field(default_factory=list)

    def median_of(self, name: str, pool: bool, change: str, context: int) -> float | None:
        trials = [one for one in self.trials if (one.pool, one.change, one.context) == (pool, change, context)]
        return median(getattr(trial, name) for trial in trials) if trials else None

    def thresholds(self) -> list[Threshold]:
        context = max((trial.context for trial in self.trials), default=0)
        ratios = {change: self.median_of("ratio", True, change, context) for change in CHANGES}
        what = f"longest wait / first prefill of {context} tokens"
        return [at_most(f"{what}, {change}", MAX_WAIT_RATIO, ratio) for change, ratio in ratios.items()]

    def tables(self) -> list[Table | str]:
        formats = {"prefill_s": ".1f", "wait_s": ".2f", "ratio": ".2f", "others_s": ".2f"}
        formats |= {"restored": ".0f", "recomputed": ".0f"}
        table = make_table("pool / no pool", "prefill, s", "wait, s", "ratio", "others, s", "restored", "recomputed")
        for change, context in product(CHANGES, sorted({trial.context for trial in self.trials})):
            cells = []
            for name, spec in formats.items():
                values = (self.median_of(name, pool, change, context) for pool in (True, False))
                cells.append("/".join("-" if value is None else format(value, spec) for value in values))
            table.add_row(f"{change}, {context}", *cells)
        return [table]


def longest_waits(arrivals: Sequence[Sequence[float]], since: float) -> tuple[float, float]:
    """Return the longest wait after `since`, and that of the half of the clients that waited least, which stayed."""
    waits = sorted(max(end - start for start, end in pairwise(times) if end > since) for times in arrivals)
    return waits[-1], waits[(len(waits) - 1) // RANKS]


async def scale(daemon: DaemonHandle, size: int) -> None:
    response = await request_scale(daemon, size, CHANGE_TIMEOUT_S)
    if response.status_code != 200:
        raise ElasticError(f"scaling to {size} returned {response.status_code}: {response.text}")


async def run_trial(daemon: DaemonHandle, pool: bool, change: str, context: int, streams: int, number: int) -> Trial:
    arrivals: list[list[float]] = [[] for _ in range(streams)]
    samplings = distinct_prompts(f"{change} {context} {number}", streams, context)
    before, started_at = await read_moved_tokens(daemon), time.monotonic()

    def on_token(index: int, _count: int) -> None:
        arrivals[index].append(time.monotonic())

    streaming = asyncio.create_task(run_streams(daemon.url, [""] * streams, TOKENS, on_token, samplings=samplings))

    async def settle() -> None:
        goals = [len(times) + SETTLE_TOKENS for times in arrivals]
        while any(len(times) < goal for times, goal in zip(arrivals, goals, strict=True)):
            if streaming.done():
                raise ElasticError(f"a stream ended early: {[stream.error for stream in streaming.result()]}")
            await asyncio.sleep(POLL_INTERVAL_S)

    try:
        await settle()
        changed_at = time.monotonic()
        await (kill_rank(daemon, RANKS - 1) if change == KILL else scale(daemon, RANKS - 1))
        await settle()
    finally:
        await cancel_tasks(streaming)
    if change == SCALE_DOWN:
        await scale(daemon, RANKS)
    await wait_until_serving(daemon, RANKS)
    tokens = {how: count - before[how] for how, count in (await read_moved_tokens(daemon)).items()}
    prefill_s = max(times[0] for times in arrivals) - started_at
    return Trial(pool, change, context, prefill_s, *longest_waits(arrivals, changed_at), **tokens)


async def run_trials(report: PoolReport, args: argparse.Namespace, pool: bool, daemon: DaemonHandle) -> None:
    await check_pool(daemon, pool)
    await run_streams(daemon.url, [""] * args.streams, 2, samplings=distinct_prompts("warm-up", args.streams, 300))
    for number, context, change in product(range(args.trials), args.contexts, CHANGES):
        report.trials.append(await run_trial(daemon, pool, change, context, args.streams, number))
        log_progress(f"  {report.trials[-1]}")


async def measure(report: PoolReport, args: argparse.Namespace) -> None:
    with long_context_model(args.model, max(args.contexts) + TOKENS) as model:
        for pool in {"on": [True], "off": [False], "both": [True, False]}[args.pool]:
            flags = (model, *FREQUENT_FAULTS_FLAGS, *args.serve_args, *POOL_FLAGS[pool])
            name = "with the pool" if pool else "without the pool"
            await run_with_daemon(report, name, RANKS, partial(run_trials, report, args, pool), flags)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--model", help="default: the bundled model, with a longer context")
    parser.add_argument(
        "--contexts", type=positive_int, nargs="+", default=[2000, 7000], metavar="N", help="default: 2000 7000"
    )
    parser.add_argument("--pool", choices=("on", "off", "both"), default="both", help="default: %(default)s")
    add_count(parser, "--streams", 4, "concurrent streams")
    add_count(parser, "--trials", 1, "trials per context length and change")
    add_serve_args(parser)


def prepare(args: argparse.Namespace) -> Scenario:
    report = PoolReport()
    return report, measure(report, args)
