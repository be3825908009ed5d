"""Kill ranks under load, and compare light and full starts by the time until size and redundancy are back.

Each case runs its own daemon, so that each has a first kill. A rank is killed at most once, because a second loss
within a minute is followed by a backoff. Redundancy is back when there are as many replicas as before the first kill,
and `expert_safety` is as high. The ITL is a multiple of its median before the first kill. The pause at the kill itself
is left out: `bench.long_contexts` and the drill measure it.
"""

import argparse
import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import NamedTuple

from rich.table import Table

from bench.lib.cli import add_count, add_serve_args, log_progress
from bench.lib.deployment import (
    CHANGE_TIMEOUT_S,
    POLL_INTERVAL_S,
    EventFeed,
    cancel_tasks,
    control_get,
    kill_rank,
    run_with_daemon,
)
from bench.lib.group_changes import BASELINE_S, rank_excluded, rank_rejoined
from bench.lib.load_generator import Window
from bench.lib.report import Report, Scenario, make_table
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.cli.drill.load import make_prompts, run_streams
from elastic_daemon.errors import ElasticError
from elastic_daemon.settings.schema import BUNDLED_MODEL, BUNDLED_NAME

STREAM_TOKENS = 400


class Case(NamedTuple):
    is_evicted: bool  # the checkpoint is dropped from the page cache before each kill
    flags: tuple[str, ...] = ()


CASES = {
    "cached": Case(is_evicted=False),
    "cached-full": Case(is_evicted=False, flags=("--respread", "off")),
    "evicted": Case(is_evicted=True),
    "evicted-full": Case(is_evicted=True, flags=("--respread", "off")),
}
"""Without flags, the daemon chooses the kind of start. Without respreads, every start is full."""


@dataclass(frozen=True)
class Trial:
    case: str
    kill: int
    is_light: bool
    checkpoint_bytes: int
    start_seconds: dict[str, float]
    full_size_s: float
    full_redundancy_s: float
    starting_itl: float  # the median while the rank starts
    filling_itl: float  # the median from its join until redundancy is back
    max_filling_itl: float


@dataclass
class RejoinReport(Report):
    trials: list[Trial] = field(default_factory=list)
    usual_itl_s: dict[str, float] = field(default_factory=dict)

    def tables(self) -> list[Table | str]:
        times = make_table("case", "kill", "start", "read, MB", "full size, s", "full redundancy, s")
        itl = make_table("ITL", "kill", "usual, ms", "start: p50", "from the join: p50", "max")
        for trial in self.trials:
            start = "light" if trial.is_light else "full", f"{trial.checkpoint_bytes / 1e6:.1f}"
            seconds = f"{trial.full_size_s:.2f}", f"{trial.full_redundancy_s:.2f}"
            times.add_row(trial.case, str(trial.kill), *start, *seconds)
            ratios = (f"{ratio:.2f}x" for ratio in (trial.starting_itl, trial.filling_itl, trial.max_filling_itl))
            itl.add_row(trial.case, str(trial.kill), f"{1000 * self.usual_itl_s[trial.case]:.0f}", *ratios)
        return [times, itl]


class Streams:
    """Repeats streams and records the gaps between their tokens. It compares no text, which may vary with the group."""

    def __init__(self, url: str, count: int, problems: list[str]) -> None:
        self._url, self._count, self._problems = url, count, problems
        self._last_token_at: dict[int, float] = {}
        self._gaps: list[Window] = []

    async def run(self) -> None:
        while True:
            self._last_token_at.clear()
            results = await run_streams(self._url, make_prompts(self._count), STREAM_TOKENS, self._on_token)
            if errors := [result.error for result in results if result.error is not None]:
                return self._problems.append(f"{len(errors)} streams failed: {errors[0]}")

    def _on_token(self, stream: int, _count: int) -> None:
        now = time.monotonic()
        if stream in self._last_token_at:
            self._gaps.append(Window(self._last_token_at[stream], now))
        self._last_token_at[stream] = now

    async def get_itls(self, since: float, until: float) -> list[float]:
        """Return the gaps that overlap the interval, once every stream has had a token after it."""

        async def have_ended() -> bool:
            latest = self._last_token_at.values()
            return len(latest) == self._count and min(latest) > until and self._gaps[-1].until > until

        await wait_until("tokens for all streams", have_ended)
        return [gap.seconds for gap in self._gaps if gap.until > since and gap.since < until]


