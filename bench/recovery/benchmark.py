"""Measure how long a killed rank interrupts clients, compared with restarting stock vLLM.

The daemon serves the bundled model on four CPU ranks. Ranks get SIGKILL early and late in decoding, in prefill, while
idle just before requests arrive, two at once, and during another recovery. Every run is compared token for token with
a run without faults. Stock vLLM (data parallel size 2, expert parallelism, the same model and streams) then loses a
process too, and is restarted immediately: once from scratch, and once in a process that has already imported vLLM.
"""

import argparse
import asyncio
import math
from collections.abc import Sequence
from functools import partial

from bench.lib.cli import log_progress, make_base_parser, positive_int
from bench.lib.deployment import RUN_TIMEOUT_S, DaemonUnderLoad, run_reference, run_with_daemon, under_load
from bench.lib.group_changes import ChangeKind, Event, rank_excluded
from bench.lib.load_generator import FaultTrigger
from bench.lib.report import run_benchmark
from bench.recovery.kill_plan import RANKS, KillPhase, PlannedKill, plan_kills
from bench.recovery.report import RecoveryReport, evaluate_kill
from bench.recovery.stock_restart import StockResults, measure_stock_restarts
from elastic_daemon.cli.drill.daemon import DaemonHandle, open_rank_processes
from elastic_daemon.cli.drill.load import run_streams
from elastic_daemon.cli.drill.report import StreamResult

KILLS, QUICK_KILLS = 20, 4
STREAMS, TOKENS, QUICK_TOKENS = 16, 120, 60
KILL_AT_FRACTION = {
    KillPhase.EARLY_DECODE: 0.1,
    KillPhase.LATE_DECODE: 0.75,
    KillPhase.TWO_AT_ONCE: 0.4,
    KillPhase.DURING_RECOVERY: 0.4,
}
"""The fraction of all tokens after which the first signal is sent."""

SERVE_FLAGS = ("--restore", "off")
"""A restored rank would rejoin during the next measurement."""


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("recovery", __doc__)
    kills = f"total number of kills (default: {KILLS}, with --quick {QUICK_KILLS})"
    parser.add_argument("--kills", type=positive_int, metavar="N", help=kills)
    parser.add_argument("--no-stock", action="store_true", help="skip the comparison with stock vLLM")
    parser.add_argument("--quick", action="store_true", help="use fewer kills and shorter streams, and skip stock vLLM")
    return parser


async def measure(report: RecoveryReport, tokens: int, with_stock: bool) -> None:
    runs = plan_kills(report.kills)
    for run, faults in enumerate(runs, 1):
        name = f"run {run} of {len(runs)}: {', '.join(fault.phase for fault in faults)}"
        await run_with_daemon(report, name, RANKS, partial(_run_faults, report, faults, tokens), SERVE_FLAGS)
    if with_stock:
        report.stock = StockResults()
        await measure_stock_restarts(report.stock, STREAMS, tokens)


async def _run_faults(report: RecoveryReport, faults: Sequence[PlannedKill], tokens: int, daemon: DaemonHandle) -> None:
    reference = await run_reference(daemon, STREAMS, tokens)
    async with under_load(daemon, (), RANKS) as deployment:
        for fault in faults:
            await run_fault(report, fault, reference, deployment)
            gap_s, detections_s = report.faults[-1].gap_s, report.faults[-1].detections_s
            log_progress(f"  {fault.phase}, {fault.ranks}: longest wait {gap_s:.3f} s, detected after {detections_s} s")


async def run_fault(
    report: RecoveryReport, fault: PlannedKill, reference: Sequence[StreamResult], deployment: DaemonUnderLoad
) -> None:
    """Run all streams once, and kill the ranks of `fault` in its phase."""
    prompts, tokens, feed = [stream.prompt for stream in reference], reference[0].tokens, deployment.feed
    streams: list[StreamResult] = []
    due = KILL_AT_FRACTION.get(fault.phase, math.inf) * len(prompts) * tokens
    timed_by_tokens = fault.ranks if fault.phase is KillPhase.TWO_AT_ONCE else fault.ranks[:1]
    with open_rank_processes(await deployment.daemon.health(), fault.ranks) as victims:
        kills = {victim.rank: victim.kill for victim in victims}
        triggers = {
            rank: FaultTrigger(kills[rank], due if rank in timed_by_tokens else math.inf) for rank in fault.ranks
        }
        first, last = triggers[fault.ranks[0]], triggers[fault.ranks[-1]]

        def on_tokens(stream: int, count: int) -> None:
            for trigger in triggers.values():
                trigger.on_tokens(stream, count)

        async def kill_on_timer() -> None:
            if fault.phase is KillPhase.PREFILL:  # the requests have reached the engines, but have no token yet
                await asyncio.sleep(min(stream.arrivals[0] - stream.started for stream in reference) / 2)
                first()
            elif fault.phase is KillPhase.DURING_RECOVERY:
                await feed.wait_for("the first recovery", mark, recovery_started)
                await asyncio.sleep(fault.delay_s)
                last()

        async def stream_and_kill() -> float:
            if fault.phase is KillPhase.IDLE:
                first()
                await asyncio.sleep(fault.delay_s)
            async with asyncio.timeout(RUN_TIMEOUT_S):
                streaming = run_streams(deployment.daemon.url, prompts, tokens, on_tokens)
                results, _ = await asyncio.gather(streaming, kill_on_timer())
            streams.extend(results)
            return first.fired_at

        def recovery_started(events: Sequence[Event]) -> bool:
            return any(event["event"] == "recovery_started" for event in events)

        def all_excluded(events: Sequence[Event]) -> bool:
            return all(rank_excluded(rank)(events) for rank in fault.ranks)

        mark, survivors = feed.mark(), deployment.ranks - len(fault.ranks)
        change = await deployment.measure_change(
            ChangeKind.LOSS, stream_and_kill, str(fault), all_excluded, ranks_after=survivors
        )
        deployment.ranks = survivors
    report.outcome.record_all(reference, streams)
    report.faults.append(evaluate_kill(fault, triggers, reference, streams, deployment.events(), change))


def main(argv: Sequence[str] | None = None) -> int:
    args = make_parser().parse_args(argv)
    report = RecoveryReport(kills=args.kills or (QUICK_KILLS if args.quick else KILLS))
    work = measure(report, QUICK_TOKENS if args.quick else TOKENS, with_stock=not (args.no_stock or args.quick))
    return run_benchmark(report, work, args.json)
