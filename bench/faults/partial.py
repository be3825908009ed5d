"""Measure what clients pay for a broken link, and for a rank that is slow, stalls or breaks its connections.

For links, a head without ranks has three worker nodes in network namespaces, which needs root and nftables. For ranks,
a daemon with three ranks gets one fault, and its throughput 30 s later is compared with that after a manual drain.
"""

import argparse
import asyncio
import contextlib
import json
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from typing import Any

from rich.table import Table

from bench.lib.cli import log_progress
from bench.lib.deployment import (
    CHANGE_TIMEOUT_S,
    DaemonUnderLoad,
    run_reference,
    run_with_daemon,
    under_load,
    wait_until_serving,
)
from bench.lib.group_changes import Event
from bench.lib.link_faults import LinkFault, break_links
from bench.lib.load_generator import Window
from bench.lib.noise import throttle_process
from bench.lib.report import Report, Scenario, Threshold, at_least, at_most
from bench.lib.worker_nodes import WorkerNode, can_create_nodes, start_workers
from elastic_daemon.cli.drill.daemon import DaemonHandle
from watchdog.simulator import Simulator, Throttle

RANKS, STREAMS, TOKENS = 3, 9, 120
OUTAGE_S, DRAINED_WITHIN_S, SAMPLE_S = 8.0, 30.0, 6.0


class RankFault(StrEnum):
    SLOW = "a tenth of its speed, with a hardware slowdown"
    STALLS = "stalls for 0.9 s in every 2 s, with --drain-slow-ranks"
    FLAKY = "breaks its connections once a second"


@dataclass
class PartialReport(Report):
    links: list[dict[str, Any]] = field(default_factory=list)
    ranks: list[dict[str, Any]] = field(default_factory=list)

    def thresholds(self) -> list[Threshold]:
        probed = [row for row in self.links if row["fault"] != LinkFault.COLLECTIVES]
        cut = [row for row in probed if row["fault"] != LinkFault.LOSSY]  # the others return after a backoff
        return [
            *(at_most(f"{row['fault']}: pause in s", 4.0, row["pause_s"]) for row in probed),
            *(at_most(f"{row['fault']}: full size again in s", 2.0, row["rejoin_s"]) for row in cut),
            *(at_least(f"{row['fault']}: throughput / manual drain", 0.9, row["ratio"]) for row in self.ranks),
        ]

    def tables(self) -> list[Table | str]:
        tables: list[Table | str] = []
        for rows in filter(None, (self.links, self.ranks)):
            tables.append(table := Table(*rows[0]))
            for row in rows:
                table.add_row(*(f"{value:.2f}" if isinstance(value, float) else str(value) for value in row.values()))
        return tables


def find_removed(events: Sequence[Event]) -> set[int]:
    return {event["rank"] for event in events if event["event"] in ("rank_parked", "rank_excluded")}


async def measure_links(
    report: PartialReport, faults: Sequence[LinkFault], nodes: Sequence[WorkerNode], daemon: DaemonHandle
) -> None:
    async with under_load(daemon, await run_reference(daemon, STREAMS, TOKENS), RANKS, report.outcome) as deployment:
        for index, fault in enumerate(faults):
            await asyncio.sleep(SAMPLE_S / 2)
            before, mark, began = (await daemon.health())["ranks"], deployment.feed.mark(), time.monotonic()
            victim = before[index % RANKS]
            (node,) = (node for node in nodes if node.name == victim["host"])
            break_links(fault, node, nodes)
            await deployment.feed.wait_for(fault, mark, lambda events: bool(find_removed(events)))
            await asyncio.sleep(OUTAGE_S)
            node.pass_all()
            healed = time.monotonic()
            await wait_until_serving(daemon, RANKS)
            rejoin_s, removed = time.monotonic() - healed, find_removed(deployment.feed.since(mark))
            is_kept = [row["pids"] for row in (await daemon.health())["ranks"]] == [row["pids"] for row in before]
            if len(removed) > 1 or (removed != {victim["rank"]} and fault is not LinkFault.ONE_PEER):
                report.problems.append(f"rank {victim['rank']} {fault}, but {sorted(removed)} left")
            pause_s = deployment.load.timeline.max_gap(Window(began, time.monotonic()))
            report.links.append({"fault": fault, "pause_s": pause_s, "rejoin_s": rejoin_s, "same processes": is_kept})
            log_progress(f"  {report.links[-1]}")
            for rank in removed:  # or the trials would add up to a node that keeps failing
                await daemon.post(f"/ranks/{rank}/release", {}, CHANGE_TIMEOUT_S)


async def sample_throughput(deployment: DaemonUnderLoad) -> float:
    await asyncio.sleep(SAMPLE_S / 3)
    began = time.monotonic()
    await asyncio.sleep(SAMPLE_S)
    return deployment.load.timeline.throughput(Window(began, time.monotonic()))


async def measure_rank(report: PartialReport, fault: RankFault, daemon: DaemonHandle) -> None:
    reference = await run_reference(daemon, STREAMS, TOKENS // 4)
    async with under_load(daemon, reference, RANKS, report.outcome) as deployment, contextlib.AsyncExitStack() as stack:
        row, began = (await daemon.health())["ranks"][1], time.monotonic()
        if fault is RankFault.SLOW:
            await deployment.simulate(partial(Simulator.throttle, reason=Throttle.HW_SLOWDOWN), row["gpu"])
            await stack.enter_async_context(throttle_process(row["pids"][0], 0.009, 0.001))
        elif fault is RankFault.STALLS:
            await stack.enter_async_context(throttle_process(row["pids"][0], 0.9, 1.1))
        await wait_until_serving(daemon, RANKS - 1)
        removed_s = time.monotonic() - began
        automatic = await sample_throughput(deployment)
        await stack.aclose()
        await daemon.post("/ranks/1/exclude", {}, CHANGE_TIMEOUT_S)
        ratio = automatic / await sample_throughput(deployment)
        if removed_s > DRAINED_WITHIN_S or not find_removed(deployment.feed.since(0)) <= {1}:
            report.problems.append(f"{fault}: {find_removed(deployment.feed.since(0))} left after {removed_s:.0f} s")
        report.ranks.append({"fault": fault, "removed_s": removed_s, "ratio": ratio})
        log_progress(f"  {report.ranks[-1]}")


async def measure(report: PartialReport, names: Sequence[str]) -> None:
    if links := [fault for fault in LinkFault if fault.name.lower() in names]:
        if not can_create_nodes():
            return report.problems.append("link faults need root, and the programs ip, nft and unshare")
        with start_workers(RANKS) as (nodes, flags):
            await run_with_daemon(report, "links", RANKS, partial(measure_links, report, links, nodes), flags)
    for fault in (fault for fault in RankFault if fault.name.lower() in names):
        spec = {"rank": 1, "every_s": 1.0, "after_steps": 2} if fault is RankFault.FLAKY else None
        os.environ["ELASTIC_FAULT_LINKS"] = json.dumps(spec)
        flags = ["--survive-losses", "1", *(["--drain-slow-ranks"] if fault is RankFault.STALLS else [])]
        await run_with_daemon(report, fault, RANKS, partial(measure_rank, report, fault), flags)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    names = [fault.name.lower() for fault in (*LinkFault, *RankFault)]
    parser.add_argument("--faults", nargs="+", choices=names, default=names, metavar="NAME", help=", ".join(names))


def prepare(args: argparse.Namespace) -> Scenario:
    report = PartialReport()
    return report, measure(report, args.faults)
