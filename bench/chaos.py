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
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import anthropic
import openai
from rich.table import Table

from bench.changes import Event
from bench.chaos_blows import HOLD, Blows
from bench.chaos_faults import HANGING, Faults
from bench.chaos_orders import Operator
from bench.chaos_requests import KINDS, SERVE_FLAGS, TOKENS, Clients, Kind, Refused, difference, merged, same
from bench.command import make_parser, positive, say
from bench.deployment import Feed, live, until_serving
from bench.report import Report, conduct, figures_table
from elastic_daemon.cli.drill.daemon import Daemon
from elastic_daemon.errors import ElasticError

RANKS, SPARE = 4, 2
LEAVING = 0.1
"""The share of requests whose client leaves before the answer is whole."""
SHOWN = 500
IDLE_S = 5.0
"""By then /health knows that the last request has ended."""
WATCHDOG = ("--watchdog-flags=--max-exclusions 100 --repeat-restarts 0",)
"""It would take GPUs away for good whose ranks fail as often as they do here, as it should."""
BALANCING = ("--eplb-config", json.dumps({"window_size": 100, "step_interval": 400}))
"""Often: experts are to move while everything else happens."""


@dataclass
class Accounts:
    """Of requests. `altered`: completed with another answer; `doubled`: those of them whose answer is too long."""

    submitted: int = 0
    completed: int = 0
    cancelled: int = 0
    refused: int = 0
    lost: int = 0
    altered: int = 0
    doubled: int = 0

    @property
    def open(self) -> int:
        """Of whom nobody knows anything."""
        return self.submitted - self.completed - self.cancelled - self.refused - self.lost


@dataclass
class Chaos(Report):
    """`by_kind`: completed requests. `exclusions`: those that no fault explains. `blows`: requests may be lost."""

    seed: int = 0
    minutes: float = 10.0
    blows: bool = False
    accounts: Accounts = field(default_factory=Accounts)
    by_kind: dict[str, int] = field(default_factory=dict)
    faults: dict[str, int] = field(default_factory=dict)
    exclusions: list[str] = field(default_factory=list)
    examples: list[str] = field(default_factory=list)

    def wrong(self) -> list[str]:
        found, accounts = [*super().wrong(), *self.exclusions], self.accounts
        lost = 0 if self.blows else accounts.lost
        counts = {"without an end": accounts.open, "lost": lost, "altered": accounts.altered}
        found += [f"{count} requests {what}" for what, count in counts.items() if count]
        if not accounts.completed:
            found.append("no request was completed")
        found += self.examples[:5]
        return [*found, f"do the same again with --seed {self.seed}"] if found else []

    def needs_log(self) -> bool:
        return bool(self.wrong())

    def tables(self) -> list[Table | str]:
        tables: list[Table | str] = []
        for title, counts in (("requests", vars(self.accounts)), ("faults", self.faults)):
            tables.append(table := figures_table(title, "times"))
            for name, count in counts.items():
                table.add_row(name, str(count))
        return [*tables, f"{len(self.by_kind)} of {len(KINDS)} kinds of requests were completed"]


class Callers:
    """Clients that ask for one thing after the other; what and whether they leave early is drawn from the seed."""

    def __init__(self, clients: Clients, reference: dict[Kind, Any], chaos: Chaos) -> None:
        self._clients, self._reference, self._chaos = clients, reference, chaos

    async def go_on(self, number: int, until: float) -> None:
        drawn = random.Random(f"{self._chaos.seed} {number}")
        while time.monotonic() < until:
            kind = drawn.choice(tuple(self._reference))
            leaves_after_s = drawn.uniform(0.05, 4) if drawn.random() < LEAVING else None
            await self._ask(kind, leaves_after_s)

    async def _ask(self, kind: Kind, leaves_after_s: float | None) -> None:
        accounts, parts = self._chaos.accounts, list[dict[str, Any]]()
        accounts.submitted += 1
        try:
            async with asyncio.timeout(leaves_after_s):
                async for part in self._clients.parts(kind):
                    parts.append(part)
        except TimeoutError:
            accounts.cancelled += 1
        except Refused as error:
            accounts.refused += 1
            say(f"  refused: {error}")
            await asyncio.sleep(1)
        except (openai.OpenAIError, anthropic.AnthropicError) as error:
            accounts.lost += not isinstance(error, openai.APITimeoutError | anthropic.APITimeoutError)
            if self._chaos.blows and _may_follow_a_blow(error):
                await asyncio.sleep(1)
            else:
                self._chaos.examples.append(f"{kind}: {type(error).__name__} after {len(parts)} parts: {error}")
        else:
            accounts.completed += 1
            self._chaos.by_kind[str(kind)] = self._chaos.by_kind.get(str(kind), 0) + 1
            self._compare(kind, merged(parts))

    def _compare(self, kind: Kind, answer: Any) -> None:
        expected = self._reference[kind]
        if same(expected, answer):
            return
        self._chaos.accounts.altered += 1
        self._chaos.accounts.doubled += len(json.dumps(answer)) > len(json.dumps(expected))
        self._chaos.examples.append(f"{kind}: {difference(expected, answer)}")


