"""Measure the latency of /health and /metrics under load and during recoveries.

A daemon with four CPU ranks serves streams. Both routes are polled on the public port (through the front end) and on
the supervisor's socket, first without faults and then while two ranks are killed in turn. The poller has its own
process, so that the streaming clients cannot delay it. The daemon's control loop lag is read under 64 streams.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import socket
import sys
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from http.client import HTTPConnection, HTTPException
from multiprocessing.connection import Connection
from typing import Any
from urllib.parse import urlsplit

from rich.table import Table

from bench.lib.child_process import spawn_child
from bench.lib.cli import add_count, make_base_parser
from bench.lib.deployment import control_get, run_reference, run_with_daemon, under_load
from bench.lib.load_generator import Window
from bench.lib.metrics import parse_samples
from bench.lib.report import Report, Threshold, at_most, percentile_table, ratio_to_baseline, run_benchmark
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.cli.drill.report import percentile

RANKS, RUNS = 4, 3
STREAMS, TOKENS = 16, 150
MANY_STREAMS, MANY_TOKENS = 64, 100
SERVE_FLAGS = ("--restore", "off")
ROUTES = ("/health", "/metrics")
LAG_METRIC = "elastic_control_loop_lag_seconds_bucket"
POLL_INTERVAL_S = 0.025
REQUEST_TIMEOUT_S, STOP_TIMEOUT_S = 30.0, 40.0
BASELINE_S = 5.0
RECOVERY_MARGIN_S = 0.3
"""A recovery counts from the kill until this long after its recovery_done event."""
MAX_LATENCY_RATIO, MAX_LAG_RATIO = 3.0, 0.5


@dataclass(frozen=True)
class PollResult:
    where: str  # "port" or "socket"
    route: str
    asked: float  # monotonic time of the request
    seconds: float
    status: int  # 0 without a response


@asynccontextmanager
async def poll_in_background(daemon: DaemonHandle) -> AsyncIterator[list[PollResult]]:
    """Poll from another process. The list is filled when the context exits."""
    results: list[PollResult] = []
    poller = spawn_child(run_poller, daemon.url, str(daemon.control.runtime_dir / "http.sock"))
    try:
        yield results
        poller.stop_event.set()
        results += await asyncio.to_thread(poller.receive, STOP_TIMEOUT_S)
    finally:
        poller.kill()


class UnixConnection(HTTPConnection):
    def __init__(self, path: str, timeout: float) -> None:
        super().__init__("daemon", timeout=timeout)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


def run_poller(pipe: Connection, stop_event: Any, url: str, socket_path: str) -> None:
    """Send one request at a time, so that reading one response cannot delay another."""
    port = HTTPConnection(urlsplit(url).netloc, timeout=REQUEST_TIMEOUT_S)
    connections = (("port", port), ("socket", UnixConnection(socket_path, REQUEST_TIMEOUT_S)))
    results: list[PollResult] = []
    for route, (where, connection) in itertools.cycle(itertools.product(ROUTES, connections)):
        sent_at, status = time.monotonic(), 0
        try:
            connection.request("GET", route)
            response = connection.getresponse()
            response.read()
            status = response.status
        except (OSError, HTTPException):
            connection.close()
        results.append(PollResult(where, route, sent_at, time.monotonic() - sent_at, status))
        if stop_event.wait(max(0.0, sent_at + POLL_INTERVAL_S - time.monotonic())):
            break
    pipe.send(results)


@dataclass
class ControlPlaneReport(Report):
    answers: list[PollResult] = field(default_factory=list)
    recoveries: list[Window] = field(default_factory=list)
    lag_s: float | None = None  # an upper bound of the p99 control loop lag under MANY_STREAMS
    wait_s: float = 0.0  # the maximum ITL of those streams

    def latencies(self, where: str, route: str, in_recovery: bool) -> list[float]:
        def overlaps_recovery(poll: PollResult) -> bool:
            return any(poll.asked < w.until and poll.asked + poll.seconds > w.since for w in self.recoveries)

        polls = (poll for poll in self.answers if (poll.where, poll.route) == (where, route))
        return [poll.seconds for poll in polls if overlaps_recovery(poll) == in_recovery]

    def _rows(self, in_recovery: bool) -> dict[str, list[float]]:
        endpoints = itertools.product(ROUTES, ("port", "socket"))
        return {f"{route} ({where})": self.latencies(where, route, in_recovery) for route, where in endpoints}

    def failures(self) -> list[str]:
        failures = super().failures()
        if failed := [poll for poll in self.answers if poll.status != 200]:
            failures.append(f"{len(failed)} polls did not return 200, for example {failed[0]}")
        return failures

    def thresholds(self) -> list[Threshold]:
        targets, baseline = [], self._rows(False)
        for name, seconds in self._rows(True).items():
            ratio = percentile(seconds, 0.99) / percentile(baseline[name], 0.99) if seconds and baseline[name] else None
            targets.append(at_most(f"{name}: p99 in recoveries / under load", MAX_LATENCY_RATIO, ratio))
        lag = ratio_to_baseline(self.lag_s, [self.wait_s])
        return [*targets, at_most(f"control loop lag under {MANY_STREAMS} streams: p99 / max ITL", MAX_LAG_RATIO, lag)]

    def tables(self) -> list[Table | str]:
        in_recoveries = percentile_table(f"in {len(self.recoveries)} recoveries", self._rows(True))
        return [in_recoveries, percentile_table("under load", self._rows(False)), f"control loop lag: {self.lag_s} s"]


def bucket_quantile(buckets: Mapping[float, float], quantile: float) -> float | None:
    """Return an upper bound of a quantile from cumulative histogram buckets, or None if they are empty."""
    total = max(buckets.values(), default=0.0)
    return min((bound for bound, count in buckets.items() if total and count >= quantile * total), default=None)


async def measure_once(report: ControlPlaneReport, daemon: DaemonHandle) -> None:
    reference = await run_reference(daemon, STREAMS, TOKENS)
    if report.lag_s is None:
        before = await _fetch_lag_buckets(daemon)
        report.wait_s = max(stream.longest_gap() for stream in await run_reference(daemon, MANY_STREAMS, MANY_TOKENS))
        after = await _fetch_lag_buckets(daemon)
        report.lag_s = bucket_quantile({bound: count - before[bound] for bound, count in after.items()}, 0.99)
    async with under_load(daemon, reference, RANKS, report.outcome) as deployment, poll_in_background(daemon) as polls:
        await asyncio.sleep(BASELINE_S)
        for rank in (1, 3):
            change = await deployment.signal_rank(rank, permanent=True)
            report.recoveries.append(Window(change.started_at, change.completed_at + RECOVERY_MARGIN_S))
    report.answers += polls


async def _fetch_lag_buckets(daemon: DaemonHandle) -> dict[float, float]:
    text = (await control_get(daemon, "/metrics")).text
    return {float(sample.labels["le"]): sample.value for sample in parse_samples(text, LAG_METRIC)}


async def measure(report: ControlPlaneReport, runs: int) -> None:
    for run in range(1, runs + 1):
        await run_with_daemon(report, f"run {run} of {runs}", RANKS, partial(measure_once, report), SERVE_FLAGS)


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("control_plane", __doc__)
    add_count(parser, "--lives", RUNS, "daemon runs, with two kills each")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args, report = make_parser().parse_args(argv), ControlPlaneReport()
    return run_benchmark(report, measure(report, args.lives), args.json)


if __name__ == "__main__":
    sys.exit(main())
