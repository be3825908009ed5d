"""What clients notice when the deployment shrinks, heals and grows beneath them.

A daemon with four CPU ranks serves streams without a pause. Ranks are killed and come back, GPUs are lost and replaced
(a spare one, or a new one that appears later), and the number of ranks is changed by order. Each stream is compared
token for token with an undisturbed run, and what the daemon's processes hold afterwards with what they held at the
start. With --wear its throughput is measured before and afterwards, in turn with that of a second daemon which is left
alone: an idle neighbour, so that clients wait a little longer in all changes.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass

from bench.elasticity.report import BASELINE_WINDOW_S, ElasticityReport, ThroughputPairs
from bench.lib.cli import log_progress, make_base_parser, positive_int
from bench.lib.deployment import MANY_EXCLUSIONS_FLAGS, DaemonUnderLoad, run_reference, run_with_daemon, under_load
from bench.lib.group_changes import BASELINE_S, ChangeKind, GroupChange, measure_impact
from bench.lib.load_generator import STAGGER_S, Window
from bench.lib.process_stats import Footprint, listening_inodes, read_process_tree
from bench.lib.report import run_benchmark
from elastic_daemon.cli.console import make_console
from elastic_daemon.cli.drill.daemon import DaemonHandle, ProgressDisplay, start_daemon
from elastic_daemon.cli.drill.load import run_streams
from elastic_daemon.cli.drill.report import StreamResult

CYCLES, QUICK_CYCLES = 10, 2
RANKS, MAX_RANKS, SPARE_GPUS = 4, 6, 2
STREAMS, TOKENS = 16, 120
SERVE_FLAGS = ("--max-ranks", str(MAX_RANKS), *MANY_EXCLUSIONS_FLAGS)
SERVE_FLAGS_WITH_SPARES = (*SERVE_FLAGS, "--spare-gpus", str(SPARE_GPUS))
IDLE_S = 3.0
"""Without load before a footprint is taken, so that what requests hold is gone."""


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("elasticity", __doc__)
    cycles = f"of each kind, rejoins twice as many ({CYCLES}, quick {QUICK_CYCLES})"
    parser.add_argument("--cycles", type=positive_int, metavar="N", help=cycles)
    parser.add_argument("--wear", action="store_true", help="throughput before and after, beside another daemon")
    parser.add_argument("--quick", action="store_true", help="few cycles, short windows")
    return parser


@dataclass
class ElasticityBenchmark:
    """How often each change is made. `pairs`: of throughput windows, before and after all."""

    report: ElasticityReport
    cycles: int
    quick: bool = False
    pairs: int = 0

    async def run(self) -> None:
        await run_with_daemon(self.report, "with spare GPUs", RANKS, self._run_with_spares, SERVE_FLAGS_WITH_SPARES)
        await run_with_daemon(self.report, "without spare GPUs", RANKS, self._run_without_spares, SERVE_FLAGS)

    async def _run_with_spares(self, daemon: DaemonHandle) -> None:
        reference = await run_reference(daemon, STREAMS, TOKENS)
        if not self.pairs:
            await self._run_changes(daemon, reference)
            return
        with ProgressDisplay(make_console(stderr=True)) as display:
            async with start_daemon(RANKS, display, SERVE_FLAGS_WITH_SPARES) as alone:
                await self._compare_throughput(daemon, alone, reference, self.report.before)
                await self._run_changes(daemon, reference)
                await self._compare_throughput(daemon, alone, reference, self.report.after)

    async def _run_changes(self, daemon: DaemonHandle, reference: Sequence[StreamResult]) -> None:
        await self._measure_baseline(daemon, reference)
        await self._record_footprint("at the start", daemon)
        async with self._under_load(daemon, reference) as (deployment, done):
            for number in range(self.cycles if self.quick else 2 * self.cycles):
                done(await deployment.signal_rank(number % RANKS))
            for number in range(1 if self.quick else SPARE_GPUS):
                done(await deployment.fail_over_to_spare((number + 1) % RANKS))
        await self._record_footprint("after kills and rejoins", daemon)
        async with self._under_load(daemon, reference) as (deployment, done):
            for _ in range(self.cycles):
                done(await deployment.scale(ChangeKind.SCALE_DOWN, RANKS - 1))
                done(await deployment.scale(ChangeKind.SCALE_UP, RANKS))
            for _ in range(self.cycles):
                done(await deployment.scale(ChangeKind.SCALE_SEQUENCE, 2, MAX_RANKS, RANKS))
        await self._record_footprint("after scaling by hand", daemon)

    async def _run_without_spares(self, daemon: DaemonHandle) -> None:
        reference = await run_reference(daemon, STREAMS, TOKENS)
        async with self._under_load(daemon, reference) as (deployment, done):
            for number in range(max(1, self.cycles // 2)):
                done(await deployment.replace_gpu(number % RANKS))

    async def _measure_baseline(self, daemon: DaemonHandle, reference: Sequence[StreamResult]) -> None:
        async with under_load(daemon, reference, RANKS, self.report.outcome) as deployment:
            await asyncio.sleep(BASELINE_S + STREAMS * STAGGER_S)
            since = time.monotonic()
            await asyncio.sleep(8.0 if self.quick else 20.0)
            window = Window(since, time.monotonic())
        self.report.calm = deployment.load.timeline.max_gaps(window, BASELINE_WINDOW_S)

    async def _compare_throughput(
        self, changed: DaemonHandle, control: DaemonHandle, reference: Sequence[StreamResult], found: ThroughputPairs
    ) -> None:
        """In the order A B B A: what drifts meanwhile does so for both."""
        log_progress(f"throughput beside that of a daemon left alone: {self.pairs} pairs of windows")
        for daemon in (changed, control):  # what has rested warms up
            await self._measure_throughput(daemon, reference)
        for number in range(self.pairs):
            if number % 2:
                other = await self._measure_throughput(control, reference)
                found.append((await self._measure_throughput(changed, reference), other))
            else:
                found.append(
                    (
                        await self._measure_throughput(changed, reference),
                        await self._measure_throughput(control, reference),
                    )
                )

    async def _measure_throughput(self, daemon: DaemonHandle, reference: Sequence[StreamResult]) -> float:
        """Tokens per second of one batch of streams."""
        streams = await run_streams(daemon.url, [one.prompt for one in reference], TOKENS)
        for expected, actual in zip(reference, streams, strict=True):
            self.report.outcome.record(expected, actual)
        seconds = max(stream.ended for stream in streams) - min(stream.started for stream in streams)
        return sum(stream.tokens for stream in streams) / seconds

    @contextlib.asynccontextmanager
    async def _under_load(
        self, daemon: DaemonHandle, reference: Sequence[StreamResult]
    ) -> AsyncIterator[tuple[DaemonUnderLoad, Callable[[GroupChange], None]]]:
        """Under load. The second takes each change that is done; what clients saw of it is judged after the load."""
        changes: list[GroupChange] = []

        def done(change: GroupChange) -> None:
            changes.append(change)
            log_progress(
                f"  {change.kind}: {change.completed_at - change.started_at:.2f} s, {len(change.regroups)} regroups"
            )

        async with under_load(daemon, reference, RANKS, self.report.outcome) as deployment:
            try:
                yield deployment, done
            finally:
                self.report.changes += [measure_impact(change, deployment.load.timeline) for change in changes]

    async def _record_footprint(self, name: str, daemon: DaemonHandle) -> None:
        await asyncio.sleep(IDLE_S)
        assert daemon.process is not None
        self.report.footprints[name] = Footprint.from_processes(
            read_process_tree(daemon.process.pid), listening_inodes()
        )


def main(arguments: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(arguments)
    cycles = options.cycles or (QUICK_CYCLES if options.quick else CYCLES)
    pairs = cycles + 2 * (not options.quick) if options.wear else 0
    run = ElasticityBenchmark(ElasticityReport(), cycles, options.quick, pairs)
    return run_benchmark(run.report, run.run(), options.json)
