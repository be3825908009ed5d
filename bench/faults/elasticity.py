"""Measure the client impact of rejoins, GPU replacement and scaling, and check for leaks.

A daemon with four CPU ranks serves streams continuously. Ranks are killed and rejoin, GPUs are lost and replaced by a
spare or a new one, and the group is scaled. Every stream is compared token for token with a run without faults, and the
resources of the daemon's processes with those at the start. --wear also measures throughput before and after all
changes, alternating with an unchanged control daemon, whose idle processes slightly lengthen all pauses.
"""

import argparse
import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass

from bench.faults.elasticity_report import BASELINE_WINDOW_S, ElasticityReport, ThroughputPairs
from bench.lib.cli import log_progress, positive_int
from bench.lib.deployment import (
    MANY_EXCLUSIONS_FLAGS,
    DaemonUnderLoad,
    get_master_pid,
    run_reference,
    run_with_daemon,
    under_load,
)
from bench.lib.group_changes import BASELINE_S, ChangeKind, GroupChange, measure_impact
from bench.lib.load_generator import STAGGER_S, Window, tokens_per_s
from bench.lib.process_stats import Footprint, listening_inodes, read_process_tree
from bench.lib.report import Scenario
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
"""The idle time before a footprint is taken, in which the resources of requests are released."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    cycles = f"changes of each kind, and twice as many rejoins (default: {CYCLES}, with --quick {QUICK_CYCLES})"
    parser.add_argument("--cycles", type=positive_int, metavar="N", help=cycles)
    parser.add_argument("--wear", action="store_true", help="compare throughput before and after all changes")
    parser.add_argument("--quick", action="store_true", help="use fewer cycles and shorter windows")


@dataclass
class ElasticityBenchmark:
    report: ElasticityReport
    cycles: int
    quick: bool = False
    pairs: int = 0  # pairs of throughput measurements, before and after all changes

    async def run(self) -> None:
        await run_with_daemon(self.report, "with spare GPUs", RANKS, self._run_with_spares, SERVE_FLAGS_WITH_SPARES)
        await run_with_daemon(self.report, "without spare GPUs", RANKS, self._run_without_spares, SERVE_FLAGS)

    async def _run_with_spares(self, daemon: DaemonHandle) -> None:
        reference = await run_reference(daemon, STREAMS, TOKENS)
        if not self.pairs:
            await self._run_changes(daemon, reference)
            return
        with ProgressDisplay(make_console(stderr=True)) as display:
            async with start_daemon(RANKS, display, SERVE_FLAGS_WITH_SPARES) as control:
                await self._compare_throughput(daemon, control, reference, self.report.before)
                await self._run_changes(daemon, reference)
                await self._compare_throughput(daemon, control, reference, self.report.after)

    async def _run_changes(self, daemon: DaemonHandle, reference: Sequence[StreamResult]) -> None:
        await self._measure_baseline(daemon, reference)
        await self._record_footprint("at the start", daemon)
        async with self._under_load(daemon, reference) as (deployment, record):
            for cycle in range(self.cycles if self.quick else 2 * self.cycles):
                record(await deployment.signal_rank(cycle % RANKS))
            for cycle in range(1 if self.quick else SPARE_GPUS):
                record(await deployment.fail_over_to_spare((cycle + 1) % RANKS))
        await self._record_footprint("after kills and rejoins", daemon)
        async with self._under_load(daemon, reference) as (deployment, record):
            for _ in range(self.cycles):
                record(await deployment.scale(ChangeKind.SCALE_DOWN, RANKS - 1))
                record(await deployment.scale(ChangeKind.SCALE_UP, RANKS))
            for _ in range(self.cycles):
                record(await deployment.scale(ChangeKind.SCALE_SEQUENCE, 2, MAX_RANKS, RANKS))
        await self._record_footprint("after scaling by hand", daemon)

    async def _run_without_spares(self, daemon: DaemonHandle) -> None:
        reference = await run_reference(daemon, STREAMS, TOKENS)
        async with self._under_load(daemon, reference) as (deployment, record):
            for cycle in range(max(1, self.cycles // 2)):
                record(await deployment.replace_gpu(cycle % RANKS))

    async def _measure_baseline(self, daemon: DaemonHandle, reference: Sequence[StreamResult]) -> None:
        async with under_load(daemon, reference, RANKS, self.report.outcome) as deployment:
            await asyncio.sleep(BASELINE_S + STREAMS * STAGGER_S)
            since = time.monotonic()
            await asyncio.sleep(8.0 if self.quick else 20.0)
            window = Window(since, time.monotonic())
        self.report.calm = deployment.load.timeline.max_gaps(window, BASELINE_WINDOW_S)

    async def _compare_throughput(
        self, changed: DaemonHandle, control: DaemonHandle, reference: Sequence[StreamResult], pairs: ThroughputPairs
    ) -> None:
        """Measure in the order A B B A, so that drift affects both daemons equally."""
        log_progress(f"comparing throughput with the control daemon, {self.pairs} times")
        for daemon in (changed, control):  # warm up
            await self._measure_throughput(daemon, reference)
        for index in range(self.pairs):
            step = -1 if index % 2 else 1
            rates = [await self._measure_throughput(daemon, reference) for daemon in (changed, control)[::step]]
            changed_rate, control_rate = rates[::step]
            pairs.append((changed_rate, control_rate))

    async def _measure_throughput(self, daemon: DaemonHandle, reference: Sequence[StreamResult]) -> float:
        streams = await run_streams(daemon.url, [stream.prompt for stream in reference], TOKENS)
        self.report.outcome.record_all(reference, streams)
        return tokens_per_s(streams)

    @contextlib.asynccontextmanager
    async def _under_load(
        self, daemon: DaemonHandle, reference: Sequence[StreamResult]
    ) -> AsyncIterator[tuple[DaemonUnderLoad, Callable[[GroupChange], None]]]:
        """Also yield a function that records a change. Impacts are computed at the end, not to delay the clients."""
        changes: list[GroupChange] = []

        def record(change: GroupChange) -> None:
            changes.append(change)
            seconds = change.completed_at - change.started_at
            log_progress(f"  {change.kind}: {seconds:.2f} s, {len(change.regroups)} regroups")

        async with under_load(daemon, reference, RANKS, self.report.outcome) as deployment:
            try:
                yield deployment, record
            finally:
                self.report.changes += [measure_impact(change, deployment.load.timeline) for change in changes]

    async def _record_footprint(self, name: str, daemon: DaemonHandle) -> None:
        await asyncio.sleep(IDLE_S)
        processes = read_process_tree(get_master_pid(daemon))
        self.report.footprints[name] = Footprint.from_processes(processes, listening_inodes())


def prepare(args: argparse.Namespace) -> Scenario:
    cycles = args.cycles or (QUICK_CYCLES if args.quick else CYCLES)
    pairs = cycles + 2 * (not args.quick) if args.wear else 0
    benchmark = ElasticityBenchmark(ElasticityReport(), cycles, args.quick, pairs)
    return benchmark.report, benchmark.run()
