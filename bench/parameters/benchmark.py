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
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import httpx
from rich.table import Table

from bench.chaos.benchmark import WATCHDOG_FLAGS
from bench.lib.cli import log_progress, make_base_parser, positive_int
from bench.lib.deployment import EventFeed, run_with_daemon, wait_until_serving
from bench.lib.group_changes import rank_rejoined
from bench.lib.report import Report, make_table, run_benchmark
from bench.lib.request_kinds import SERVE_FLAGS, describe_difference, merge_chunks, responses_match
from bench.parameters.random_requests import (
    TEXT_PROMPTS,
    PromptsByRoute,
    RandomRequest,
    embedding_prompts,
    merge_prompts,
    multimodal_prompts,
    sample_request,
)
from elastic_daemon.cli.drill.daemon import DaemonHandle, open_rank_processes

RANKS = 2
TIMEOUT_S = 300.0
NO_RESPONSE = 0
"""In place of a status."""
NEG_INF_LOGPROB = -9999.0
"""What vLLM writes for minus infinity."""
UNHANDLED_ERROR_MESSAGE = "Exception in ASGI application"
"""What the log has of some requests that fail by themselves."""
CACHE_USAGE_FIELDS = ("cached_tokens", "cache_write_tokens", "cache_read_input_tokens", "cache_creation_input_tokens")
"""These depend on what was asked before."""
MAX_PROBLEMS = 10
BASE64_PATTERN = re.compile(r"[A-Za-z0-9+/=]{80,}")
"""A picture or a tensor, which no report is to spell out."""


@dataclass(frozen=True)
class ParsedResponse:
    """`content`: of an error only its code, for its text may name the request."""

    status: int
    content: Any = field(default=None, repr=False)
    error: str = field(default="", compare=False)


@dataclass
class ParametersReport(Report):
    """`statuses`: of undisturbed answers. `resumed`: answers that killed ranks had begun. `failing`: by each error
    with 500, the shortest request that got it."""

    seed: int = 0
    kills: int = 0
    resumed: int = 0
    statuses: Counter[int] = field(default_factory=Counter)
    failing: dict[str, str] = field(default_factory=dict)

    def compare(self, request: RandomRequest, reference: ParsedResponse, actual: ParsedResponse) -> None:
        asked = f"{request.route} {BASE64_PATTERN.sub('…', json.dumps(request.body))}"
        self.statuses[reference.status] += 1
        if lacking := [one for one in (reference, actual) if one.status in (NO_RESPONSE, 503)]:
            self.problems.append(f"{asked}: not served: {lacking[0].error}")
        elif reference.status != actual.status:
            self.problems.append(f"{asked}: {reference} and then {actual}")
        elif not responses_match(reference.content, actual.content):
            self.problems.append(f"{asked}: {describe_difference(reference.content, actual.content)}")
        elif reference.status >= 500:
            self.failing[reference.error] = min(self.failing.get(reference.error, asked), asked, key=len)

    def failures(self) -> list[str]:
        found = super().failures()
        # Each request is asked twice.
        if sum(one.startswith(UNHANDLED_ERROR_MESSAGE) for one in found) <= 2 * self.statuses[500]:
            found = [one for one in found if not one.startswith(UNHANDLED_ERROR_MESSAGE)]
        if not found and self.statuses[200] <= self.statuses[500]:
            found = [f"too little was tried: {self.statuses[200]} requests were completed, {self.statuses[500]} failed"]
        more = [f"and {len(found) - MAX_PROBLEMS} more"] if len(found) > MAX_PROBLEMS else []
        return [*found[:MAX_PROBLEMS], *more, f"do the same again with --seed {self.seed}"] if found else []

    def to_json(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "outcome"}

    def tables(self) -> list[Table | str]:
        table = make_table("status", "requests")
        for status, count in sorted(self.statuses.items()):
            table.add_row(str(status or "none"), str(count))
        failing = (f"fails by itself: {asked}: {error}" for error, asked in self.failing.items())
        return [table, f"{self.kills} kills, after which {self.resumed} answers went on elsewhere", *failing]


def parse_response(status: int, text: str, streamed: bool) -> ParsedResponse:
    """An error in a stream counts as if it had come first."""
    if streamed and status == 200:
        parts = [json.loads(line[6:]) for line in text.splitlines() if line.startswith("data: {")]
    else:
        parts = [json.loads(text) if text.startswith("{") else {"error": {"message": text}}]
    errors = [part["error"] for part in parts if part.get("error")]
    if status == 200 and not errors:
        return ParsedResponse(status, _drop_impossible_tokens(merge_chunks(parts)))
    error: dict[str, Any] = errors[0] if errors else {"message": text}
    return ParsedResponse(
        error.get("code") or (500 if status == 200 else status), error=str(error.get("message"))[:200]
    )


