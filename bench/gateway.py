"""Kill a front end and then a whole daemon behind a gateway, and measure the pauses and the gateway's own cost.

Two daemons with two CPU ranks each serve streams that must equal those of a run without a gateway or faults. For the
cost, requests alternate between the direct path and the gateway.
"""

import argparse
import os
import secrets
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import median

import httpx
from rich.table import Table

from bench.lib.cli import add_count, log_progress, make_base_parser
from bench.lib.deployment import find_process, get_master_pid, run_reference, run_with_daemon
from bench.lib.gateway import GatewayProcess, write_key
from bench.lib.load_generator import FaultTrigger
from bench.lib.process_stats import descendants, total_pss_mib
from bench.lib.report import Report, Threshold, at_most, make_table, percentile_table, run_benchmark
from bench.lib.side_by_side import cpu_seconds
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.cli.drill.load import run_stream, run_streams
from elastic_daemon.cli.drill.report import StreamResult
from elastic_daemon.errors import ElasticError

RANKS, STREAMS, TOKENS, KILL_AT_FRACTION = 2, 16, 300, 0.5
ROUNDS, FIRST_TOKENS_PER_ROUND = 3, 100
MAX_PAUSE_S, MAX_ADDED_TTFT_MS = 2.0, 1.0
DIRECT, ONE_DAEMON, TWO_DAEMONS = "direct", "gateway, one daemon", "gateway, two daemons"


@dataclass
class Rate:
    """Totals of the rounds on one path. `all_cpu_s` includes the daemons and the clients."""

    tokens: int = 0
    seconds: float = 0.0
    gateway_cpu_s: float = 0.0
    front_end_cpu_s: float = 0.0
    all_cpu_s: float = 0.0


@dataclass
class GatewayReport(Report):
    pauses: dict[str, list[float]] = field(default_factory=dict)  # by fault, the longest of each stream
    ttfts: dict[str, list[float]] = field(default_factory=dict)
    rates: dict[str, Rate] = field(default_factory=dict)
    start_s: float = 0.0
    memory_mib: float = 0.0

    def thresholds(self) -> list[Threshold]:
        targets = [at_most(f"longest pause, s: {name}", MAX_PAUSE_S, max(gaps)) for name, gaps in self.pauses.items()]
        if ONE_DAEMON in self.ttfts:
            added_s = median(self.ttfts[ONE_DAEMON]) - median(self.ttfts[DIRECT])
            targets.append(at_most("added TTFT (p50), ms", MAX_ADDED_TTFT_MS, 1e3 * added_s))
        return targets

    def tables(self) -> list[Table | str]:
        rates = make_table("throughput", "tokens/s", "busy cores", "gateway, µs/token", "front ends, µs/token")
        for name, rate in self.rates.items():
            per_token = (f"{1e6 * cpu_s / rate.tokens:.0f}" for cpu_s in (rate.gateway_cpu_s, rate.front_end_cpu_s))
            rates.add_row(name, f"{rate.tokens / rate.seconds:.0f}", f"{rate.all_cpu_s / rate.seconds:.2f}", *per_token)
        return [
            percentile_table("each stream's longest pause", self.pauses, "s"),
            percentile_table("TTFT", self.ttfts),
            rates,
            f"the gateway is ready after {self.start_s:.2f} s, and takes {self.memory_mib:.0f} MiB",
        ]


async def repeat(
    report: Report, url: str, reference: Sequence[StreamResult], trigger: FaultTrigger | None = None
) -> list[StreamResult]:
    on_token = None if trigger is None else trigger.on_tokens
    streams = await run_streams(url, [stream.prompt for stream in reference], TOKENS, on_token)
    report.outcome.record_all(reference, streams)
    return streams


