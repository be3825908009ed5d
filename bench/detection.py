"""How fast the daemon sees a fault, and how fast survivors serve again.

Starts real daemons with six CPU ranks, real watchdogs and simulated GPUs, under a load of streams, and breaks one rank
or GPU after the other. Prints the spread of each time beside the bar that it is held to.
"""

from __future__ import annotations

import argparse
import itertools
import signal
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from typing import Any

from rich.table import Table

from bench.lib.cli import log_progress, make_base_parser, positive_int
from bench.lib.deployment import run_reference, run_with_daemon, under_load
from bench.lib.report import Report, Threshold, percentile_table, ratio_to_baseline, run_benchmark
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.cli.drill.report import percentile
from watchdog.heartbeat.layout import Phase
from watchdog.heartbeat.progress import IntervalPolicy, SilenceLimits
from watchdog.nvml.monitor import NvmlPolicy
from watchdog.service import TICK_INTERVAL_S
from watchdog.simulator import Simulator

RANKS, SURVIVE_LOSSES = 6, 4
"""Four trials in one life of a daemon: lost capacity does not come back."""
STREAMS, TOKENS = 8, 80
SERVE_FLAGS = (
    *("--survive-losses", str(SURVIVE_LOSSES)),
    *("--restore", "off"),
    "--watchdog-flags=--max-exclusions 100 --repeat-restarts 0",
)
"""The breaker would stop after a few exclusions, as it should."""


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
GPU_FAULTS: Mapping[Fault, Callable[[str, Simulator], None]] = {
    Fault.XID: lambda gpu, simulator: simulator.xid(gpu, 79),
    Fault.LOST: lambda gpu, simulator: simulator.lose(gpu),
    Fault.WEDGED: lambda gpu, simulator: simulator.hang(gpu),
}

POLL_LATENCY_S = NvmlPolicy().interval + TICK_INTERVAL_S
WEDGED_LATENCY_S = POLL_LATENCY_S + NvmlPolicy().wedged_after_s
HEARTBEAT_LATENCY_S = SilenceLimits(IntervalPolicy()).limit_s(Phase.DECODE) + TICK_INTERVAL_S

MEASUREMENTS = (
    (Fault.DEATH, "SIGKILL until the rank is excluded", "detect_s", 0.0, 1.0),
    (Fault.CRASH, "SIGSEGV until the rank is excluded", "detect_s", 0.0, 1.0),
    (Fault.XID, "Xid 79 until the verdict", "verdict_s", 0.0, 1.0),
    (Fault.XID, "Xid 79 until the first token from survivors", "first_token_s", 0.0, 10.0),
    (Fault.LOST, "lost GPU until the verdict", "verdict_s", POLL_LATENCY_S, 5.0),
    (
        Fault.WEDGED,
        "wedged driver and rank until the verdict",
        "verdict_s",
        max(WEDGED_LATENCY_S, HEARTBEAT_LATENCY_S),
        5.0,
    ),
    (Fault.STOPPED_DECODE, "SIGSTOP in decode until the verdict", "verdict_s", HEARTBEAT_LATENCY_S, 10.0),
    (Fault.STOPPED_IDLE, "SIGSTOP, idle, until the verdict", "verdict_s", HEARTBEAT_LATENCY_S, 10.0),
)
"""What is measured of each fault; the seconds that the watchdog's timers take of it on any machine; and what the rest
may take, in longest waits of an undisturbed run."""


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("detection", __doc__)
    parser.add_argument("--trials", type=positive_int, default=20, metavar="N", help="of each fault (default: 20)")
    return parser


def batch_faults(trials: int) -> Iterator[list[Fault]]:
    """All trials, the faults in turn, as many for each life of a daemon as it survives."""
    left = itertools.chain.from_iterable(itertools.repeat(Fault, trials))
    while batch := list(itertools.islice(left, SURVIVE_LOSSES)):
        yield batch


@dataclass
class DetectionReport(Report):
    """`trials`: as `Deployment.trial` gives them, each with its `fault`. `calm`: of each life, the longest that a
    client waited for a token in the undisturbed run."""

    trials: list[dict[str, Any]] = field(default_factory=list)
    calm: list[float] = field(default_factory=list)

    def _times(self, fault: Fault, name: str) -> list[float | None]:
        return [trial[name] for trial in self.trials if trial["fault"] == fault]

    def thresholds(self) -> list[Threshold]:
        found = []
        for fault, what, name, timers_s, bar in MEASUREMENTS:
            if times := self._times(fault, name):
                seen = [time for time in times if time is not None]
                rest_s = max(0.0, percentile(seen, 0.99) - timers_s) if seen == times else None
                beyond = f" beyond {timers_s:.2f} s" if timers_s else ""
                found.append(
                    Threshold(
                        f"{what}: p99{beyond} / undisturbed wait", "<=", bar, ratio_to_baseline(rest_s, self.calm)
                    )
                )
        return found

    def failures(self) -> list[str]:
        found = [*super().failures(), *(str(bar) for bar in self.thresholds() if not bar.met)]
        for trial in self.trials:
            if trial["excluded"] != [trial["rank"]]:
                found.append(f"{trial['fault']} of rank {trial['rank']}: excluded {trial['excluded']}")
        return found

    def tables(self) -> list[Table | str]:
        rows = {what: [one for one in self._times(fault, name) if one] for fault, what, name, *_ in MEASUREMENTS}
        return [percentile_table("faults are seen", {**rows, "longest wait for a token, undisturbed": self.calm})]


async def measure(report: DetectionReport, trials: int) -> None:
    for number, batch in enumerate(batch_faults(trials), 1):
        await run_with_daemon(report, f"life {number}", RANKS, partial(_inject_faults, report, batch), SERVE_FLAGS)


async def _inject_faults(report: DetectionReport, faults: Sequence[Fault], daemon: DaemonHandle) -> None:
    reference = await run_reference(daemon, STREAMS, TOKENS)
    report.calm.append(max(stream.longest_gap() for stream in reference))
    for ranks, fault in zip(range(RANKS, 0, -1), faults, strict=False):
        clients = reference if fault is not Fault.STOPPED_IDLE else ()
        async with under_load(daemon, clients, ranks, report.outcome) as deployment:
            rows = [row for row in (await deployment.wait_for_watchdog())["ranks"] if row["state"] == "active"]
            rank, gpu = max((int(row["rank"]), str(row["gpu"])) for row in rows)
            if fault is Fault.WEDGED:  # and its rank with it, which on a simulated GPU would compute on, and stay
                await deployment.simulator_action(partial(GPU_FAULTS[fault], gpu))()
            if fault in SIGNALS:
                change = await deployment.signal_rank(rank, SIGNALS[fault], permanent=True)
            else:
                act = deployment.simulator_action(partial(GPU_FAULTS[fault], gpu))
                change = await deployment.fail_rank(rank, act, f"{fault} of rank {rank}", permanent=True)
            report.trials.append({"fault": fault, **deployment.summarize_trial(rank, change)})
        times = {name: report.trials[-1][name] for name in ("verdict_s", "detect_s", "first_token_s")}
        log_progress(f"  {fault} of rank {rank}: {times}")


def main(arguments: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(arguments)
    report = DetectionReport()
    return run_benchmark(report, measure(report, options.trials), options.json)


if __name__ == "__main__":
    sys.exit(main())
