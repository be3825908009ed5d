"""Everything at once: requests of all features from real clients, while ranks, GPUs, disk and size of the group change.

Starts a real daemon with four CPU ranks, a real watchdog and simulated GPUs. Each answer is compared with one to the
same request before the first fault, and each request is accounted for: it is completed, its client has left, or it was
refused with a reason. A failure prints the seed that does the same again.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import shlex
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import anthropic
import openai
from rich.table import Table

from bench.chaos.destructive_faults import HOLD_FLAGS, DestructiveFaultInjector
from bench.chaos.faults import HANG_FAULT_ENV, FaultInjector
from bench.chaos.operations import RandomOperator
from bench.lib.cli import log_progress, make_base_parser, positive_int
from bench.lib.deployment import EventFeed, run_with_daemon, wait_until_serving
from bench.lib.group_changes import Event
from bench.lib.report import Report, make_table, run_benchmark
from bench.lib.request_kinds import (
    REQUEST_KINDS,
    SERVE_FLAGS,
    TOKENS,
    RequestKind,
    RequestRejectedError,
    SdkClients,
    describe_difference,
    merge_chunks,
    responses_match,
)
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.errors import ElasticError

RANKS, MAX_RANKS_DOWN = 4, 2
DISCONNECT_FRACTION = 0.1
"""The share of requests whose client leaves before the answer is whole."""
MAX_EVENT_CHARS = 500
IDLE_TIMEOUT_S = 5.0
"""By then /health knows that the last request has ended."""
WATCHDOG_FLAGS = ("--watchdog-flags=--max-exclusions 100 --repeat-restarts 0",)
"""It would take GPUs away for good whose ranks fail as often as they do here, as it should."""
EPLB_FLAGS = ("--eplb-config", json.dumps({"window_size": 100, "step_interval": 400}))
"""Often: experts are to move while everything else happens."""


@dataclass
class RequestCounts:
    """Of requests. `altered`: completed with another answer; `doubled`: those of them whose answer is too long."""

    submitted: int = 0
    completed: int = 0
    cancelled: int = 0
    refused: int = 0
    lost: int = 0
    altered: int = 0
    doubled: int = 0

    @property
    def unaccounted(self) -> int:
        """Of whom nobody knows anything."""
        return self.submitted - self.completed - self.cancelled - self.refused - self.lost


@dataclass
class ChaosReport(Report):
    """`by_kind`: completed requests. `exclusions`: those that no fault explains. `blows`: requests may be lost."""

    seed: int = 0
    minutes: float = 10.0
    blows: bool = False
    accounts: RequestCounts = field(default_factory=RequestCounts)
    by_kind: dict[str, int] = field(default_factory=dict)
    faults: dict[str, int] = field(default_factory=dict)
    exclusions: list[str] = field(default_factory=list)
    examples: list[str] = field(default_factory=list)

    def failures(self) -> list[str]:
        found, accounts = [*super().failures(), *self.exclusions], self.accounts
        lost = 0 if self.blows else accounts.lost
        counts = {"without an end": accounts.unaccounted, "lost": lost, "altered": accounts.altered}
        found += [f"{count} requests {what}" for what, count in counts.items() if count]
        if not accounts.completed:
            found.append("no request was completed")
        found += self.examples[:5]
        return [*found, f"do the same again with --seed {self.seed}"] if found else []

    def should_keep_log(self) -> bool:
        return bool(self.failures())

    def tables(self) -> list[Table | str]:
        tables: list[Table | str] = []
        for title, counts in (("requests", vars(self.accounts)), ("faults", self.faults)):
            tables.append(table := make_table(title, "times"))
            for name, count in counts.items():
                table.add_row(name, str(count))
        return [*tables, f"{len(self.by_kind)} of {len(REQUEST_KINDS)} kinds of requests were completed"]


class ChaosClients:
    """Clients that ask for one thing after the other; what and whether they leave early is drawn from the seed."""

    def __init__(self, clients: SdkClients, reference: dict[RequestKind, Any], report: ChaosReport) -> None:
        self._clients, self._reference, self._report = clients, reference, report

    async def run(self, index: int, deadline: float) -> None:
        drawn = random.Random(f"{self._report.seed} {index}")
        while time.monotonic() < deadline:
            kind = drawn.choice(tuple(self._reference))
            leaves_after_s = drawn.uniform(0.05, 4) if drawn.random() < DISCONNECT_FRACTION else None
            await self._send_request(kind, leaves_after_s)

    async def _send_request(self, kind: RequestKind, disconnect_after_s: float | None) -> None:
        accounts, parts = self._report.accounts, list[dict[str, Any]]()
        accounts.submitted += 1
        try:
            async with asyncio.timeout(disconnect_after_s):
                async for part in self._clients.iter_chunks(kind):
                    parts.append(part)
        except TimeoutError:
            accounts.cancelled += 1
        except RequestRejectedError as error:
            accounts.refused += 1
            log_progress(f"  refused: {error}")
            await asyncio.sleep(1)
        except (openai.OpenAIError, anthropic.AnthropicError) as error:
            accounts.lost += not isinstance(error, openai.APITimeoutError | anthropic.APITimeoutError)
            if self._report.blows and _is_expected_after_kill(error):
                await asyncio.sleep(1)
            else:
                self._report.examples.append(f"{kind}: {type(error).__name__} after {len(parts)} parts: {error}")
        else:
            accounts.completed += 1
            self._report.by_kind[str(kind)] = self._report.by_kind.get(str(kind), 0) + 1
            self._compare(kind, merge_chunks(parts))

    def _compare(self, kind: RequestKind, answer: Any) -> None:
        expected = self._reference[kind]
        if responses_match(expected, answer):
            return
        self._report.accounts.altered += 1
        self._report.accounts.doubled += len(json.dumps(answer)) > len(json.dumps(expected))
        self._report.examples.append(f"{kind}: {describe_difference(expected, answer)}")


def _is_expected_after_kill(error: Exception) -> bool:
    """A connection was cut, or a stream that had begun has ended with an error."""
    if isinstance(error, openai.APIStatusError | anthropic.APIStatusError):
        return error.status_code == 200
    return not isinstance(error, openai.APITimeoutError | anthropic.APITimeoutError)


async def collect_reference(clients: SdkClients, kinds: Sequence[RequestKind]) -> dict[RequestKind, Any]:
    """What each request is answered. Raises ElasticError where one fails, or is not answered the same twice."""

    async def answer(kind: RequestKind) -> Any:
        try:
            return merge_chunks([part async for part in clients.iter_chunks(kind)])
        except (RequestRejectedError, openai.OpenAIError, anthropic.AnthropicError) as error:
            raise ElasticError(f"undisturbed, {kind} fails: {error}") from error

    first, second = [await asyncio.gather(*map(answer, kinds)) for _ in range(2)]
    if unsure := [
        str(kind) for kind, one, other in zip(kinds, first, second, strict=True) if not responses_match(one, other)
    ]:
        raise ElasticError(f"undisturbed, these are not answered the same twice: {', '.join(unsure)}")
    return dict(zip(kinds, second, strict=True))


async def run_chaos(report: ChaosReport, num_clients: int, kinds: Sequence[RequestKind], daemon: DaemonHandle) -> None:
    feed = EventFeed(daemon)
    async with SdkClients(daemon.url) as clients, feed.subscribe():
        log_progress("  what each request is answered undisturbed")
        reference = await collect_reference(clients, kinds)
        until = time.monotonic() + 60 * report.minutes
        faults = FaultInjector(daemon, random.Random(report.seed), RANKS, MAX_RANKS_DOWN, report.faults, report.blows)
        asking = ChaosClients(clients, reference, report)
        work = [faults.run(until), *(asking.run(number, until) for number in range(num_clients))]
        if report.blows:
            assert daemon.process is not None
            blows = DestructiveFaultInjector(daemon.process.pid, random.Random(f"{report.seed} blows"), report.faults)
            operator = RandomOperator(daemon.url, random.Random(f"{report.seed} orders"), RANKS, report.problems)
            work += [blows.run(until), operator.run(until)]
        working = [asyncio.create_task(one) for one in work]
        tasks = working if report.blows else [*working, asyncio.create_task(_watch_exclusions(feed, faults, report))]
        try:
            await asyncio.gather(*working)
            await faults.restore()
            await wait_until_serving(daemon, RANKS)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        report.problems += faults.errors
        if report.blows:
            await _check_final_state(daemon, clients, reference, report)


async def _check_final_state(
    daemon: DaemonHandle, clients: SdkClients, reference: dict[RequestKind, Any], chaos: ChaosReport
) -> None:
    log_progress("  what each request is answered afterwards")
    after = await collect_reference(clients, tuple(reference))
    chaos.problems += [
        f"{kind}: another answer than before" for kind in after if not responses_match(reference[kind], after[kind])
    ]
    deadline = time.monotonic() + IDLE_TIMEOUT_S
    while (left := (await daemon.health())["in_flight"]) and time.monotonic() < deadline:
        await asyncio.sleep(0.1)
    if left:
        chaos.problems.append(f"{left} requests are in flight that have no client")


async def _watch_exclusions(feed: EventFeed, faults: FaultInjector, chaos: ChaosReport) -> None:
    seen = feed.mark()
    while True:
        for event in feed.since(seen):
            seen += 1
            if event["event"] == "rank_excluded" and not faults.is_exclusion_expected(event["rank"]):
                chaos.exclusions.append(f"nothing was done to a rank that was excluded: {_format_event(event)}")
        await asyncio.sleep(0.1)


def _format_event(event: Event) -> str:
    return json.dumps(event)[:MAX_EVENT_CHARS]


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("chaos", __doc__)
    parser.add_argument("--minutes", type=float, default=10.0, metavar="N", help="default: %(default)g")
    parser.add_argument("--seed", type=int, metavar="N", help="of what happens; default: another one each time")
    parser.add_argument("--clients", type=positive_int, default=10, metavar="N", help="at once (%(default)s)")
    parser.add_argument("--tokens", type=positive_int, default=TOKENS, metavar="N", help="of an answer (%(default)s)")
    parser.add_argument(
        "--blows",
        action="store_true",
        help="also kill all ranks, the front end or an API server, and give orders at any moment: requests may fail, "
        "but none may hang or be altered",
    )
    parser.add_argument(
        "--drafting",
        metavar="JSON",
        help="vLLM's --speculative-config; requests are then those for which nothing is drawn at random",
    )
    parser.add_argument(
        "--tensor-parallel-size", type=positive_int, default=1, metavar="T", help="processes of each rank (%(default)s)"
    )
    parser.add_argument("--serve-args", type=shlex.split, default=[], metavar="FLAGS", help="more for the daemon")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(arguments)
    seed = options.seed if options.seed is not None else random.randrange(1 << 32)
    chaos = ChaosReport(seed=seed, minutes=options.minutes, blows=options.blows)
    name = f"{chaos.minutes:g} minutes with seed {seed}"
    kinds = [
        kind.with_max_tokens(options.tokens)
        for kind in REQUEST_KINDS
        if kind.supports_spec_decode or not options.drafting
    ]
    drafting = ("--speculative-config", options.drafting) if options.drafting else ()
    flags = (
        *WATCHDOG_FLAGS,
        *SERVE_FLAGS,
        *EPLB_FLAGS,
        *drafting,
        *(HOLD_FLAGS if options.blows else ()),
        "--tensor-parallel-size",
        str(options.tensor_parallel_size),
        *options.serve_args,
    )
    os.environ.update(HANG_FAULT_ENV)
    return run_benchmark(
        chaos,
        run_with_daemon(chaos, name, RANKS, partial(run_chaos, chaos, options.clients, kinds), flags),
        options.json,
    )
