"""Requests with parameters drawn at random, each asked twice: undisturbed, and among others while a rank is killed.

Starts a real daemon with two CPU ranks. Both answers must be the same, and no request may end a rank or hang. A request
that fails both times with 500 and harms nobody else is listed: vLLM has such. Run it with each feature whose flags
change how tokens are made: --serve-args. A failure prints the seed that draws the same requests again.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import re
import shlex
import signal
import sys
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import httpx
from rich.table import Table

from bench.changes import rejoined
from bench.chaos import WATCHDOG
from bench.chaos_requests import SERVE_FLAGS, difference, merged, same
from bench.command import make_parser, positive, say
from bench.deployment import Feed, live, until_serving
from bench.drawn_prompts import TEXTS, Prompts, joined, with_embeddings, with_pictures
from bench.drawn_requests import Request, draw
from bench.report import Report, conduct, figures_table
from elastic_daemon.cli.drill.daemon import Daemon, victims_of

RANKS = 2
TIMEOUT_S = 300.0
NO_ANSWER = 0
"""In place of a status."""
IMPOSSIBLE = -9999.0
"""What vLLM writes for minus infinity."""
UNHANDLED = "Exception in ASGI application"
"""What the log has of some requests that fail by themselves."""
CACHED = ("cached_tokens", "cache_write_tokens", "cache_read_input_tokens", "cache_creation_input_tokens")
"""These depend on what was asked before."""
SHOWN = 10
ENCODED = re.compile(r"[A-Za-z0-9+/=]{80,}")
"""A picture or a tensor, which no report is to spell out."""


@dataclass(frozen=True)
class Answer:
    """`content`: of an error only its code, for its text may name the request."""

    status: int
    content: Any = field(default=None, repr=False)
    error: str = field(default="", compare=False)


@dataclass
class Findings(Report):
    """`statuses`: of undisturbed answers. `resumed`: answers that killed ranks had begun. `failing`: by each error
    with 500, the shortest request that got it."""

    seed: int = 0
    kills: int = 0
    resumed: int = 0
    statuses: Counter[int] = field(default_factory=Counter)
    failing: dict[str, str] = field(default_factory=dict)

    def judge(self, request: Request, undisturbed: Answer, disturbed: Answer) -> None:
        asked = f"{request.route} {ENCODED.sub('…', json.dumps(request.body))}"
        self.statuses[undisturbed.status] += 1
        if lacking := [one for one in (undisturbed, disturbed) if one.status in (NO_ANSWER, 503)]:
            self.problems.append(f"{asked}: not served: {lacking[0].error}")
        elif undisturbed.status != disturbed.status:
            self.problems.append(f"{asked}: {undisturbed} and then {disturbed}")
        elif not same(undisturbed.content, disturbed.content):
            self.problems.append(f"{asked}: {difference(undisturbed.content, disturbed.content)}")
        elif undisturbed.status >= 500:
            self.failing[undisturbed.error] = min(self.failing.get(undisturbed.error, asked), asked, key=len)

    def wrong(self) -> list[str]:
        found = super().wrong()
        # Each request is asked twice.
        if sum(one.startswith(UNHANDLED) for one in found) <= 2 * self.statuses[500]:
            found = [one for one in found if not one.startswith(UNHANDLED)]
        if not found and self.statuses[200] <= self.statuses[500]:
            found = [f"too little was tried: {self.statuses[200]} requests were completed, {self.statuses[500]} failed"]
        more = [f"and {len(found) - SHOWN} more"] if len(found) > SHOWN else []
        return [*found[:SHOWN], *more, f"do the same again with --seed {self.seed}"] if found else []

    def to_json(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "outcome"}

    def tables(self) -> list[Table | str]:
        table = figures_table("status", "requests")
        for status, count in sorted(self.statuses.items()):
            table.add_row(str(status or "none"), str(count))
        failing = (f"fails by itself: {asked}: {error}" for error, asked in self.failing.items())
        return [table, f"{self.kills} kills, after which {self.resumed} answers went on elsewhere", *failing]


def answer_of(status: int, text: str, streamed: bool) -> Answer:
    """An error in a stream counts as if it had come first."""
    if streamed and status == 200:
        parts = [json.loads(line[6:]) for line in text.splitlines() if line.startswith("data: {")]
    else:
        parts = [json.loads(text) if text.startswith("{") else {"error": {"message": text}}]
    errors = [part["error"] for part in parts if part.get("error")]
    if status == 200 and not errors:
        return Answer(status, _possible(merged(parts)))
    error: dict[str, Any] = errors[0] if errors else {"message": text}
    return Answer(error.get("code") or (500 if status == 200 else status), error=str(error.get("message"))[:200])


def _possible(value: Any) -> Any:
    """Without tokens that cannot come. All have the same logprob, and any may fill up a list of the likeliest."""
    if isinstance(value, dict):
        return {name: _possible(one) for name, one in value.items() if name not in CACHED and not _is_impossible(one)}
    if isinstance(value, list):
        return [_possible(one) for one in value if not _is_impossible(one)]
    return value


def _is_impossible(value: Any) -> bool:
    logprob = value.get("logprob") if isinstance(value, dict) else value
    return isinstance(logprob, float) and logprob <= IMPOSSIBLE


async def ask(client: httpx.AsyncClient, request: Request) -> Answer:
    try:
        response = await client.post(request.route, json=request.body)
    except httpx.TransportError as error:
        return Answer(NO_ANSWER, error=repr(error))
    return answer_of(response.status_code, response.text, request.body["stream"])


async def rounds(findings: Findings, options: argparse.Namespace, prompts: Prompts, daemon: Daemon) -> None:
    feed, until = Feed(daemon), time.monotonic() + 60 * options.minutes
    chance = random.Random(findings.seed)
    # A connection that has served an error of vLLM's may be closed at any moment.
    limits = httpx.Limits(max_connections=None, max_keepalive_connections=0)
    async with httpx.AsyncClient(base_url=daemon.url, timeout=TIMEOUT_S, limits=limits) as client, feed.followed():
        models = [model["id"] for model in (await client.get("/v1/models")).json()["data"]]
        while time.monotonic() < until:
            requests = [draw(chance, models, options.tokens, options.greedy, prompts) for _ in range(options.clients)]
            await _twice(findings, requests, chance, client, daemon, feed)
            say(f"  {findings.statuses.total()} requests, {len(findings.problems)} problems")


async def _twice(
    findings: Findings,
    requests: Sequence[Request],
    chance: random.Random,
    client: httpx.AsyncClient,
    daemon: Daemon,
    feed: Feed,
) -> None:
    mark, began = feed.mark(), time.monotonic()
    undisturbed = await asyncio.gather(*(ask(client, request) for request in requests))
    took_s = time.monotonic() - began
    await until_serving(daemon, RANKS)
    rank, order = chance.randrange(RANKS), chance.sample(range(len(requests)), len(requests))
    with victims_of(await daemon.health(), [rank]) as (victim,):
        killed = feed.mark()
        asking = {number: asyncio.create_task(ask(client, requests[number])) for number in order}
        await asyncio.sleep(took_s * chance.uniform(0.1, 0.6))
        victim.send(signal.SIGKILL)
    for number, task in asking.items():
        findings.judge(requests[number], undisturbed[number], await task)
    await feed.until(f"return of rank {rank}", killed, rejoined(rank))
    await until_serving(daemon, RANKS)
    findings.kills += 1
    findings.resumed += (await daemon.health())["last_shrink"]["requests"]["replayed"]
    if len(lost := [event for event in feed.since(mark) if event["event"] == "rank_excluded"]) > 1:
        reasons = "; ".join(event["reason"] for event in lost)
        findings.problems.append(f"kill {findings.kills}: more ranks were lost than the killed one: {reasons}")


def parser() -> argparse.ArgumentParser:
    parser = make_parser("parameters", __doc__)
    parser.add_argument("--minutes", type=float, default=3.0, metavar="N", help="default: %(default)g")
    parser.add_argument("--seed", type=int, metavar="N", help="of what is drawn; default: another one each time")
    parser.add_argument("--clients", type=positive, default=48, metavar="N", help="at once (%(default)s)")
    parser.add_argument("--tokens", type=positive, default=24, metavar="N", help="of an answer (%(default)s)")
    parser.add_argument("--greedy", action="store_true", help="no temperature: with drafts a seed fixes no tokens")
    parser.add_argument("--embeddings", type=positive, metavar="WIDTH", help="also as prompts; the bundled model: 128")
    parser.add_argument("--pictures", action="store_true", help="and videos, for a model that reads them")
    parser.add_argument("--serve-args", type=shlex.split, default=[], metavar="FLAGS", help="more for the daemon")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    options = parser().parse_args(arguments)
    findings = Findings(seed=options.seed if options.seed is not None else random.randrange(1 << 32))
    name = f"{options.minutes:g} minutes with seed {findings.seed}"
    flags, kinds = [*WATCHDOG, *SERVE_FLAGS, *options.serve_args], [TEXTS]
    if options.embeddings:
        flags.append("--enable-prompt-embeds")
        kinds.append(with_embeddings(options.embeddings))
    if options.pictures:
        kinds.append(with_pictures())
    asking = partial(rounds, findings, options, joined(*kinds))
    return conduct(findings, live(findings, name, RANKS, asking, flags), options.json)


if __name__ == "__main__":
    sys.exit(main())
