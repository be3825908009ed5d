"""Measure what the KV pool costs while nothing fails, with short and with long prompts.

One daemon runs with the pool and one without. They serve the same requests in short alternating rounds, so that both
see the same noise. The cost is the CPU time of the rank processes per token, which other processes disturb less than
they do throughput. Ratios are geometric means over the rounds, with their 95% confidence intervals.
"""

import argparse
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median

from rich.table import Table

from bench.lib.cli import add_count, add_float, add_serve_args, make_base_parser
from bench.lib.kv_pool import POOL_FLAGS, check_pool, long_context_model
from bench.lib.report import Report, Threshold, at_most, make_table, run_benchmark
from bench.lib.side_by_side import MIN_ROUNDS, Cost, Workload, alternate, mean_ratio, run_with_both
from elastic_daemon.cli.drill.daemon import DaemonHandle

MAX_COST_RATIO = 1.02
POOL_SIZE_FLAGS = ("--kv-pool-size", "0.25")
"""With `auto`, a single rank would get no pool."""


WORKLOADS = {"short": Workload(8, 32, 32), "long": Workload(2, 1024, 32)}
"""Short requests bypass the pool. Long ones are mostly prefill, which fills blocks at the highest rate."""


@dataclass(frozen=True)
class Round:
    workload: str
    pool: Cost
    off: Cost


@dataclass
class CostReport(Report):
    rounds: list[Round] = field(default_factory=list)

    def by_workload(self) -> dict[str, list[Round]]:
        groups = {name: [one for one in self.rounds if one.workload == name] for name in WORKLOADS}
        return {name: rounds for name, rounds in groups.items() if len(rounds) >= MIN_ROUNDS}

    def thresholds(self) -> list[Threshold]:
        means = {
            name: mean_ratio([one.pool.cpu_s / one.off.cpu_s for one in rounds])[0]
            for name, rounds in self.by_workload().items()
        }
        return [at_most(f"CPU time, pool / no pool, {name}", MAX_COST_RATIO, means.get(name)) for name in WORKLOADS]

    def tables(self) -> list[Table | str]:
        table = make_table("prompts", "rounds", "CPU µs/token, pool", "no pool", "CPU ratio", "wall time ratio")
        for name, rounds in self.by_workload().items():
            sides = [one.pool for one in rounds], [one.off for one in rounds]
            per_token = (1e6 * median(cost.cpu_s for cost in side) / WORKLOADS[name].tokens for side in sides)
            cpu = mean_ratio([one.pool.cpu_s / one.off.cpu_s for one in rounds])
            wall = mean_ratio([one.pool.wall_s / one.off.wall_s for one in rounds])
            ratios = (f"{mean:.3f} ± {error:.3f}" for mean, error in (cpu, wall))
            table.add_row(name, str(len(rounds)), *(f"{value:.0f}" for value in per_token), *ratios)
        return [table]


async def measure(report: CostReport, args: argparse.Namespace) -> None:
    async def compare(daemons: Mapping[bool, DaemonHandle]) -> None:
        for pool, daemon in daemons.items():
            await check_pool(daemon, pool)
        async for name, on, off in alternate(daemons, WORKLOADS, args.seconds):
            report.rounds.append(Round(name, on, off))

    with long_context_model(args.model, 2048) as model:
        flags = {pool: (model, *POOL_SIZE_FLAGS, *args.serve_args, *POOL_FLAGS[pool]) for pool in (True, False)}
        await run_with_both(report, "the pool", args.ranks, compare, flags)


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("kv_pool_cost", __doc__)
    parser.add_argument("--model", help="default: the bundled model")
    add_count(parser, "--ranks", 1, "ranks of each daemon; more add the noise of waiting for each other")
    add_float(parser, "--seconds", 100.0, "duration of all rounds")
    add_serve_args(parser)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args, report = make_parser().parse_args(argv), CostReport()
    return run_benchmark(report, measure(report, args), args.json)


if __name__ == "__main__":
    sys.exit(main())
