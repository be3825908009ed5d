"""Measure how fast the daemon detects each kind of fault, and how fast the survivors serve again.

Each daemon has six CPU ranks, a real watchdog and simulated GPUs, and serves streams while one rank or GPU after
another fails. The report gives the percentiles of each time and its target.
"""

import argparse
import itertools
import signal
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from typing import Any, NamedTuple

from rich.table import Table

from bench.lib.cli import add_count, log_progress
from bench.lib.deployment import FREQUENT_FAULTS_FLAGS, run_reference, run_with_daemon, under_load
from bench.lib.report import Report, Scenario, Threshold, at_most, percentile_table, ratio_to_baseline
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.cli.drill.report import percentile
from watchdog.heartbeat.layout import Phase
from watchdog.heartbeat.progress import IntervalPolicy, SilenceLimits
from watchdog.nvml.monitor import NvmlPolicy
from watchdog.service import TICK_INTERVAL_S
from watchdog.simulator import Simulator

RANKS, SURVIVE_LOSSES = 6, 4
"""Lost ranks are not restored, so each daemon lasts for four trials."""
STREAMS, TOKENS = 8, 80
SERVE_FLAGS = ("--survive-losses", str(SURVIVE_LOSSES), "--restore", "off", *FREQUENT_FAULTS_FLAGS)


class Fault(StrEnum):
    DEATH = "death"
    CRASH = "crash"
    XID = "xid"
    LOST = "lost"
    WEDGED = "wedged"
    STOPPED_DECODE = "stopped-decode"
    STOPPED_IDLE = "stopped-idle"


SIGNALS = {
    Fault.DEATH: signal.SIGKILL,
    Fault.CRASH: signal.SIGSEGV,
    Fault.WEDGED: signal.SIGSTOP,
    Fault.STOPPED_DECODE: signal.SIGSTOP,
    Fault.STOPPED_IDLE: signal.SIGSTOP,
}
GPU_FAULTS: Mapping[Fault, Callable[[Simulator, str], None]] = {
    Fault.XID: lambda simulator, gpu: simulator.xid(gpu, 79),
    Fault.LOST: Simulator.lose,
}

POLL_LATENCY_S = NvmlPolicy().interval + TICK_INTERVAL_S
HEARTBEAT_LATENCY_S = SilenceLimits(IntervalPolicy()).limit_s(Phase.DECODE) + TICK_INTERVAL_S
WEDGED_LATENCY_S = max(POLL_LATENCY_S + NvmlPolicy().wedged_after_s, HEARTBEAT_LATENCY_S)


class Measurement(NamedTuple):
    fault: Fault
    label: str
    key: str  # in a trial
    timers_s: float  # the part that the watchdog's timers take on any machine
    max_ratio: float  # the target for the rest, relative to the maximum ITL without faults


MEASUREMENTS = (
    Measurement(Fault.DEATH, "SIGKILL to exclusion", "detect_s", 0.0, 1.0),
    Measurement(Fault.CRASH, "SIGSEGV to exclusion", "detect_s", 0.0, 1.0),
    Measurement(Fault.XID, "Xid 79 to verdict", "verdict_s", 0.0, 1.0),
    Measurement(Fault.XID, "Xid 79 to first token from survivors", "first_token_s", 0.0, 10.0),
    Measurement(Fault.LOST, "lost GPU to verdict", "verdict_s", POLL_LATENCY_S, 5.0),
    Measurement(Fault.WEDGED, "wedged driver and rank to verdict", "verdict_s", WEDGED_LATENCY_S, 5.0),
    Measurement(Fault.STOPPED_DECODE, "SIGSTOP in decode to verdict", "verdict_s", HEARTBEAT_LATENCY_S, 10.0),
    Measurement(Fault.STOPPED_IDLE, "SIGSTOP while idle to verdict", "verdict_s", HEARTBEAT_LATENCY_S, 10.0),
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_count(parser, "--trials", 20, "trials per fault")


def batch_faults(trials: int) -> Iterator[list[Fault]]:
    """Cycle through the faults `trials` times, in batches that one daemon survives."""
    faults = itertools.chain.from_iterable(itertools.repeat(Fault, trials))
    while batch := list(itertools.islice(faults, SURVIVE_LOSSES)):
        yield batch


@dataclass
class DetectionReport(Report):
    trials: list[dict[str, Any]] = field(default_factory=list)  # `summarize_trial` plus "fault"
    calm: list[float] = field(default_factory=list)  # the maximum ITL of each daemon's reference run

    def _times(self, fault: Fault, key: str) -> list[float | None]:
        return [trial[key] for trial in self.trials if trial["fault"] == fault]

    def thresholds(self) -> list[Threshold]:
        targets = []
        for fault, label, key, timers_s, max_ratio in MEASUREMENTS:
            if times := self._times(fault, key):
                observed = [seconds for seconds in times if seconds is not None]
                excess_s = max(0.0, percentile(observed, 0.99) - timers_s) if observed == times else None
                what = f"{label}: p99{f' beyond {timers_s:.2f} s' if timers_s else ''} / baseline max ITL"
                targets.append(at_most(what, max_ratio, ratio_to_baseline(excess_s, self.calm)))
        return targets

    def failures(self) -> list[str]:
        failures = [*super().failures(), *(str(target) for target in self.thresholds() if not target.met)]
        for trial in self.trials:
            if trial["excluded"] != [trial["rank"]]:
                failures.append(f"{trial['fault']} of rank {trial['rank']}: excluded {trial['excluded']}")
        return failures

    def tables(self) -> list[Table | str]:
        rows = {label: list(filter(None, self._times(fault, key))) for fault, label, key, *_ in MEASUREMENTS}
        return [percentile_table("detection time", {**rows, "baseline max ITL": self.calm})]


async def measure(report: DetectionReport, trials: int) -> None:
    for run, batch in enumerate(batch_faults(trials), 1):
        await run_with_daemon(report, f"run {run}", RANKS, partial(_inject_faults, report, batch), SERVE_FLAGS)


async def _inject_faults(report: DetectionReport, faults: Sequence[Fault], daemon: DaemonHandle) -> None:
    reference = await run_reference(daemon, STREAMS, TOKENS)
    report.calm.append(max(stream.longest_gap() for stream in reference))
    for ranks, fault in zip(range(RANKS, 0, -1), faults, strict=False):
        clients = reference if fault is not Fault.STOPPED_IDLE else ()
        async with under_load(daemon, clients, ranks, report.outcome) as deployment:
            rows = [row for row in (await deployment.wait_for_watchdog())["ranks"] if row["state"] == "active"]
            rank, gpu = max((int(row["rank"]), str(row["gpu"])) for row in rows)
            if fault is Fault.WEDGED:  # the rank also gets SIGSTOP, because a simulated GPU does not block it
                await deployment.simulate(Simulator.hang, gpu)
            if fault in SIGNALS:
                change = await deployment.signal_rank(rank, SIGNALS[fault], permanent=True)
            else:
                inject = partial(deployment.simulate, GPU_FAULTS[fault], gpu)
                change = await deployment.fail_rank(rank, inject, f"{fault} of rank {rank}", permanent=True)
            report.trials.append({"fault": fault, **deployment.summarize_trial(rank, change)})
        times = {name: report.trials[-1][name] for name in ("verdict_s", "detect_s", "first_token_s")}
        log_progress(f"  {fault} of rank {rank}: {times}")


def prepare(args: argparse.Namespace) -> Scenario:
    report = DetectionReport()
    return report, measure(report, args.trials)
