"""Measure how soon requests are served again after a crash of the front end.

A daemon with four CPU ranks is serving streams when its front end gets SIGKILL. A client then sends a completion,
which must wait and succeed at the first attempt. The ranks must keep their processes. Each kill uses a new daemon,
because the restart backoff doubles with each crash within a minute.
"""

import argparse
import asyncio
import contextlib
import os
import signal
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

import httpx
from rich.table import Table

from bench.lib.cli import add_count, make_base_parser
from bench.lib.deployment import find_process, get_rank_pids, run_reference, run_with_daemon
from bench.lib.load_generator import FaultTrigger
from bench.lib.report import Report, Threshold, at_most, percentile_table, ratio_to_baseline, run_benchmark
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.cli.drill.load import make_prompts, run_streams, stream_client
from elastic_daemon.errors import ElasticError

RANKS, KILLS = 4, 10
STREAMS, TOKENS, KILL_AT_FRACTION = 8, 150, 0.3
MAX_RESTART_RATIO = 0.4
"""The target, relative to the startup time of the whole daemon."""
RETRY_INTERVAL_S, REQUEST_TIMEOUT_S, RESTART_TIMEOUT_S = 0.02, 60.0, 60.0


@dataclass(frozen=True)
class Restart:
    """One restart. Times count from the kill."""

    ready_s: float  # until the frontend_ready event
    served_s: float  # until the first successful response
    refused: int  # failed attempts before it
    cut: int  # streams that the kill dropped


@dataclass
class RestartReport(Report):
    restarts: list[Restart] = field(default_factory=list)
    starts: list[float] = field(default_factory=list)  # the startup time of each daemon

    def thresholds(self) -> list[Threshold]:
        ratio = ratio_to_baseline(max((restart.served_s for restart in self.restarts), default=None), self.starts)
        refused = max((restart.refused for restart in self.restarts), default=None)
        return [
            at_most("max time to a successful completion / daemon startup", MAX_RESTART_RATIO, ratio),
            at_most("max failed attempts during a restart", 0, refused),
        ]

    def tables(self) -> list[Table | str]:
        ready, served = ([getattr(restart, name) for restart in self.restarts] for name in ("ready_s", "served_s"))
        cut, refused = (sum(getattr(restart, name) for restart in self.restarts) for name in ("cut", "refused"))
        rows = {"until the front end is ready": ready, "until a completion succeeds": served}
        return [
            percentile_table("from SIGKILL of the front end", rows, "s"),
            percentile_table("for comparison", {"daemon startup": self.starts}, "s"),
            f"streams dropped by the kills: {cut}; failed attempts during the restarts: {refused}",
        ]


async def kill_frontend(report: RestartReport, daemon: DaemonHandle) -> None:
    """Kill the front end under load and record its restart. Raise ElasticError if the ranks were restarted too."""
    await run_reference(daemon, STREAMS, 16)
    pids, events = await get_rank_pids(daemon), await daemon.events()
    last_id = max(event["id"] for event in events)
    report.starts += [event["seconds"] for event in events if event["event"] == "serving"]
    frontend = find_process(daemon, "front end")
    trigger = FaultTrigger(lambda: os.kill(frontend, signal.SIGKILL), KILL_AT_FRACTION * STREAMS * TOKENS)
    streams = asyncio.create_task(run_streams(daemon.url, make_prompts(STREAMS), TOKENS, trigger.on_tokens))
    async with asyncio.timeout(RESTART_TIMEOUT_S):
        await trigger.done.wait()
        results = await streams  # until they break, the dying front end could still accept a connection
        refused = await _retry_until_served(daemon.url)
    served_s = time.monotonic() - trigger.fired_at
    dropped = sum(result.error is not None for result in results)
    if (new_pids := await get_rank_pids(daemon)) != pids:
        raise ElasticError(f"the rank pids changed from {pids} to {new_pids}")
    ready = [event["time"] for event in await daemon.events(last_id) if event["event"] == "frontend_ready"]
    if len(ready) != 1 or not dropped:
        raise ElasticError(f"expected one new front end and some dropped streams, got {len(ready)} and {dropped}")
    report.restarts.append(Restart(ready[0] - trigger.fired_at_wall, served_s, refused, dropped))


async def _retry_until_served(url: str) -> int:
    """Return the number of failed attempts."""
    body = {"prompt": "12+34=", "max_tokens": 4, "temperature": 0}
    failed = 0
    async with stream_client(url) as client:
        while True:
            with contextlib.suppress(httpx.HTTPError):
                response = await client.post("/v1/completions", json=body, timeout=REQUEST_TIMEOUT_S)
                if response.status_code == 200 and response.json()["choices"][0]["text"]:
                    return failed
            failed += 1
            await asyncio.sleep(RETRY_INTERVAL_S)


async def measure(report: RestartReport, kills: int) -> None:
    for kill in range(1, kills + 1):
        await run_with_daemon(report, f"kill {kill} of {kills}", RANKS, partial(kill_frontend, report))


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("frontend_restart", __doc__)
    add_count(parser, "--kills", KILLS, "number of kills")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args, report = make_parser().parse_args(argv), RestartReport()
    return run_benchmark(report, measure(report, args.kills), args.json)


if __name__ == "__main__":
    sys.exit(main())
