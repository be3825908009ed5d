"""Fuzz request parameters: send each random request twice, without faults and while a rank is killed.

The daemon has two CPU ranks. Both responses must match, and no request may hang or crash a rank. A request that returns
500 both times without affecting others is only listed, because vLLM has such cases. Run it with --serve-args for each
feature that changes how tokens are generated. A failure prints the seed that repeats the run.
"""

import argparse
import asyncio
import json
import random
import re
import signal
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import httpx
from rich.table import Table

from bench.lib.cli import add_count, add_float, add_seed, add_serve_args, log_progress, make_base_parser, positive_int
from bench.lib.deployment import FREQUENT_FAULTS_FLAGS, EventFeed, run_with_daemon, wait_until_serving
from bench.lib.group_changes import rank_rejoined
from bench.lib.report import Report, count_table, run_benchmark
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
NO_RESPONSE = 0  # in place of an HTTP status
NEG_INF_LOGPROB = -9999.0  # vLLM's encoding of minus infinity
UNHANDLED_ERROR_MESSAGE = "Exception in ASGI application"
"""Logged for some of the requests that return 500 even without a fault."""
CACHE_USAGE_FIELDS = ("cached_tokens", "cache_write_tokens", "cache_read_input_tokens", "cache_creation_input_tokens")
"""Ignored, because they depend on earlier requests."""
MAX_PROBLEMS = 10
BASE64_PATTERN = re.compile(r"[A-Za-z0-9+/=]{80,}")
"""Matches encoded images and tensors, which reports elide."""


@dataclass(frozen=True)
class ParsedResponse:
    status: int
    content: Any = field(default=None, repr=False)
    error: str = field(default="", compare=False)  # not compared, because it may contain the request id


@dataclass
class ParametersReport(Report):
    seed: int = 0
    kills: int = 0
    resumed: int = 0  # replayed requests
    statuses: Counter[int] = field(default_factory=Counter)  # of the reference responses
    failing: dict[str, str] = field(default_factory=dict)  # the shortest request for each server error message

    def compare(self, request: RandomRequest, reference: ParsedResponse, actual: ParsedResponse) -> None:
        label = f"{request.route} {BASE64_PATTERN.sub('…', json.dumps(request.body))}"
        self.statuses[reference.status] += 1
        if unserved := [response for response in (reference, actual) if response.status in (NO_RESPONSE, 503)]:
            self.problems.append(f"{label}: not served: {unserved[0].error}")
        elif reference.status != actual.status:
            self.problems.append(f"{label}: {reference} and then {actual}")
        elif not responses_match(reference.content, actual.content):
            self.problems.append(f"{label}: {describe_difference(reference.content, actual.content)}")
        elif reference.status >= 500:
            self.failing[reference.error] = min(self.failing.get(reference.error, label), label, key=len)

    def failures(self) -> list[str]:
        failures, completed, failed = super().failures(), self.statuses[200], self.statuses[500]
        others = [failure for failure in failures if not failure.startswith(UNHANDLED_ERROR_MESSAGE)]
        if len(failures) - len(others) <= 2 * failed:  # each request is sent twice
            failures = others
        if not failures and completed <= failed:
            failures = [f"too few requests succeeded to test anything: {completed} completed, {failed} failed"]
        if len(failures) > MAX_PROBLEMS:
            failures[MAX_PROBLEMS:] = [f"and {len(failures) - MAX_PROBLEMS} more"]
        return [*failures, f"repeat this run with --seed {self.seed}"] if failures else []

    def to_json(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "outcome"}

    def tables(self) -> list[Table | str]:
        statuses = ((str(status or "none"), count) for status, count in sorted(self.statuses.items()))
        failing = (f"fails even without a fault: {request}: {error}" for error, request in self.failing.items())
        return [count_table("status", statuses), f"{self.kills} kills, {self.resumed} replayed requests", *failing]


def parse_response(status: int, text: str, streamed: bool) -> ParsedResponse:
    """Parse a response body. An error inside a stream is treated like an error status."""
    if streamed and status == 200:
        chunks = [json.loads(line[6:]) for line in text.splitlines() if line.startswith("data: {")]
    else:
        chunks = [json.loads(text) if text.startswith("{") else {"error": {"message": text}}]
    errors = [chunk["error"] for chunk in chunks if chunk.get("error")]
    if status == 200 and not errors:
        return ParsedResponse(status, _drop_unstable_fields(merge_chunks(chunks)))
    error: dict[str, Any] = errors[0] if errors else {"message": text}
    code = error.get("code") or (500 if status == 200 else status)
    return ParsedResponse(code, error=str(error.get("message"))[:200])


