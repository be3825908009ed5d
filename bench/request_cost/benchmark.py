"""Measure how long one expensive request delays other clients, and how much memory it adds.

While a daemon with two CPU ranks handles the request, one client reads a stream and another sends short requests. The
requests are a fixed list of cases. NAME:prompts and NAME:choices repeat a case as a list of prompts and with `n`, where
its route allows that. --search adds requests that are generated from the API's schemas. A generated request that is
refused is repeated at an eighth of its size, because the largest accepted one may cost the most.
"""

import argparse
import json
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from typing import Any

import httpx
from rich.table import Table

from bench.lib.cli import add_seed, add_serve_args, log_progress, make_base_parser
from bench.lib.deployment import get_master_pid, run_with_daemon
from bench.lib.report import Report, Threshold, at_most, make_table, run_benchmark
from bench.request_cost.cases import CASES, SERVE_FLAGS
from bench.request_cost.observers import Cost, Observers
from bench.request_cost.search import choose_dimensions, find_dimensions
from elastic_daemon.cli.drill.daemon import DaemonHandle

RANKS = 2
MAX_DELAY_S, MAX_GROWTH_MIB = 1.0, 1024
REQUEST_TIMEOUT_S = 300.0
SIZE_DIVISORS = (1, 8, 64, 512)
HARMFUL_EVENTS = ("rank_excluded", "frontend_exited", "api_server_exited")
TABLE_ROWS = 40


@dataclass
class CostReport(Report):
    seed: int = 0
    costs: dict[str, Cost] = field(default_factory=dict)

    def thresholds(self) -> list[Threshold]:
        def worst(name: str) -> float | None:
            return max((getattr(cost, name) for cost in self.costs.values()), default=None)

        return [
            at_most("slowest first token of another client, s", MAX_DELAY_S, worst("first_token_s")),
            at_most("longest pause of another stream, s", MAX_DELAY_S, worst("gap_s")),
            at_most("most memory added, MiB", MAX_GROWTH_MIB, worst("growth_mib")),
        ]

    def tables(self) -> list[Table | str]:
        table = make_table("request", "body, KiB", "status", "total, s", "first token, s", "pause, s", "memory, +MiB")
        for name, cost in sorted(self.costs.items(), key=lambda item: -_severity(item[1]))[:TABLE_ROWS]:
            times = (f"{seconds:.2f}" for seconds in (cost.seconds, cost.first_token_s, cost.gap_s))
            table.add_row(name[-48:], str(cost.body_bytes >> 10), str(cost.status), *times, f"{cost.growth_mib:.0f}")
        return [table, f"the worst of {len(self.costs)} requests, with seed {self.seed}"]


def _severity(cost: Cost) -> float:
    return max(cost.first_token_s / MAX_DELAY_S, cost.gap_s / MAX_DELAY_S, cost.growth_mib / MAX_GROWTH_MIB)


async def measure(report: CostReport, args: argparse.Namespace, daemon: DaemonHandle) -> None:
    async with httpx.AsyncClient(base_url=daemon.url, timeout=REQUEST_TIMEOUT_S, trust_env=False) as http:
        observers = Observers(http, get_master_pid(daemon))

        async def send(name: str, path: str, body: Any) -> int:
            cost = report.costs[name] = await observers.measure(path, json.dumps(body).encode())
            log_progress(f"  {name}: {cost}")
            return cost.status

        for name in args.cases:
            if (status := await send(name, CASES[name].path, CASES[name].make_body())) not in CASES[name].statuses:
                report.problems.append(f"{name}: status {status}")
        dimensions = find_dimensions((await http.get("/openapi.json")).json())
        dimensions = [one for one in dimensions if args.match in f"{one.path} {one.name}"]
        for dimension in choose_dimensions(dimensions, args.search, args.seed):
            for size in (dimension.max_size() // divisor for divisor in SIZE_DIVISORS):
                name = f"{dimension.path} {dimension.name} ({size})"
                if (status := await send(name, dimension.path, dimension.make_body(size))) == HTTPStatus.OK:
                    break
                if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
                    report.problems.append(f"{name}: status {status}: {report.costs[name].error}")
                    break
    report.problems += [str(event) for event in await daemon.events() if event["event"] in HARMFUL_EVENTS]


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("request_cost", __doc__)
    parser.add_argument("--cases", nargs="*", choices=CASES, default=list(CASES), metavar="NAME", help=", ".join(CASES))
    parser.add_argument("--search", type=int, default=0, metavar="N", help="also grow N dimensions of the API")
    parser.add_argument("--match", default="", metavar="TEXT", help="only dimensions with TEXT in their route or name")
    add_seed(parser)
    add_serve_args(parser)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args = make_parser().parse_args(argv)
    report, flags = CostReport(seed=args.seed), (*SERVE_FLAGS, *args.serve_args)
    work = run_with_daemon(report, "expensive requests", RANKS, partial(measure, report, args), flags)
    return run_benchmark(report, work, args.json)


if __name__ == "__main__":
    sys.exit(main())
