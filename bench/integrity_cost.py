"""Measure what the integrity checks cost while nothing fails.

One daemon runs with --integrity-checks on and one with off, and they serve the same requests in short alternating
rounds. Two starts of one daemon can differ by more than the checks cost, so this is repeated with new pairs, and ratios
are geometric means over the pairs, with their 95% confidence intervals. Those are usually wider than the target, so the
target applies to two direct measurements: the share of a busy rank's time that it reports for checksums and audits, and
the time added to each step, as a share of the daemon's step. On a GPU, the latter covers only the host.
"""

import argparse
import os
import sys
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from statistics import geometric_mean, median

from rich.table import Table

from bench.lib.cli import add_count, add_float, add_serve_args, log_progress, make_base_parser
from bench.lib.deployment import control_get
from bench.lib.metrics import parse_samples
from bench.lib.report import Report, Threshold, at_most, make_table, run_benchmark
from bench.lib.side_by_side import Cost, Workload, alternate, mean_ratio, run_with_both, serve_round
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.errors import ElasticError
from elastic_daemon.node.processes.launcher import CHILD_ENV_DEFAULTS
from elastic_daemon.settings.schema import BUNDLED_MODEL

MAX_COST_PERCENT = 0.5
WORKLOADS = {"1 stream": Workload(1, 32, 64), "16 streams": Workload(16, 32, 64)}
"""One stream has the shortest steps, in which a fixed cost weighs most."""
BUSY = WORKLOADS["16 streams"]
CHECKS_TIMEOUT_S = 600.0  # a large model has a long period


@dataclass(frozen=True)
class Round:
    pair: int
    workload: str
    on: Cost
    off: Cost


@dataclass(frozen=True)
class Counters:
    """The daemon's metrics at one time. Passes and their seconds are summed over the ranks."""

    at: float
    passes: float
    seconds: float
    period_s: float


@dataclass(frozen=True)
class GuardCost:
    guard_s: float
    step_s: float  # of a single engine


def percent_in_checks(first: Counters, last: Counters, ranks: int) -> float:
    return 100 * (last.seconds - first.seconds) / ranks / (last.at - first.at)


@dataclass
class CostReport(Report):
    rounds: list[Round] = field(default_factory=list)
    checks_percent: float | None = None
    period_s: float | None = None
    guard: dict[str, GuardCost] = field(default_factory=dict)

    def total_percent(self, workload: str) -> float | None:
        if self.checks_percent is None or (cost := self.guard.get(workload)) is None:
            return None
        return self.checks_percent + 100 * cost.guard_s / self.daemon_step_s(workload)

    def daemon_step_s(self, workload: str) -> float:
        return median(one.off.wall_s for one in self.rounds if one.workload == workload) / WORKLOADS[workload].output

    def pair_ratios(self, workload: str, measure: str) -> list[float]:
        """Return on / off for each pair of daemons. `measure` is a field of `Cost`."""
        ratios = defaultdict(list)
        for one in self.rounds:
            if one.workload == workload:
                ratios[one.pair].append(getattr(one.on, measure) / getattr(one.off, measure))
        return list(map(geometric_mean, ratios.values()))

    def thresholds(self) -> list[Threshold]:
        return [
            at_most(f"% in checks and guard, {name}", MAX_COST_PERCENT, self.total_percent(name)) for name in WORKLOADS
        ]

    def tables(self) -> list[Table | str]:
        ratios = make_table("on / off", "pairs", "CPU time", "wall time")
        for name in WORKLOADS:
            cpu, wall = (self.pair_ratios(name, measure) for measure in Cost._fields)
            if len(cpu) > 1:
                means = map(mean_ratio, (cpu, wall))
                ratios.add_row(name, str(len(cpu)), *(f"{mean:.4f} ± {error:.4f}" for mean, error in means))
        guard = make_table("each step", "added", "of the daemon's step", "of a single engine's step")
        for name, cost in self.guard.items():
            steps = self.daemon_step_s(name), cost.step_s
            shares = (f"{cost.guard_s / step_s:.2%} of {1e3 * step_s:.2f} ms" for step_s in steps)
            guard.add_row(name, f"{1e6 * cost.guard_s:.1f} µs", *shares)
        if self.checks_percent is None:
            return [ratios, guard]
        checks = f"checksums and audit: {self.checks_percent:.3f}% of a busy rank's time, period {self.period_s:.1f} s"
        return [ratios, guard, checks]


async def read_counters(daemon: DaemonHandle) -> Counters:
    text = (await control_get(daemon, "/metrics")).text
    names = ("checks_total", "check_seconds_total", "period_seconds")
    values = (sum(sample.value for sample in parse_samples(text, f"elastic_integrity_{name}")) for name in names)
    return Counters(time.monotonic(), *values)


async def serve_during_passes(daemon: DaemonHandle, passes: int) -> Counters:
    """Keep the daemon busy until its ranks have reported this many more passes."""
    first = last = await read_counters(daemon)
    while last.passes < first.passes + passes:
        if last.at - first.at > CHECKS_TIMEOUT_S:
            raise ElasticError(f"the ranks reported {last.passes - first.passes:g} of {passes} passes in time")
        await serve_round(daemon, BUSY, str(last.at))
        last = await read_counters(daemon)
    return last


async def measure(report: CostReport, args: argparse.Namespace) -> None:
    async def compare(pair: int, daemons: Mapping[bool, DaemonHandle]) -> None:
        async for name, on, off in alternate(daemons, WORKLOADS, args.seconds):
            report.rounds.append(Round(pair, name, on, off))
        if pair:
            return
        log_progress(f"  serving for {args.passes} passes")
        first = await serve_during_passes(daemons[True], args.ranks)  # ranks report only at the end of a pass
        last = await serve_during_passes(daemons[True], args.ranks * args.passes)
        report.checks_percent, report.period_s = percent_in_checks(first, last, args.ranks), last.period_s
        if (await read_counters(daemons[False])).passes:
            raise ElasticError("the daemon with --integrity-checks off has run checks")

    for pair in range(args.pairs):
        order = (False, True) if pair % 2 else (True, False)
        flags = {on: (args.model, *args.serve_args, "--integrity-checks", "on" if on else "off") for on in order}
        await run_with_both(report, "integrity checks", args.ranks, partial(compare, pair), flags)
    if report.problems:
        return
    log_progress("timing the logits guard")
    os.environ.update({**CHILD_ENV_DEFAULTS, **os.environ})  # as in a rank; torch reads them on import
    from bench.lib.guard_timing import time_guard

    for name, guard_s, step_s in time_guard(args.model, WORKLOADS):
        report.guard[name] = GuardCost(guard_s, step_s)


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("integrity_cost", __doc__)
    parser.add_argument("--model", default=str(BUNDLED_MODEL), help="default: the bundled model")
    add_count(parser, "--ranks", 2, "ranks of each daemon")
    add_count(parser, "--pairs", 12, "pairs of daemons")
    add_float(parser, "--seconds", 20.0, "duration of each pair's alternating rounds")
    add_count(parser, "--passes", 6, "passes over which the checks' share is measured")
    add_serve_args(parser, "extra flags for `elastic-daemon serve`; the guard is timed without them")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args, report = make_parser().parse_args(argv), CostReport()
    return run_benchmark(report, measure(report, args), args.json)


if __name__ == "__main__":
    sys.exit(main())
