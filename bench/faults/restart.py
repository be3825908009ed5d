"""Restart the daemon of one machine under load, in each layout of docs/upgrade.md, and measure what clients pay.

Clients stream through a gateway. A restart is what `systemctl restart` does: SIGUSR2, and the same command again.
"""

import argparse
import asyncio
import contextlib
import secrets
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from statistics import median

import httpx
from rich.table import Table

from bench.lib.cli import add_count, add_serve_args, log_progress
from bench.lib.gateway import GatewayProcess, write_key
from bench.lib.ports import find_free_ports
from bench.lib.report import Report, Scenario, make_table
from bench.recovery.stock_restart import measure_stock_start_s
from elastic_daemon.cli.drill.load import run_stream
from elastic_daemon.cli.drill.process import DaemonProcess
from elastic_daemon.cli.drill.report import StreamResult
from elastic_daemon.cluster.certificates import ensure_hosts_key
from watchdog.system.stop_signals import RESTART_SIGNAL

ONE_DAEMON, HEAD_AND_AGENT, TWO_DAEMONS = LAYOUTS = "one-daemon", "head-and-agent", "two-daemons"
RANKS, CLIENTS, TOKENS, STEADY_S = 2, 8, 100, 10


@dataclass
class Result:
    tokens_per_s: float
    ttft_s: float
    restart_s: float
    longest_wait_s: float
    requests: int
    lost: int


@dataclass
class RestartReport(Report):
    results: dict[str, Result] = field(default_factory=dict)
    stock_start_s: float | None = None

    def tables(self) -> list[Table | str]:
        table = make_table("layout", "tokens/s", "TTFT, ms", "restart, s", "longest wait, s", "lost")
        for name, result in self.results.items():
            steady = f"{result.tokens_per_s:.0f}", f"{1e3 * result.ttft_s:.0f}"
            restart = f"{result.restart_s:.1f}", f"{result.longest_wait_s:.1f}", f"{result.lost} of {result.requests}"
            table.add_row(name, *steady, *restart)
        return [table, *([f"stock vLLM starts in {self.stock_start_s:.1f} s"] if self.stock_start_s else ())]


@contextlib.contextmanager
def deploy(layout: str, serve_args: Sequence[str]) -> Iterator[tuple[GatewayProcess, list[DaemonProcess]]]:
    """Yield the gateway, and the daemons to restart. Each layout has the same number of ranks in total."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))

        def start(name: str, *arguments: str) -> DaemonProcess:
            command = *arguments, "--runtime-dir", directory / name
            return stack.enter_context(DaemonProcess(command, directory / f"{name}.log"))

        key, count = write_key(directory / "key", secrets.token_hex()), 2 if layout == TWO_DAEMONS else 1
        head_port = find_free_ports(count + 1)
        flags = ["--device", "cpu", "-dp", str(RANKS // count), "--gateway-key", str(key), *serve_args]
        if layout == HEAD_AND_AGENT:
            ensure_hosts_key(directory / "hosts.pem")
            head = f"127.0.0.1:{head_port}", "--hosts-key", str(directory / "hosts.pem")
            flags += "--local-ranks", "0", "--hosts-listen", *head
            start("agent", "agent", *head, "--device", "cpu", "--ranks", str(RANKS))
        ports = [str(head_port + 1 + number) for number in range(count)]
        daemons = [start(port, "serve", *flags, "--port", port) for port in ports]
        gateway = stack.enter_context(GatewayProcess(key, *(f"http://127.0.0.1:{port}" for port in ports)))
        yield gateway.wait_until_ready(count), daemons


async def stream_during(url: str, tokens: int, action: asyncio.Future[None]) -> list[StreamResult]:
    async def repeat(client: httpx.AsyncClient, number: int) -> list[StreamResult]:
        streams: list[StreamResult] = []
        while not action.done():
            streams.append(await run_stream(client, f"add {number} + {len(streams)} =", tokens))
        return streams

    async with httpx.AsyncClient(base_url=url, timeout=None, trust_env=False) as client:
        results = await asyncio.gather(*(repeat(client, number) for number in range(CLIENTS)))
    await action
    return [stream for streams in results for stream in streams]


async def measure_layout(
    gateway: GatewayProcess, daemons: Sequence[DaemonProcess], tokens: int, steady_s: float
) -> Result:
    restart_s = 0.0

    def restart_in_turn() -> None:
        nonlocal restart_s
        gateway.wait_for(lambda: gateway.count("requests_in_flight") == CLIENTS)
        started_at = time.monotonic()
        for daemon in daemons:
            daemon.restart(RESTART_SIGNAL)
            gateway.wait_for(lambda: gateway.count("upstream_ready") < len(daemons))
            gateway.wait_until_ready(len(daemons))
        restart_s = time.monotonic() - started_at

    for _ in range(2):  # the first is a warm-up
        steady = await stream_during(gateway.url, tokens, asyncio.ensure_future(asyncio.sleep(steady_s)))
    streams = await stream_during(gateway.url, tokens, asyncio.ensure_future(asyncio.to_thread(restart_in_turn)))
    return Result(
        sum(stream.tokens for stream in steady) / (max(stream.ended for stream in steady) - steady[0].started),
        median(stream.arrivals[0] - stream.started for stream in steady),
        restart_s,
        max(later - earlier for stream in streams for earlier, later in pairwise((stream.started, *stream.arrivals))),
        len(streams),
        sum(stream.error is not None for stream in streams),
    )


async def measure(report: RestartReport, args: argparse.Namespace) -> None:
    for layout in args.layouts:
        log_progress(layout)
        with deploy(layout, args.serve_args) as (gateway, daemons):
            report.results[layout] = result = await measure_layout(gateway, daemons, args.tokens, args.seconds)
        if result.lost:
            report.problems.append(f"{layout}: {result.lost} requests were lost")
    if not args.serve_args:  # the daemon's flags are not vLLM's
        report.stock_start_s = await measure_stock_start_s(CLIENTS)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=LAYOUTS, help="default: all")
    add_count(parser, "--tokens", TOKENS, "tokens per stream")
    add_count(parser, "--seconds", STEADY_S, "seconds of load that measure the throughput", "S")
    add_serve_args(parser, "flags of `serve`, such as --model")


def prepare(args: argparse.Namespace) -> Scenario:
    report = RestartReport()
    return report, measure(report, args)
