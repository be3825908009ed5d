"""Load, use and unload LoRA adapters under load, behind a gateway, and measure what other clients pay."""

import argparse
import asyncio
import os
import secrets
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import cycle, islice, pairwise
from pathlib import Path
from statistics import median

import httpx
from rich.table import Table

from bench.lib.cli import add_count, add_serve_args, make_base_parser
from bench.lib.report import Report, make_table, run_benchmark
from bench.restart import ONE_DAEMON, deploy, stream_during

TOKENS, CHANGES, INTERVAL_S = 100, 20, 0.25


@dataclass
class LoRAReport(Report):
    milliseconds: dict[str, tuple[float, float]] = field(default_factory=dict)

    def add(self, name: str, seconds: Sequence[float]) -> None:
        self.milliseconds[name] = 1e3 * median(seconds), 1e3 * max(seconds)

    def tables(self) -> list[Table | str]:
        table = make_table("", "median, ms", "longest, ms")
        for name, values in self.milliseconds.items():
            table.add_row(name, *(f"{value:.0f}" for value in values))
        return [table]


async def change_adapters(report: LoRAReport, url: str, key: str, paths: Sequence[Path]) -> None:
    loads, first_uses = [], []
    async with httpx.AsyncClient(base_url=url, headers={"Authorization": f"Bearer {key}"}, timeout=None) as client:

        async def time_post(path: str, **body: object) -> float:
            started_at = time.monotonic()
            (await client.post(path, json=body)).raise_for_status()
            return time.monotonic() - started_at

        for number, path in enumerate(paths):
            loads.append(await time_post("/v1/load_lora_adapter", lora_name=str(number), lora_path=str(path.resolve())))
            first_uses.append(await time_post("/v1/completions", model=str(number), prompt="1", max_tokens=1))
            await time_post("/v1/unload_lora_adapter", lora_name=str(number))
            await asyncio.sleep(INTERVAL_S)
    report.add("load", loads)
    report.add("first request with the new name", first_uses)


async def measure(report: LoRAReport, args: argparse.Namespace) -> None:
    key = os.environ["ELASTIC_ADMIN_KEY"] = secrets.token_hex()
    paths = list(islice(cycle(args.adapters), args.changes))
    with deploy(ONE_DAEMON, ["--enable-lora", "--runtime-lora", *args.serve_args]) as (gateway, _):
        phases = {
            "": asyncio.sleep(2),  # a warm-up
            "ITL without changes": asyncio.sleep(2 * INTERVAL_S * args.changes),
            "ITL with changes": change_adapters(report, gateway.url, key, paths),
        }
        for name, action in phases.items():
            streams = await stream_during(gateway.url, TOKENS, asyncio.ensure_future(action))
            report.problems += [stream.error for stream in streams if stream.error]
            if name:
                report.add(name, [later - earlier for one in streams for earlier, later in pairwise(one.arrivals)])


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("lora", __doc__)
    parser.add_argument("adapters", type=Path, nargs="+", metavar="DIR", help="the adapters to load in turn")
    add_count(parser, "--changes", CHANGES, "adapters to load, use and unload")
    add_serve_args(parser, "flags of `serve`, such as --model")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args, report = make_parser().parse_args(argv), LoRAReport()
    return run_benchmark(report, measure(report, args), args.json)


if __name__ == "__main__":
    sys.exit(main())
