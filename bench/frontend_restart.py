"""How soon requests are served again after a crash of the front end.

A daemon with four CPU ranks serves streams when its front end gets SIGKILL. From then on a client asks for a completion
again and again, until one succeeds. Each kill has a daemon of its own, since the wait before a restart doubles with
each end in a minute. The processes of the ranks must be those of before.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

import httpx
from rich.table import Table

from bench.lib.cli import make_base_parser, positive_int
from bench.lib.deployment import run_reference, run_with_daemon
from bench.lib.load_generator import FaultTrigger
from bench.lib.process_stats import descendants, filter_by_role
from bench.lib.report import Report, Threshold, percentile_table, ratio_to_baseline, run_benchmark
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.cli.drill.load import make_prompts, run_streams, stream_client
from elastic_daemon.errors import ElasticError

RANKS, KILLS = 4, 10
STREAMS, TOKENS, KILL_AT_FRACTION = 8, 150, 0.3
MAX_RESTART_RATIO = 0.4
"""Of the time in which the whole daemon starts."""
RETRY_INTERVAL_S, REQUEST_TIMEOUT_S, RESTART_TIMEOUT_S = 0.02, 10.0, 60.0


@dataclass(frozen=True)
class Restart:
    """Seconds from the kill on. `ready_s`: the new front end accepts connections, by the daemon's event.
    `served_s`: the first completion that succeeds is complete. `cut`: streams that the kill ended."""

    ready_s: float
    served_s: float
    refused: int
    cut: int


@dataclass
class RestartReport(Report):
    """`starts`: the seconds until each daemon first served."""

    restarts: list[Restart] = field(default_factory=list)
    starts: list[float] = field(default_factory=list)

    def thresholds(self) -> list[Threshold]:
        worst = max((one.served_s for one in self.restarts), default=None)
        return [
            Threshold(
                "until a completion succeeds: worst / start of the daemon",
                "<=",
                MAX_RESTART_RATIO,
                ratio_to_baseline(worst, self.starts),
            )
        ]

    def tables(self) -> list[Table | str]:
        ready, served = ([getattr(one, name) for one in self.restarts] for name in ("ready_s", "served_s"))
        cut, refused = (sum(getattr(one, name) for one in self.restarts) for name in ("cut", "refused"))
        rows = {"until it is ready": ready, "until a completion succeeds": served}
        return [
            percentile_table("from SIGKILL of the front end", rows, "s"),
            percentile_table("for comparison", {"start of the daemon": self.starts}, "s"),
            f"streams cut by the kills: {cut}; requests refused until then: {refused}",
        ]


async def kill_frontend(report: RestartReport, daemon: DaemonHandle) -> None:
    """Raises ElasticError if it does not serve again, or not with the same ranks."""
    await run_reference(daemon, STREAMS, 16)
    ranks = _rank_pids(await daemon.health())
    before = await daemon.events()
    since = max(event["id"] for event in before)
    report.starts += [event["seconds"] for event in before if event["event"] == "serving"]
    assert daemon.process is not None
    (frontend,) = filter_by_role("front end", descendants(daemon.process.pid))
    strike = FaultTrigger(lambda: os.kill(frontend, signal.SIGKILL), KILL_AT_FRACTION * STREAMS * TOKENS)
    streams = asyncio.create_task(run_streams(daemon.url, make_prompts(STREAMS), TOKENS, strike.on_tokens))
    async with asyncio.timeout(RESTART_TIMEOUT_S):
        await strike.done.wait()
        refused = await _retry_until_served(daemon.url)
    served_s = time.monotonic() - strike.fired_at
    cut = sum(result.error is not None for result in await streams)
    if (now := _rank_pids(await daemon.health())) != ranks:
        raise ElasticError(f"the ranks were {ranks} and are {now}")
    ready = [event["time"] for event in await daemon.events(since) if event["event"] == "frontend_ready"]
    if len(ready) != 1 or not cut:
        raise ElasticError(f"{len(ready)} front ends became ready, {cut} streams were cut")
    report.restarts.append(Restart(ready[0] - strike.fired_at_wall, served_s, refused, cut))


async def _retry_until_served(url: str) -> int:
    """How often it was refused, or cut off, before."""
    body = {"prompt": "12+34=", "max_tokens": 4, "temperature": 0}
    refused = 0
    async with stream_client(url) as client:
        while True:
            try:
                answer = await client.post("/v1/completions", json=body, timeout=REQUEST_TIMEOUT_S)
                if answer.status_code == 200 and answer.json()["choices"][0]["text"]:
                    return refused
            except httpx.HTTPError:
                pass
            refused += 1
            await asyncio.sleep(RETRY_INTERVAL_S)


def _rank_pids(health: dict[str, object]) -> dict[int, list[int]]:
    rows = health["ranks"]
    assert isinstance(rows, list)
    return {row["rank"]: row["pids"] for row in rows}


async def measure(report: RestartReport, kills: int) -> None:
    for number in range(kills):
        await run_with_daemon(report, f"kill {number + 1} of {kills}", RANKS, partial(kill_frontend, report))


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("frontend_restart", __doc__)
    parser.add_argument("--kills", type=positive_int, default=KILLS, metavar="N", help=f"({KILLS})")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(arguments)
    report = RestartReport()
    return run_benchmark(report, measure(report, options.kills), options.json)


if __name__ == "__main__":
    sys.exit(main())
