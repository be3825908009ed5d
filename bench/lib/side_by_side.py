"""Compares a daemon that has a feature with one that lacks it, in short alternating rounds that see the same noise."""

import ctypes
import itertools
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from statistics import fmean, stdev
from typing import NamedTuple

from bench.lib.cli import log_progress
from bench.lib.deployment import get_rank_pids, run_with_daemon
from bench.lib.kv_pool import distinct_prompts
from bench.lib.report import Report
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.cli.drill.load import run_streams
from elastic_daemon.errors import ElasticError

MIN_ROUNDS = 4


class Workload(NamedTuple):
    streams: int
    prompt: int
    output: int

    @property
    def tokens(self) -> int:
        return self.streams * (self.prompt + self.output)


class Cost(NamedTuple):
    cpu_s: float
    wall_s: float


def mean_ratio(ratios: Sequence[float]) -> tuple[float, float]:
    """Return the geometric mean, and the half-width of its 95% confidence interval."""
    logs = [math.log(ratio) for ratio in ratios]
    mean = math.exp(fmean(logs))
    return mean, mean * 2 * stdev(logs) / math.sqrt(len(logs))


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of all threads of a process. /proc rounds it to 10 ms, which is too coarse for a round."""
    clock = ctypes.c_int()
    if ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise ElasticError(f"process {pid} has exited")
    return time.clock_gettime(clock.value)


async def serve_round(daemon: DaemonHandle, load: Workload, seed: str, pids: Sequence[int] = ()) -> Cost:
    """Serve one batch of new prompts. The CPU time is that of `pids`."""
    samplings = distinct_prompts(seed, load.streams, load.prompt)
    cpu_s, started_at = sum(map(cpu_seconds, pids)), time.monotonic()
    streams = await run_streams(daemon.url, [""] * load.streams, load.output, samplings=samplings)
    if errors := [stream.error for stream in streams if stream.error is not None]:
        raise ElasticError(f"a stream failed: {errors[0]}")
    return Cost(sum(map(cpu_seconds, pids)) - cpu_s, time.monotonic() - started_at)


async def alternate(
    daemons: Mapping[bool, DaemonHandle], workloads: Mapping[str, Workload], seconds: float
) -> AsyncIterator[tuple[str, Cost, Cost]]:
    """Yield each round's workload, and its cost to the rank processes with and without the feature."""
    pids = {on: list(itertools.chain(*(await get_rank_pids(daemon)).values())) for on, daemon in daemons.items()}
    log_progress(f"  alternating for {seconds:g} s")
    deadline = time.monotonic() + seconds
    for number in itertools.count():
        for name, load in workloads.items():
            order = (True, False) if number % 2 else (False, True)
            costs = {on: await serve_round(daemons[on], load, f"{name} {number}", pids[on]) for on in order}
            if number:  # the first round is a warm-up
                yield name, costs[True], costs[False]
        if number >= MIN_ROUNDS and time.monotonic() > deadline:
            return


async def run_with_both(
    report: Report,
    feature: str,
    ranks: int,
    body: Callable[[Mapping[bool, DaemonHandle]], Awaitable[None]],
    flags: Mapping[bool, Sequence[str]],
) -> None:
    """Like `run_with_daemon`, for two daemons. They start in the order of `flags`, whose key is True for "on"."""
    first, second = flags

    async def run(on: bool, then: Callable[[DaemonHandle], Awaitable[None]]) -> None:
        await run_with_daemon(report, f"{'with' if on else 'without'} {feature}", ranks, then, flags[on])

    await run(first, lambda one: run(second, lambda other: body({first: one, second: other})))