def _drop_impossible_tokens(value: Any) -> Any:
    """Without tokens that cannot come. All have the same logprob, and any may fill up a list of the likeliest."""
    if isinstance(value, dict):
        return {
            name: _drop_impossible_tokens(one)
            for name, one in value.items()
            if name not in CACHE_USAGE_FIELDS and not _is_impossible(one)
        }
    if isinstance(value, list):
        return [_drop_impossible_tokens(one) for one in value if not _is_impossible(one)]
    return value


def _is_impossible(value: Any) -> bool:
    logprob = value.get("logprob") if isinstance(value, dict) else value
    return isinstance(logprob, float) and logprob <= NEG_INF_LOGPROB


async def send_request(client: httpx.AsyncClient, request: RandomRequest) -> ParsedResponse:
    try:
        response = await client.post(request.route, json=request.body)
    except httpx.TransportError as error:
        return ParsedResponse(NO_RESPONSE, error=repr(error))
    return parse_response(response.status_code, response.text, request.body["stream"])


async def run_rounds(
    report: ParametersReport, options: argparse.Namespace, prompts: PromptsByRoute, daemon: DaemonHandle
) -> None:
    feed, until = EventFeed(daemon), time.monotonic() + 60 * options.minutes
    chance = random.Random(report.seed)
    # A connection that has served an error of vLLM's may be closed at any moment.
    limits = httpx.Limits(max_connections=None, max_keepalive_connections=0)
    async with httpx.AsyncClient(base_url=daemon.url, timeout=TIMEOUT_S, limits=limits) as client, feed.subscribe():
        models = [model["id"] for model in (await client.get("/v1/models")).json()["data"]]
        while time.monotonic() < until:
            requests = [
                sample_request(chance, models, options.tokens, options.greedy, prompts) for _ in range(options.clients)
            ]
            await _run_round(report, requests, chance, client, daemon, feed)
            log_progress(f"  {report.statuses.total()} requests, {len(report.problems)} problems")


async def _run_round(
    report: ParametersReport,
    requests: Sequence[RandomRequest],
    rng: random.Random,
    client: httpx.AsyncClient,
    daemon: DaemonHandle,
    feed: EventFeed,
) -> None:
    mark, began = feed.mark(), time.monotonic()
    undisturbed = await asyncio.gather(*(send_request(client, request) for request in requests))
    took_s = time.monotonic() - began
    await wait_until_serving(daemon, RANKS)
    rank, order = rng.randrange(RANKS), rng.sample(range(len(requests)), len(requests))
    with open_rank_processes(await daemon.health(), [rank]) as (victim,):
        killed = feed.mark()
        asking = {number: asyncio.create_task(send_request(client, requests[number])) for number in order}
        await asyncio.sleep(took_s * rng.uniform(0.1, 0.6))
        victim.send_signal(signal.SIGKILL)
    for number, task in asking.items():
        report.compare(requests[number], undisturbed[number], await task)
    await feed.wait_for(f"return of rank {rank}", killed, rank_rejoined(rank))
    await wait_until_serving(daemon, RANKS)
    report.kills += 1
    report.resumed += (await daemon.health())["last_shrink"]["requests"]["replayed"]
    if len(lost := [event for event in feed.since(mark) if event["event"] == "rank_excluded"]) > 1:
        reasons = "; ".join(event["reason"] for event in lost)
        report.problems.append(f"kill {report.kills}: more ranks were lost than the killed one: {reasons}")


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("parameters", __doc__)
    parser.add_argument("--minutes", type=float, default=3.0, metavar="N", help="default: %(default)g")
    parser.add_argument("--seed", type=int, metavar="N", help="of what is drawn; default: another one each time")
    parser.add_argument("--clients", type=positive_int, default=48, metavar="N", help="at once (%(default)s)")
    parser.add_argument("--tokens", type=positive_int, default=24, metavar="N", help="of an answer (%(default)s)")
    parser.add_argument("--greedy", action="store_true", help="no temperature: with drafts a seed fixes no tokens")
    parser.add_argument(
        "--embeddings", type=positive_int, metavar="WIDTH", help="also as prompts; the bundled model: 128"
    )
    parser.add_argument("--pictures", action="store_true", help="and videos, for a model that reads them")
    parser.add_argument("--serve-args", type=shlex.split, default=[], metavar="FLAGS", help="more for the daemon")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(arguments)
    findings = ParametersReport(seed=options.seed if options.seed is not None else random.randrange(1 << 32))
    name = f"{options.minutes:g} minutes with seed {findings.seed}"
    flags, kinds = [*WATCHDOG_FLAGS, *SERVE_FLAGS, *options.serve_args], [TEXT_PROMPTS]
    if options.embeddings:
        flags.append("--enable-prompt-embeds")
        kinds.append(embedding_prompts(options.embeddings))
    if options.pictures:
        kinds.append(multimodal_prompts())
    asking = partial(run_rounds, findings, options, merge_prompts(*kinds))
    return run_benchmark(findings, run_with_daemon(findings, name, RANKS, asking, flags), options.json)
