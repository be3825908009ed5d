"""Measure routing by prefix cache and load.

On a daemon: the hit rate of conversations when they are routed and when clients pin a rank, and the spread of requests
that share only a system prompt. Without a daemon: the front end's time per request with many ranks.
"""

import argparse
import asyncio
import random
import string
import sys
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from statistics import median
from time import perf_counter

import httpx
from rich.table import Table

from bench.lib.cli import add_count, add_float, add_seed, add_serve_args, log_progress, make_base_parser
from bench.lib.deployment import RUN_TIMEOUT_S, run_with_daemon
from bench.lib.metrics import parse_samples
from bench.lib.report import Report, Threshold, at_least, at_most, make_table, run_benchmark
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.frontend.requests.ledger import Ledger
from elastic_daemon.frontend.requests.prefix_index import PrefixKeys
from elastic_daemon.frontend.requests.routing import RankCapacity

MIN_HIT_RATIO, MAX_SPREAD, MAX_ROUTING_MS = 0.95, 1.5, 0.2

FIRST_CHARS, TURN_CHARS, SYSTEM_CHARS, OUTPUT_TOKENS = 390, 150, 1000, 16
"""tiny-moe has one token per character."""
SHARED_REQUESTS_PER_RANK = 8

TIMED_RANKS, TIMED_IN_FLIGHT, TIMED_REQUESTS = 72, 288, 500
TIMED_LENGTHS = (2048, 32768, 131072)
TIMED_CAPACITY = RankCapacity(max_num_seqs=256, max_num_batched_tokens=8192, kv_cache_tokens=1 << 20)
TRAFFIC = ("new prompt", "next turn", "system prompt", "full batches")


@dataclass(frozen=True)
class RoutingTime:
    """Median times per request: `route_ms` hashes the prompt and picks a rank, `index_ms` records the request."""

    traffic: str
    tokens: int
    route_ms: float
    index_ms: float
    load_only_ms: float  # both, with prefix caching disabled


@dataclass
class RoutingReport(Report):
    hit_rates: dict[str, float] = field(default_factory=dict)
    shared_prompt_requests: list[int] = field(default_factory=list)  # by rank
    times: list[RoutingTime] = field(default_factory=list)

    def thresholds(self) -> list[Threshold]:
        rates, counts = self.hit_rates, self.shared_prompt_requests
        ratio = rates["routed"] / rates["pinned"] if rates.get("pinned") else None
        spread = max(counts) * len(counts) / sum(counts) if any(counts) else None
        slowest = max((time.route_ms + time.index_ms for time in self.times), default=None)
        return [
            at_least("hit rate, routed / pinned", MIN_HIT_RATIO, ratio),
            at_most("system prompt: busiest rank / mean", MAX_SPREAD, spread),
            at_most(f"ms per request with {TIMED_RANKS} ranks", MAX_ROUTING_MS, slowest),
        ]

    def tables(self) -> list[Table | str]:
        table = make_table(f"{TIMED_RANKS} ranks, ms", "tokens", "hash and route", "index", "total", "by load only")
        for time in self.times:
            cells = time.route_ms, time.index_ms, time.route_ms + time.index_ms, time.load_only_ms
            table.add_row(time.traffic, str(time.tokens), *(f"{ms:.3f}" for ms in cells))
        rates = (f"hit rate, {name}: {rate:.1%}" for name, rate in self.hit_rates.items())
        return [table, *rates, f"requests by rank behind a system prompt: {self.shared_prompt_requests}"]


def random_text(rng: random.Random, length: int) -> str:
    return "".join(rng.choices(string.ascii_lowercase + " ", k=length))


async def complete(client: httpx.AsyncClient, prompt: str, tokens: int, rank: int | None = None) -> str:
    body = {"prompt": prompt, "max_tokens": tokens, "temperature": 0, "ignore_eos": True}
    headers = {} if rank is None else {"X-data-parallel-rank": str(rank)}
    response = await client.post("/v1/completions", json=body, headers=headers)
    return str(response.raise_for_status().json()["choices"][0]["text"])


async def read_counter(client: httpx.AsyncClient, name: str) -> Counter[int]:
    """Return one of vLLM's counters by rank."""
    counts: Counter[int] = Counter()
    for sample in parse_samples((await client.get("/metrics")).text, name):
        counts[int(sample.labels["engine"])] += int(sample.value)
    return counts