def _may_follow_a_blow(error: Exception) -> bool:
    """A connection was cut, or a stream that had begun has ended with an error."""
    if isinstance(error, openai.APIStatusError | anthropic.APIStatusError):
        return error.status_code == 200
    return not isinstance(error, openai.APITimeoutError | anthropic.APITimeoutError)


async def undisturbed(clients: Clients, kinds: Sequence[Kind]) -> dict[Kind, Any]:
    """What each request is answered. Raises ElasticError where one fails, or is not answered the same twice."""

    async def answer(kind: Kind) -> Any:
        try:
            return merged([part async for part in clients.parts(kind)])
        except (Refused, openai.OpenAIError, anthropic.AnthropicError) as error:
            raise ElasticError(f"undisturbed, {kind} fails: {error}") from error

    first, second = [await asyncio.gather(*map(answer, kinds)) for _ in range(2)]
    if unsure := [str(kind) for kind, one, other in zip(kinds, first, second, strict=True) if not same(one, other)]:
        raise ElasticError(f"undisturbed, these are not answered the same twice: {', '.join(unsure)}")
    return dict(zip(kinds, second, strict=True))


async def disturb(chaos: Chaos, callers: int, kinds: Sequence[Kind], daemon: Daemon) -> None:
    feed = Feed(daemon)
    async with Clients(daemon.url) as clients, feed.followed():
        say("  what each request is answered undisturbed")
        reference = await undisturbed(clients, kinds)
        until = time.monotonic() + 60 * chaos.minutes
        faults = Faults(daemon, random.Random(chaos.seed), RANKS, SPARE, chaos.faults, chaos.blows)
        asking = Callers(clients, reference, chaos)
        work = [faults.go_on(until), *(asking.go_on(number, until) for number in range(callers))]
        if chaos.blows:
            assert daemon.process is not None
            blows = Blows(daemon.process.pid, random.Random(f"{chaos.seed} blows"), chaos.faults)
            operator = Operator(daemon.url, random.Random(f"{chaos.seed} orders"), RANKS, chaos.problems)
            work += [blows.go_on(until), operator.go_on(until)]
        working = [asyncio.create_task(one) for one in work]
        tasks = working if chaos.blows else [*working, asyncio.create_task(_watch(feed, faults, chaos))]
        try:
            await asyncio.gather(*working)
            await faults.restore()
            await until_serving(daemon, RANKS)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        chaos.problems += faults.troubles
        if chaos.blows:
            await _judge_what_is_left(daemon, clients, reference, chaos)


async def _judge_what_is_left(daemon: Daemon, clients: Clients, reference: dict[Kind, Any], chaos: Chaos) -> None:
    say("  what each request is answered afterwards")
    after = await undisturbed(clients, tuple(reference))
    chaos.problems += [
        f"{kind}: another answer than before" for kind in after if not same(reference[kind], after[kind])
    ]
    deadline = time.monotonic() + IDLE_S
    while (left := (await daemon.health())["in_flight"]) and time.monotonic() < deadline:
        await asyncio.sleep(0.1)
    if left:
        chaos.problems.append(f"{left} requests are in flight that have no client")


async def _watch(feed: Feed, faults: Faults, chaos: Chaos) -> None:
    seen = feed.mark()
    while True:
        for event in feed.since(seen):
            seen += 1
            if event["event"] == "rank_excluded" and not faults.is_excused(event["rank"]):
                chaos.exclusions.append(f"nothing was done to a rank that was excluded: {_short(event)}")
        await asyncio.sleep(0.1)


def _short(event: Event) -> str:
    return json.dumps(event)[:SHOWN]


def parser() -> argparse.ArgumentParser:
    parser = make_parser("chaos", __doc__)
    parser.add_argument("--minutes", type=float, default=10.0, metavar="N", help="default: %(default)g")
    parser.add_argument("--seed", type=int, metavar="N", help="of what happens; default: another one each time")
    parser.add_argument("--clients", type=positive, default=10, metavar="N", help="at once (%(default)s)")
    parser.add_argument("--tokens", type=positive, default=TOKENS, metavar="N", help="of an answer (%(default)s)")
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
        "--tensor-parallel-size", type=positive, default=1, metavar="T", help="processes of each rank (%(default)s)"
    )
    parser.add_argument("--serve-args", type=shlex.split, default=[], metavar="FLAGS", help="more for the daemon")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    options = parser().parse_args(arguments)
    seed = options.seed if options.seed is not None else random.randrange(1 << 32)
    chaos = Chaos(seed=seed, minutes=options.minutes, blows=options.blows)
    name = f"{chaos.minutes:g} minutes with seed {seed}"
    kinds = [kind.cut_to(options.tokens) for kind in KINDS if kind.suits_drafts or not options.drafting]
    drafting = ("--speculative-config", options.drafting) if options.drafting else ()
    flags = (
        *WATCHDOG,
        *SERVE_FLAGS,
        *BALANCING,
        *drafting,
        *(HOLD if options.blows else ()),
        "--tensor-parallel-size",
        str(options.tensor_parallel_size),
        *options.serve_args,
    )
    os.environ.update(HANGING)
    return conduct(
        chaos, live(chaos, name, RANKS, partial(disturb, chaos, options.clients, kinds), flags), options.json
    )


if __name__ == "__main__":
    sys.exit(main())