async def measure_ttft(report: GatewayReport, urls: dict[str, str], requests: int) -> None:
    async with (
        httpx.AsyncClient(base_url=urls[DIRECT]) as direct,
        httpx.AsyncClient(base_url=urls[ONE_DAEMON]) as other,
    ):
        for _ in range(requests):
            for name, client in ((DIRECT, direct), (ONE_DAEMON, other)):
                if (stream := await run_stream(client, "add 1 + 2 =", 1)).error is not None:
                    raise ElasticError(f"{name}: {stream.error}")
                report.ttfts.setdefault(name, []).append(stream.arrivals[0] - stream.started)


async def measure_rate(
    report: GatewayReport, name: str, url: str, reference: Sequence[StreamResult], pids: Sequence[Sequence[int]]
) -> None:
    """`pids` are those of the gateways, of the front ends, and of everything."""
    before, started_at = [sum(map(cpu_seconds, group)) for group in pids], time.monotonic()
    await repeat(report, url, reference)
    gateway, front_end, total = (
        sum(map(cpu_seconds, group)) - start for group, start in zip(pids, before, strict=True)
    )
    rate = report.rates.setdefault(name, Rate())
    rate.tokens += len(reference) * TOKENS
    rate.seconds += time.monotonic() - started_at
    rate.gateway_cpu_s += gateway
    rate.front_end_cpu_s += front_end
    rate.all_cpu_s += total


async def kill_under_load(
    report: GatewayReport, name: str, gateway: GatewayProcess, reference: Sequence[StreamResult], pid: int
) -> None:
    log_progress(f"killing {name}")
    trigger = FaultTrigger(partial(os.kill, pid, signal.SIGKILL), KILL_AT_FRACTION * len(reference) * TOKENS)
    streams = await repeat(report, gateway.url, reference, trigger)
    report.pauses[name] = [stream.longest_gap(trigger.fired_at) for stream in streams]
    if not gateway.count("requests_moved_total"):
        raise ElasticError(f"killing {name} broke no stream")


async def measure_pair(report: GatewayReport, key: Path, rounds: int, a: DaemonHandle, b: DaemonHandle) -> None:
    reference = await run_reference(a, STREAMS, TOKENS)
    await run_reference(b, STREAMS, 16)
    started_at = time.monotonic()
    with GatewayProcess(key, a.url) as one:
        one.wait_until_ready()
        report.start_s = time.monotonic() - started_at
        with GatewayProcess(key, a.url, b.url) as two:
            urls = {DIRECT: a.url, ONE_DAEMON: one.url, TWO_DAEMONS: two.wait_until_ready(2).url}
            front_ends = [find_process(daemon, "front end") for daemon in (a, b)]
            for number in range(1, rounds + 1):
                log_progress(f"round {number} of {rounds}")
                await measure_ttft(report, urls, FIRST_TOKENS_PER_ROUND)
                for name, gateway in ((DIRECT, None), (ONE_DAEMON, one), (TWO_DAEMONS, two)):
                    own = descendants(gateway.process.pid) if gateway else []
                    await measure_rate(report, name, urls[name], reference, (own, front_ends, descendants(os.getpid())))
            await kill_under_load(report, "the only daemon's front end", one, reference, front_ends[0])
            await kill_under_load(report, "one of two daemons", two.wait_until_ready(2), reference, get_master_pid(b))
            report.memory_mib = total_pss_mib(two.process.pid)


async def measure(report: GatewayReport, rounds: int) -> None:
    with tempfile.TemporaryDirectory() as directory:
        key = write_key(Path(directory, "gateway.key"), secrets.token_hex())
        flags = "--gateway-key", str(key)

        async def with_first(a: DaemonHandle) -> None:
            await run_with_daemon(report, "second daemon", RANKS, partial(measure_pair, report, key, rounds, a), flags)

        await run_with_daemon(report, "first daemon", RANKS, with_first, flags)


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("gateway", __doc__)
    add_count(parser, "--rounds", ROUNDS, "rounds that measure the cost")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args, report = make_parser().parse_args(argv), GatewayReport()
    return run_benchmark(report, measure(report, args.rounds), args.json)


if __name__ == "__main__":
    sys.exit(main())