async def measure_hit_rate(client: httpx.AsyncClient, args: argparse.Namespace, pinned: bool) -> float:
    """Return the fraction of prompt tokens that came from the cache. Each prompt extends the previous turn."""

    async def converse(index: int) -> None:
        rng = random.Random(f"{args.seed} {pinned} {index}")
        prompt = random_text(rng, FIRST_CHARS)
        for _ in range(args.turns):
            await asyncio.sleep(rng.uniform(0, args.pause))
            prompt += await complete(client, prompt, OUTPUT_TOKENS, index % args.ranks if pinned else None)
            prompt += random_text(rng, TURN_CHARS)

    async def read_totals() -> list[int]:
        return [(await read_counter(client, f"vllm:prefix_cache_{name}_total")).total() for name in ("hits", "queries")]

    before = await read_totals()
    await asyncio.gather(*map(converse, range(args.clients)))
    hits, queries = (now - then for now, then in zip(await read_totals(), before, strict=True))
    return hits / queries if queries else 0.0


async def measure_spread(client: httpx.AsyncClient, args: argparse.Namespace) -> list[int]:
    """Cache a system prompt on one rank, send a burst that shares it, and return the requests by rank."""
    rng = random.Random(args.seed)
    system = random_text(rng, SYSTEM_CHARS)
    await complete(client, system, 1)
    before = await read_counter(client, "vllm:request_success_total")
    prompts = [system + random_text(rng, 30) for _ in range(SHARED_REQUESTS_PER_RANK * args.ranks)]
    await asyncio.gather(*(complete(client, prompt, 4 * OUTPUT_TOKENS) for prompt in prompts))
    served = await read_counter(client, "vllm:request_success_total") - before
    return [served[rank] for rank in range(args.ranks)]


def time_requests(traffic: str, length: int, uses_cache: bool, requests: int) -> tuple[float, float]:
    """Return the median seconds to route a request, and to admit and finish it, on ranks that have requests."""
    rng, ranks, ledger = random.Random(0), list(range(TIMED_RANKS)), Ledger[None]()
    for rank in ranks:
        ledger.loads[rank].capacity = replace(TIMED_CAPACITY, max_num_seqs=2 if traffic == "full batches" else 256)
    text = [rng.randrange(1000, 150_000) for _ in range(length)]
    in_flight: deque[str] = deque()
    route_s, index_s = [], []
    for number in range(TIMED_IN_FLIGHT + requests):
        turn, conversation = divmod(number, TIMED_IN_FLIGHT)
        prompt = text[: length - 40 * max(3 - turn, 0)] if traffic == "next turn" else text[:]
        if traffic == "system prompt":
            prompt[-100:] = [number] * 100
        else:
            prompt[0] = conversation if traffic == "next turn" else number
        started_at = perf_counter()
        prefix = PrefixKeys(prompt) if uses_cache else None
        owner = ledger.loads.route(ranks, len(prompt), False, 0, prefix)
        routed_at = perf_counter()
        ledger.admit(name := str(number), None, owner, len(prompt), prefix=prefix)
        ledger.record_tokens(name, owner, text[:100], False)
        in_flight.append(name)
        if len(in_flight) > TIMED_IN_FLIGHT:
            finished = ledger.remove(in_flight.popleft())  # freeing a long prompt is not part of routing
            route_s.append(routed_at - started_at)
            index_s.append(perf_counter() - routed_at)
            del finished
    return median(route_s), median(index_s)


def time_routing(traffic: str, length: int, requests: int = TIMED_REQUESTS) -> RoutingTime:
    route_s, index_s = time_requests(traffic, length, True, requests)
    load_only_s = sum(time_requests(traffic, length, False, requests))
    return RoutingTime(traffic, length, 1e3 * route_s, 1e3 * index_s, 1e3 * load_only_s)


async def measure(report: RoutingReport, args: argparse.Namespace) -> None:
    async def body(daemon: DaemonHandle) -> None:
        limits = httpx.Limits(max_connections=None)
        async with httpx.AsyncClient(base_url=daemon.url, timeout=RUN_TIMEOUT_S, limits=limits) as client:
            for name in ("routed", "pinned"):
                report.hit_rates[name] = await measure_hit_rate(client, args, pinned=name == "pinned")
            report.shared_prompt_requests = await measure_spread(client, args)

    log_progress(f"routing time (seed of the conversations: {args.seed})")
    report.times = [time_routing(traffic, length) for length in TIMED_LENGTHS for traffic in TRAFFIC]
    await run_with_daemon(report, f"{args.ranks} ranks", args.ranks, body, args.serve_args)


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("routing", __doc__)
    add_count(parser, "--ranks", 4, "ranks of the daemon")
    add_count(parser, "--clients", 8, "concurrent conversations")
    add_count(parser, "--turns", 8, "turns per conversation")
    add_float(parser, "--pause", 1.5, "maximum seconds between turns")
    add_seed(parser)
    add_serve_args(parser)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args, report = make_parser().parse_args(argv), RoutingReport()
    return run_benchmark(report, measure(report, args), args.json)


if __name__ == "__main__":
    sys.exit(main())