def _drop_unstable_fields(value: Any) -> Any:
    """Drop cache usage, and tokens of probability zero, any of which may pad a list of top logprobs."""
    if isinstance(value, dict):
        keys = [key for key, item in value.items() if key not in CACHE_USAGE_FIELDS and not _is_impossible(item)]
        return {key: _drop_unstable_fields(value[key]) for key in keys}
    if isinstance(value, list):
        return [_drop_unstable_fields(item) for item in value if not _is_impossible(item)]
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
    report: ParametersReport, args: argparse.Namespace, prompts: PromptsByRoute, daemon: DaemonHandle
) -> None:
    feed, deadline, rng = EventFeed(daemon), time.monotonic() + 60 * args.minutes, random.Random(report.seed)
    # No keep-alive: after an error in vLLM, the server may close the connection at any moment.
    limits = httpx.Limits(max_connections=None, max_keepalive_connections=0)
    async with httpx.AsyncClient(base_url=daemon.url, timeout=TIMEOUT_S, limits=limits) as client, feed.subscribe():
        models = [model["id"] for model in (await client.get("/v1/models")).json()["data"]]
        while time.monotonic() < deadline:
            requests = [sample_request(rng, models, args.tokens, args.greedy, prompts) for _ in range(args.clients)]
            await _run_round(report, requests, rng, client, daemon, feed)
            log_progress(f"  {report.statuses.total()} requests, {len(report.problems)} problems")


async def _run_round(
    report: ParametersReport,
    requests: Sequence[RandomRequest],
    rng: random.Random,
    client: httpx.AsyncClient,
    daemon: DaemonHandle,
    feed: EventFeed,
) -> None:
    round_mark, started_at = feed.mark(), time.monotonic()
    reference = await asyncio.gather(*(send_request(client, request) for request in requests))
    reference_s = time.monotonic() - started_at
    await wait_until_serving(daemon, RANKS)
    rank, shuffled = rng.randrange(RANKS), rng.sample(range(len(requests)), len(requests))
    with open_rank_processes(await daemon.health(), [rank]) as (victim,):
        kill_mark = feed.mark()
        tasks = {index: asyncio.create_task(send_request(client, requests[index])) for index in shuffled}
        await asyncio.sleep(reference_s * rng.uniform(0.1, 0.6))
        victim.send_signal(signal.SIGKILL)
    for index, task in tasks.items():
        report.compare(requests[index], reference[index], await task)
    await feed.wait_for(f"rejoin of rank {rank}", kill_mark, rank_rejoined(rank))
    await wait_until_serving(daemon, RANKS)
    report.kills += 1
    report.resumed += (await daemon.health())["last_shrink"]["requests"]["replayed"]
    if len(reasons := [event["reason"] for event in feed.since(round_mark) if event["event"] == "rank_excluded"]) > 1:
        report.problems.append(f"kill {report.kills}: more than one rank was lost: {'; '.join(reasons)}")


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("parameters", __doc__)
    add_float(parser, "--minutes", 3.0, "duration", "N")
    add_seed(parser)
    add_count(parser, "--clients", 48, "concurrent requests")
    add_count(parser, "--tokens", 24, "tokens per response")
    parser.add_argument("--greedy", action="store_true", help="use temperature 0, as speculative decoding requires")
    embeddings = "also send prompt embeddings of this hidden size (128 for the bundled model)"
    parser.add_argument("--embeddings", type=positive_int, metavar="WIDTH", help=embeddings)
    parser.add_argument("--multimodal", action="store_true", help="also send images and videos to a multimodal model")
    add_serve_args(parser)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args = make_parser().parse_args(argv)
    report, name = ParametersReport(seed=args.seed), f"{args.minutes:g} minutes with seed {args.seed}"
    flags, prompts = [*FREQUENT_FAULTS_FLAGS, *SERVE_FLAGS, *args.serve_args], [TEXT_PROMPTS]
    if args.embeddings:
        flags.append("--enable-prompt-embeds")
        prompts.append(embedding_prompts(args.embeddings))
    if args.multimodal:
        prompts.append(multimodal_prompts())
    body = partial(run_rounds, report, args, merge_prompts(*prompts))
    return run_benchmark(report, run_with_daemon(report, name, RANKS, body, flags), args.json)