async def wait_until(description: str, condition: Callable[[], Awaitable[bool]]) -> None:
    deadline = time.monotonic() + CHANGE_TIMEOUT_S
    while not await condition():
        if time.monotonic() > deadline:
            raise ElasticError(f"no {description} after {CHANGE_TIMEOUT_S:g} s")
        await asyncio.sleep(POLL_INTERVAL_S)


async def count_replicas(daemon: DaemonHandle) -> int:
    placement = (await control_get(daemon, "/placement")).raise_for_status().json()
    return sum(replicas * pairs for replicas, pairs in enumerate(placement["copies"]))


def evict_checkpoint(model: str) -> None:
    """Drop the weight files from the page cache, except the pages that a process has mapped."""
    directory = BUNDLED_MODEL if model == BUNDLED_NAME else Path(model)
    if not (paths := list(directory.glob("*.safetensors"))):
        raise ElasticError(f"to evict the checkpoint, name its directory in --serve-args, instead of {directory}")
    for path in paths:
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


async def run_case(report: RejoinReport, name: str, kills: int, daemon: DaemonHandle, streams: Streams) -> None:
    async def is_safe() -> bool:
        return bool((await daemon.health())["expert_safety"] >= safety)

    async def is_redundant() -> bool:
        return await count_replicas(daemon) >= replicas and await is_safe()

    safety = 1
    await wait_until("host copies of unreplicated experts", is_safe)  # or the first kill would compete with them
    safety, replicas = (await daemon.health())["expert_safety"], await count_replicas(daemon)
    startup = {event["event"]: event for event in await daemon.events()}
    await streams.get_itls(0.0, time.monotonic())  # waits for the prefills
    usual_s = report.usual_itl_s[name] = median(await streams.get_itls(now := time.monotonic(), now + BASELINE_S))

    feed = EventFeed(daemon)
    async with feed.subscribe():
        for rank in range(kills):
            if CASES[name].is_evicted:
                await asyncio.to_thread(evict_checkpoint, startup["configured"]["model"])
            mark, killed_at = feed.mark(), await kill_rank(daemon, rank)
            await feed.wait_for(f"exclusion of rank {rank}", mark, rank_excluded(rank))
            resumed_at = time.monotonic()
            await feed.wait_for(f"rejoin of rank {rank}", mark, rank_rejoined(rank))
            joined_at = time.monotonic()
            await wait_until("full redundancy", is_redundant)
            redundant_at = time.monotonic()

            filling = await streams.get_itls(joined_at, redundant_at)
            standby = next(event for event in feed.since(mark) if event["event"] == "rank_standby")
            trial = Trial(
                case=name,
                kill=rank + 1,
                is_light=standby["checkpoint_bytes"] < startup["rank_standby"]["checkpoint_bytes"],
                checkpoint_bytes=standby["checkpoint_bytes"],
                start_seconds=standby["seconds"],
                full_size_s=joined_at - killed_at,
                full_redundancy_s=redundant_at - killed_at,
                starting_itl=median(await streams.get_itls(resumed_at, joined_at)) / usual_s,
                filling_itl=median(filling) / usual_s,
                max_filling_itl=max(filling) / usual_s,
            )
            log_progress(f"  kill {trial.kill}: full redundancy after {trial.full_redundancy_s:.2f} s")
            report.trials.append(trial)


async def measure(report: RejoinReport, args: argparse.Namespace) -> None:
    for name in args.cases:

        async def body(daemon: DaemonHandle, name: str = name) -> None:
            streams = Streams(daemon.url, args.streams, report.problems)
            load = asyncio.create_task(streams.run())
            try:
                await run_case(report, name, min(args.kills, args.ranks), daemon, streams)
            finally:
                await cancel_tasks(load)

        await run_with_daemon(report, name, args.ranks, body, [*args.serve_args, *CASES[name].flags])


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_count(parser, "--ranks", 3, "ranks of the daemon")
    add_count(parser, "--kills", 3, "kills in each case, at most one per rank")
    add_count(parser, "--streams", 3, "concurrent streams")
    parser.add_argument(
        "--cases",
        nargs="+",
        choices=CASES,
        default=list(CASES),
        help="whether the checkpoint is in the page cache, and whether full starts are forced (default: all)",
    )
    add_serve_args(parser, "the model and other arguments of `elastic-daemon serve`")


def prepare(args: argparse.Namespace) -> Scenario:
    report = RejoinReport()
    return report, measure(report, args)
