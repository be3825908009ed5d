"""Whether the daemon can be asked while it has its hands full.

A daemon with four CPU ranks serves streams. A process of its own asks for `/health` and `/metrics` many times a second,
on the public port (through the front end) and on the supervisor's own socket, while nothing happens and while two ranks
are killed one after the other. Then 64 streams run, and the daemon's own measure of its control loop is read.

Asks a daemon for /health and /metrics many times a second, as a scraper does: from a process that does nothing else.

A process that also streams would find an answer late because it was busy itself.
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

from bench.lib import child_process as members
from bench.lib.cli import make_base_parser, positive_int
from bench.lib.deployment import run_reference, run_with_daemon, under_load
from bench.lib.load_generator import Window
from bench.lib.metrics import parse_samples
from bench.lib.report import Report, Threshold, percentile_table, ratio_to_baseline, run_benchmark
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.cli.drill.report import percentile

POLL_INTERVAL_S = 0.025
REQUEST_TIMEOUT_S, STOP_TIMEOUT_S = 30.0, 40.0
ROUTES = ("/health", "/metrics")


@dataclass(frozen=True)
class PollResult:
    """`where`: port (through the front end) or socket (the supervisor's). `asked`: monotonic. `status`: 0 for none."""

    where: str
    route: str
    asked: float
    seconds: float
    status: int


@asynccontextmanager
async def poll_in_background(daemon: DaemonHandle) -> AsyncIterator[list[PollResult]]:
    """Meanwhile, have another process ask. The list is filled at the end. Raises TimeoutError if it does not answer."""
    answers: list[PollResult] = []
    asker = members.spawn_child(run_poller, daemon.url, str(daemon.control.runtime_dir / "http.sock"))
    try:
        yield answers
        asker.stop_event.set()
        answers += await asyncio.to_thread(asker.receive, STOP_TIMEOUT_S)
    finally:
        asker.kill()


class UnixConnection(HTTPConnection):
    """HTTP over a Unix socket."""

    def __init__(self, path: str, timeout: float) -> None:
        super().__init__("daemon", timeout=timeout)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


def run_poller(pipe: Connection, stop_event: Any, url: str, socket_path: str) -> None:
    """Never two at once: one answer would be read while the other waits."""
    port = HTTPConnection(urlsplit(url).netloc, timeout=REQUEST_TIMEOUT_S)
    ways = (("port", port), ("socket", UnixConnection(socket_path, REQUEST_TIMEOUT_S)))
    answers: list[PollResult] = []
    for route, (where, connection) in itertools.cycle(itertools.product(ROUTES, ways)):
        asked, status = time.monotonic(), 0
        try:
            connection.request("GET", route)
            answer = connection.getresponse()
            answer.read()
            status = answer.status
        except (OSError, HTTPException):
            connection.close()
        answers.append(PollResult(where, route, asked, time.monotonic() - asked, status))
        if stop_event.wait(max(0.0, asked + POLL_INTERVAL_S - time.monotonic())):
            break
    pipe.send(answers)


RANKS, RUNS = 4, 3
STREAMS, TOKENS = 16, 150
MANY_STREAMS, MANY_TOKENS = 64, 100
BASELINE_S = 5.0
RECOVERY_MARGIN_S = 0.3
"""What counts as during a recovery: from the kill to so long after the daemon says that it is done."""
MAX_LATENCY_RATIO, MAX_LAG_RATIO = 3.0, 0.5
LAG_METRIC = "elastic_control_loop_lag_seconds_bucket"
SERVE_FLAGS = ("--restore", "off")


@dataclass
class ControlPlaneReport(Report):
    """`lag_s`: an upper bound of how late the control loop was under many streams, at the 99th percentile. `wait_s`:
    the longest that one of these waited for a token."""

    answers: list[PollResult] = field(default_factory=list)
    recoveries: list[Window] = field(default_factory=list)
    lag_s: float | None = None
    wait_s: float = 0.0

    def latencies(self, where: str, route: str, in_recovery: bool) -> list[float]:
        def falls_in(answer: PollResult) -> bool:
            end = answer.asked + answer.seconds
            return any(answer.asked < one.until and end > one.since for one in self.recoveries)

        mine = (one for one in self.answers if (one.where, one.route) == (where, route))
        return [one.seconds for one in mine if falls_in(one) == in_recovery]

    def _rows(self, in_recovery: bool) -> dict[str, list[float]]:
        ways = itertools.product(ROUTES, ("port", "socket"))
        return {f"{route} ({where})": self.latencies(where, route, in_recovery) for route, where in ways}

    def failures(self) -> list[str]:
        refused = [one for one in self.answers if one.status != 200]
        found = [f"{len(refused)} answers were not 200, such as {refused[0]}"] if refused else []
        return [*super().failures(), *found]

    def thresholds(self) -> list[Threshold]:
        found, calm = [], self._rows(False)
        for way, seconds in self._rows(True).items():
            times = percentile(seconds, 0.99) / percentile(calm[way], 0.99) if seconds and calm[way] else None
            found.append(Threshold(f"{way}: p99 in recoveries / under load", "<=", MAX_LATENCY_RATIO, times))
        late = f"control loop late under {MANY_STREAMS} streams: p99 / their longest wait"
        return [*found, Threshold(late, "<=", MAX_LAG_RATIO, ratio_to_baseline(self.lag_s, [self.wait_s]))]

    def tables(self) -> list[Table | str]:
        tables = [percentile_table(f"in {len(self.recoveries)} recoveries", self._rows(True))]
        return [*tables, percentile_table("under load", self._rows(False)), f"control loop late: {self.lag_s} s"]


def bucket_quantile(buckets: Mapping[float, float], quantile: float) -> float | None:
    """An upper bound of it, from cumulative counts by upper bound."""
    total = max(buckets.values(), default=0.0)
    return min((bound for bound, count in buckets.items() if total and count >= quantile * total), default=None)


async def measure_once(report: ControlPlaneReport, daemon: DaemonHandle) -> None:
    reference = await run_reference(daemon, STREAMS, TOKENS)
    if report.lag_s is None:
        before = await _fetch_lag_buckets(daemon)
        report.wait_s = max(stream.longest_gap() for stream in await run_reference(daemon, MANY_STREAMS, MANY_TOKENS))
        after = await _fetch_lag_buckets(daemon)
        report.lag_s = bucket_quantile({bound: count - before[bound] for bound, count in after.items()}, 0.99)
    async with (
        under_load(daemon, reference, RANKS, report.outcome) as deployment,
        poll_in_background(daemon) as answers,
    ):
        await asyncio.sleep(BASELINE_S)
        for rank in (1, 3):
            change = await deployment.signal_rank(rank, permanent=True)
            report.recoveries.append(Window(change.started_at, change.completed_at + RECOVERY_MARGIN_S))
    report.answers += answers


async def _fetch_lag_buckets(daemon: DaemonHandle) -> dict[float, float]:
    async with daemon.control.async_client() as client:
        text = (await client.get(f"{daemon.control.base_url}/metrics")).text
    return {float(sample.labels["le"]): sample.value for sample in parse_samples(text, LAG_METRIC)}


async def measure(report: ControlPlaneReport, runs: int) -> None:
    for number in range(runs):
        await run_with_daemon(report, f"life {number + 1} of {runs}", RANKS, partial(measure_once, report), SERVE_FLAGS)


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("control_plane", __doc__)
    parser.add_argument("--lives", type=positive_int, default=RUNS, metavar="N", help=f"({RUNS})")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(arguments)
    report = ControlPlaneReport()
    return run_benchmark(report, measure(report, options.lives), options.json)


if __name__ == "__main__":
    sys.exit(main())
