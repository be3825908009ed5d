"""How long a lost rank interrupts clients, beside stock vLLM that has to be restarted.

Our daemon serves the bundled model on four CPU ranks. Ranks are killed with SIGKILL: early and late in decoding, in
prefill, idle just before requests arrive, two at once, and one more during the recovery of the first. Each run is
compared token for token with an undisturbed run of the same daemon. Stock vLLM (data-parallel 2, expert parallelism,
same model and streams) then loses a process too, and an ideal supervisor restarts it at once: from nothing, and in a
process that had imported vLLM beforehand.
"""

from __future__ import annotations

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
"""Of all tokens, when the first signal is sent."""

SERVE_FLAGS = ("--restore", "off")
"""What comes back would be there for the next kill of the same life, and its return would fall into it."""


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("recovery", __doc__)
    parser.add_argument(
        "--kills", type=positive_int, metavar="N", help=f"SIGKILLs in all ({KILLS}, quick {QUICK_KILLS})"
    )
    parser.add_argument("--no-stock", action="store_true", help="leave out the comparison with stock vLLM")
    parser.add_argument("--quick", action="store_true", help="few kills, short streams, no stock vLLM")
    return parser


async def measure(report: RecoveryReport, tokens: int, with_stock: bool) -> None:
    lives = plan_kills(report.kills)
    for number, faults in enumerate(lives, 1):
        name = f"life {number} of {len(lives)}: {', '.join(fault.phase for fault in faults)}"
        await run_with_daemon(report, name, RANKS, partial(_run_faults, report, faults, tokens), SERVE_FLAGS)
    if with_stock:
        report.stock = StockResults()
        await measure_stock_restarts(report.stock, STREAMS, tokens)


async def _run_faults(report: RecoveryReport, faults: Sequence[PlannedKill], tokens: int, daemon: DaemonHandle) -> None:
    reference = await run_reference(daemon, STREAMS, tokens)
    async with under_load(daemon, (), RANKS) as deployment:
        for fault in faults:
            await run_fault(report, fault, reference, deployment)
            one = report.faults[-1]
            log_progress(
                f"  {fault.phase}, {fault.ranks}: longest wait {one.gap_s:.3f} s, detected after {one.detections_s} s"
            )


async def run_fault(
    report: RecoveryReport, fault: PlannedKill, reference: Sequence[StreamResult], deployment: DaemonUnderLoad
) -> None:
    """One run of all streams, with the signals of one fault."""
    prompts, tokens, feed = [one.prompt for one in reference], reference[0].tokens, deployment.feed
    streams: list[StreamResult] = []
    with open_rank_processes(await deployment.daemon.health(), fault.ranks) as victims:
        by_rank = {victim.rank: victim for victim in victims}
        due = KILL_AT_FRACTION[fault.phase] * len(prompts) * tokens if fault.phase in KILL_AT_FRACTION else math.inf
        strikes = {
            rank: FaultTrigger(
                by_rank[rank].kill, due if rank == fault.ranks[0] or fault.phase is KillPhase.TWO_AT_ONCE else math.inf
            )
            for rank in fault.ranks
        }
        first, last = strikes[fault.ranks[0]], strikes[fault.ranks[-1]]

        def token(stream: int, count: int) -> None:
            for strike in strikes.values():
                strike.on_tokens(stream, count)

        async def strike_beside() -> None:
            if fault.phase is KillPhase.PREFILL:  # requests have reached the engines, and none has its first token
                await asyncio.sleep(min(stream.arrivals[0] - stream.started for stream in reference) / 2)
                first()
            elif fault.phase is KillPhase.DURING_RECOVERY:
                await feed.wait_for("the first recovery", mark, started)
                await asyncio.sleep(fault.delay_s)
                last()

        async def act() -> float:
            if fault.phase is KillPhase.IDLE:
                first()
                await asyncio.sleep(fault.delay_s)
            async with asyncio.timeout(RUN_TIMEOUT_S):
                found, _ = await asyncio.gather(
                    run_streams(deployment.daemon.url, prompts, tokens, token), strike_beside()
                )
            streams.extend(found)
            return first.fired_at

        def started(events: Sequence[Event]) -> bool:
            return any(event["event"] == "recovery_started" for event in events)

        def over(events: Sequence[Event]) -> bool:
            return all(rank_excluded(rank)(events) for rank in fault.ranks)

        mark, left = feed.mark(), deployment.ranks - len(fault.ranks)
        change = await deployment.measure_change(ChangeKind.LOSS, act, str(fault), over, ranks_after=left)
        deployment.ranks = left
    for expected, actual in zip(reference, streams, strict=True):
        report.outcome.record(expected, actual)
    report.faults.append(evaluate_kill(fault, strikes, reference, streams, deployment.events(), change))


def main(arguments: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(arguments)
    report = RecoveryReport(kills=options.kills or (QUICK_KILLS if options.quick else KILLS))
    tokens = QUICK_TOKENS if options.quick else TOKENS
    with_stock = not (options.no_stock or options.quick)
    return run_benchmark(report, measure(report, tokens, with_stock), options.json)
