"""Send requests of all kinds from the real SDKs while random faults hit ranks, GPUs, the disk and the group size.

The daemon has four CPU ranks, a real watchdog and simulated GPUs. Every response is compared with the response to the
same request before the first fault. Every request must complete, be canceled by its client, or be rejected with a
reason. Meanwhile the KV pool's segments are damaged and deleted, and none may be left after the stop. No weight is
damaged, so any alarm of the integrity checks fails the run. A failure prints the seed that repeats the run.
"""

import argparse
import asyncio
import contextlib
import json
import os
import random
import secrets
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import anthropic
import openai
from rich.table import Table

from bench.chaos.destructive_faults import HOLD_FLAGS, SERVER_FAULTS, DestructiveFaultInjector
from bench.chaos.faults import HANG_FAULT_ENV, FaultInjector
from bench.chaos.operations import RandomOperator
from bench.chaos.pool_faults import PoolFaultInjector, find_pool
from bench.chaos.rollouts import Rollouts
from bench.lib.cli import add_count, add_float, add_seed, add_serve_args, log_progress, make_base_parser
from bench.lib.deployment import (
    FREQUENT_FAULTS_FLAGS,
    EventFeed,
    cancel_tasks,
    get_master_pid,
    run_with_daemon,
    wait_until_serving,
)
from bench.lib.gateway import GatewayProcess, write_key
from bench.lib.log_errors import INTEGRITY_ALARMS
from bench.lib.report import Report, count_table, run_benchmark
from bench.lib.request_kinds import (
    LONG_KINDS,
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
from bench.lib.worker_nodes import WorkerNode, start_workers
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.errors import ElasticError

RANKS, MAX_RANKS_DOWN = 4, 2
DISCONNECT_FRACTION = 0.1
"""The fraction of requests whose client disconnects early."""
LONG_CLIENT_INTERVAL = 4
"""Every fourth client sends only prompts that are long enough for the KV pool."""
MAX_EVENT_CHARS = 500
IDLE_TIMEOUT_S = 5.0
"""The time that /health gets to report that the last request has finished."""
EPLB_FLAGS = ("--eplb-config", json.dumps({"window_size": 100, "step_interval": 400}))
"""Rebalance often, so that experts move during the faults."""
AUTOSCALE_FLAGS = (
    *("--autoscale", "on", "--autoscale-min-ranks", str(RANKS - 1), "--max-ranks", str(RANKS + 1)),
    *("--autoscale-down-window", "2", "--max-num-seqs", "2"),
)
ADAPTER_KINDS = ("greedy", "logprobs", "chat", "long prompt")
"""The kinds of requests that are also sent to each LoRA adapter."""
LOAD_PHASE_S = 15.0
"""With autoscaling, all clients but one pause in every other phase."""
SDK_ERRORS = (openai.OpenAIError, anthropic.AnthropicError)
SDK_TIMEOUTS = (openai.APITimeoutError, anthropic.APITimeoutError)


@dataclass
class RequestCounts:
    submitted: int = 0
    completed: int = 0
    cancelled: int = 0
    refused: int = 0
    lost: int = 0
    altered: int = 0  # completed with a different response
    doubled: int = 0  # altered, and longer than the reference

    @property
    def unaccounted(self) -> int:
        return self.submitted - self.completed - self.cancelled - self.refused - self.lost


@dataclass
class ChaosReport(Report):
    seed: int = 0
    minutes: float = 10.0
    destructive: bool = False  # destructive faults are enabled, so requests may be lost
    gateway: bool = False  # clients connect through a gateway, and servers are killed
    links: bool = False  # ranks run on worker nodes, whose links break
    gateway_moves: int = 0
    autoscale: bool = False
    autoscale_decisions: int = 0
    accounts: RequestCounts = field(default_factory=RequestCounts)
    kinds: int = 0  # of requests
    by_kind: dict[str, int] = field(default_factory=dict)  # completed requests
    faults: dict[str, int] = field(default_factory=dict)
    moved_tokens: dict[str, int] = field(default_factory=dict)  # restored from the KV pool, and recomputed
    kv_pool_dir: str | None = None
    exclusions: list[str] = field(default_factory=list)  # those that no injected fault explains
    examples: list[str] = field(default_factory=list)

    def failures(self) -> list[str]:
        failures, accounts = [*super().failures(), *self.exclusions], self.accounts
        lost = 0 if self.destructive else accounts.lost
        counts = {"timed out or unaccounted for": accounts.unaccounted, "lost": lost, "altered": accounts.altered}
        failures += [f"{count} requests {outcome}" for outcome, count in counts.items() if count]
        if not accounts.completed:
            failures.append("no request completed")
        if self.gateway and not self.gateway_moves:
            failures.append("the gateway never moved a request")
        if self.autoscale and not self.autoscale_decisions:
            failures.append("autoscaling never changed the size")
        failures += self.examples[:5]
        return [*failures, f"repeat this run with --seed {self.seed}"] if failures else []

    def should_keep_log(self) -> bool:
        return bool(self.failures())

    def tables(self) -> list[Table | str]:
        tables = count_table("requests", vars(self.accounts).items()), count_table("faults", self.faults.items())
        kinds = f"{len(self.by_kind)} of {self.kinds} kinds of requests completed"
        decisions = [f"{self.autoscale_decisions} autoscaling decisions"] if self.autoscale else []
        moves = [f"the gateway moved requests {self.gateway_moves} times"] if self.gateway else []
        return [*tables, count_table("tokens of moved requests", self.moved_tokens.items()), kinds, *decisions, *moves]


class ChaosClients:
    """Clients that send requests back to back. The seed determines each kind and each early disconnect."""

    def __init__(self, clients: SdkClients, reference: dict[RequestKind, Any], report: ChaosReport) -> None:
        self._clients, self._reference, self._report = clients, reference, report

    async def run(self, index: int, deadline: float) -> None:
        rng = random.Random(f"{self._report.seed} {index}")
        is_long = index % LONG_CLIENT_INTERVAL == LONG_CLIENT_INTERVAL - 1
        kinds = [kind for kind in self._reference if kind.is_long == is_long]
        while (left_s := deadline - time.monotonic()) > 0:
            if self._report.autoscale and index and left_s // LOAD_PHASE_S % 2 == 0:
                await asyncio.sleep(left_s % LOAD_PHASE_S)
                continue
            kind = rng.choice(kinds)
            disconnect_after_s = rng.uniform(0.05, 4) if rng.random() < DISCONNECT_FRACTION else None
            await self._send_request(kind, disconnect_after_s)

    async def _send_request(self, kind: RequestKind, disconnect_after_s: float | None) -> None:
        accounts, chunks = self._report.accounts, list[dict[str, Any]]()
        accounts.submitted += 1
        # Without its own salt, a moved request would find its prompt in the new rank's prefix cache.
        salt = {"cache_salt": str(accounts.submitted)} if kind.is_long else {}
        try:
            async with asyncio.timeout(disconnect_after_s):
                async for chunk in self._clients.iter_chunks(replace(kind, extra_body={**kind.extra_body, **salt})):
                    chunks.append(chunk)
        except TimeoutError:
            accounts.cancelled += 1
        except RequestRejectedError as error:
            accounts.refused += 1
            log_progress(f"  refused: {error}")
            await asyncio.sleep(1)
        except SDK_ERRORS as error:
            accounts.lost += not isinstance(error, SDK_TIMEOUTS)
            if self._report.destructive and _is_expected_after_kill(error):
                await asyncio.sleep(1)
            else:
                self._report.examples.append(f"{kind}: {type(error).__name__} after {len(chunks)} chunks: {error}")
        else:
            accounts.completed += 1
            self._report.by_kind[str(kind)] = self._report.by_kind.get(str(kind), 0) + 1
            self._compare(kind, merge_chunks(chunks))

    def _compare(self, kind: RequestKind, response: Any) -> None:
        expected = self._reference[kind]
        if not responses_match(expected, response):
            self._report.accounts.altered += 1
            self._report.accounts.doubled += len(json.dumps(response)) > len(json.dumps(expected))
            self._report.examples.append(f"{kind}: {describe_difference(expected, response)}")


def _is_expected_after_kill(error: Exception) -> bool:
    """Accept a dropped connection, or an error inside a stream that had already begun."""
    if isinstance(error, openai.APIStatusError | anthropic.APIStatusError):
        return error.status_code == 200
    return not isinstance(error, SDK_TIMEOUTS)


async def collect_reference(clients: SdkClients, kinds: Sequence[RequestKind]) -> dict[RequestKind, Any]:
    """Return the response to each request. Raise ElasticError if one fails or differs between two attempts."""

    async def fetch(kind: RequestKind) -> Any:
        try:
            return merge_chunks([chunk async for chunk in clients.iter_chunks(kind)])
        except (RequestRejectedError, *SDK_ERRORS) as error:
            raise ElasticError(f"request '{kind}' fails without any fault: {error}") from error

    first, second = [dict(zip(kinds, await asyncio.gather(*map(fetch, kinds)), strict=True)) for _ in range(2)]
    if unstable := [str(kind) for kind in kinds if not responses_match(first[kind], second[kind])]:
        raise ElasticError(f"these responses are not reproducible even without faults: {', '.join(unstable)}")
    return second


async def run_chaos(
    report: ChaosReport,
    num_clients: int,
    kinds: Sequence[RequestKind],
    daemon: DaemonHandle,
    url: str,
    rollouts: Rollouts | None = None,
    nodes: Sequence[WorkerNode] = (),
) -> None:
    feed = EventFeed(daemon)
    async with SdkClients(url) as clients, feed.subscribe():
        log_progress("  collecting the reference responses")
        reference = await collect_reference(clients, kinds)
        deadline = time.monotonic() + 60 * report.minutes
        faults = FaultInjector(
            daemon,
            random.Random(report.seed),
            RANKS,
            MAX_RANKS_DOWN,
            report.faults,
            report.destructive or report.gateway,
        )
        faults.autoscale, faults.nodes = report.autoscale, nodes
        load = ChaosClients(clients, reference, report)
        pool = PoolFaultInjector(daemon, random.Random(f"{report.seed} pool"), report.faults, report.moved_tokens)
        work = [faults.run(deadline), *(load.run(index, deadline) for index in range(num_clients))]
        if not nodes:
            work.append(pool.run(deadline))
        rng = random.Random(f"{report.seed} destructive")
        if rollouts is not None:
            work.append(rollouts.run(deadline))
            work.append(
                DestructiveFaultInjector(get_master_pid(daemon), rng, report.faults, SERVER_FAULTS).run(deadline)
            )
        if report.destructive:
            destructive = DestructiveFaultInjector(get_master_pid(daemon), rng, report.faults)
            operator = RandomOperator(daemon.url, random.Random(f"{report.seed} orders"), RANKS, report.problems)
            work += [destructive.run(deadline), operator.run(deadline)]
        tasks = [asyncio.create_task(coroutine) for coroutine in work]
        monitors = [] if report.destructive else [asyncio.create_task(_watch_exclusions(feed, faults, report))]
        try:
            await asyncio.gather(*tasks)
            await faults.restore()
            await wait_until_serving(daemon, RANKS)
        finally:
            await cancel_tasks(*tasks, *monitors)
        report.problems += faults.errors
        alarms = [event for event in feed.since(0) if event["event"] in INTEGRITY_ALARMS]  # a full disk loses log lines
        report.problems += [f"a false alarm: {json.dumps(event)[:MAX_EVENT_CHARS]}" for event in alarms]
        report.autoscale_decisions = sum(event["event"] == "autoscale_decided" for event in feed.since(0))
        report.kv_pool_dir = None if nodes else str(find_pool(daemon))
        if report.destructive or report.gateway:
            await _check_final_state(daemon, clients, reference, report)


async def _check_final_state(
    daemon: DaemonHandle, clients: SdkClients, reference: dict[RequestKind, Any], report: ChaosReport
) -> None:
    log_progress("  checking the responses after the last fault")
    for kind, response in (await collect_reference(clients, tuple(reference))).items():
        if not responses_match(reference[kind], response):
            report.problems.append(f"{kind}: the response differs from the one before the faults")
    deadline = time.monotonic() + IDLE_TIMEOUT_S
    while (in_flight := (await daemon.health())["in_flight"]) and time.monotonic() < deadline:
        await asyncio.sleep(0.1)
    if in_flight:
        report.problems.append(f"{in_flight} requests are in flight without a client")


async def _watch_exclusions(feed: EventFeed, faults: FaultInjector, report: ChaosReport) -> None:
    mark = feed.mark()
    while True:
        for event in feed.since(mark):
            mark += 1
            if event["event"] == "rank_excluded" and not faults.is_exclusion_expected(event["rank"]):
                report.exclusions.append(f"a healthy rank was excluded: {json.dumps(event)[:MAX_EVENT_CHARS]}")
        await asyncio.sleep(0.1)


async def run_and_stop(report: ChaosReport, num_clients: int, kinds: Sequence[RequestKind], flags: list[str]) -> None:
    name = f"{report.minutes:g} minutes with seed {report.seed}"
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        nodes, head_flags = stack.enter_context(start_workers(RANKS)) if report.links else ([], [])
        flags = [*flags, *head_flags]
        key = write_key(Path(directory, "gateway-key"), secrets.token_hex())

        async def run(daemon: DaemonHandle) -> None:
            if not report.gateway:
                return await run_chaos(report, num_clients, kinds, daemon, daemon.url, nodes=nodes)
            (upstreams := Path(directory, "upstreams")).touch()
            with GatewayProcess(key, daemon.url, "--upstreams", str(upstreams)) as gateway:
                rng, keyed = random.Random(f"{report.seed} rollouts"), [*flags, "--gateway-key", str(key)]
                rollouts = Rollouts(gateway, upstreams, keyed, rng, report.faults, report)
                await run_chaos(report, num_clients, kinds, daemon, gateway.url, rollouts)
                report.gateway_moves = int(gateway.count("requests_moved_total"))

        await run_with_daemon(
            report, name, RANKS, run, [*flags, "--gateway-key", str(key)] if report.gateway else flags
        )
    if report.kv_pool_dir is not None and Path(report.kv_pool_dir).exists():
        report.problems.append(f"the KV pool is left after the stop: {report.kv_pool_dir}")


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("chaos", __doc__)
    add_float(parser, "--minutes", 10.0, "duration", "N")
    add_seed(parser)
    add_count(parser, "--clients", 10, "concurrent clients")
    add_count(parser, "--tokens", TOKENS, "tokens per response")
    faults = parser.add_mutually_exclusive_group()
    gateway_help = "connect through a gateway, kill servers and the supervisor, and roll a second daemon in and out"
    faults.add_argument("--gateway", action="store_true", help=gateway_help)
    faults.add_argument("--links", action="store_true", help="break the links of worker nodes instead; needs root")
    faults.add_argument(
        "--destructive",
        action="store_true",
        help="also kill all ranks, the front end or an API server, and request operations at random times. Requests "
        "may then fail, but must not hang or be altered",
    )
    parser.add_argument("--autoscale", action="store_true", help="vary the load, and let the group follow it")
    parser.add_argument("--drafting", metavar="JSON", help="vLLM's --speculative-config; omits seeded requests")
    parser.add_argument("--lora", type=Path, nargs="+", default=[], metavar="DIR", help="also request these adapters")
    add_count(parser, "--tensor-parallel-size", 1, "TP workers per rank", "T")
    add_serve_args(parser)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args = make_parser().parse_args(argv)
    report = ChaosReport(
        seed=args.seed,
        minutes=args.minutes,
        destructive=args.destructive,
        gateway=args.gateway,
        links=args.links,
        autoscale=args.autoscale,
    )
    kinds = [
        kind.with_max_tokens(args.tokens)
        for kind in (*REQUEST_KINDS, *LONG_KINDS)
        if kind.supports_spec_decode or not args.drafting
    ]
    flags = [*FREQUENT_FAULTS_FLAGS, *SERVE_FLAGS, *EPLB_FLAGS]
    if adapters := {f"adapter-{number}": path for number, path in enumerate(args.lora)}:
        flags += ["--enable-lora", "--lora-modules", *(f"{name}={path}" for name, path in adapters.items())]
        kinds += [replace(kind, adapter=name) for kind in kinds if kind.name in ADAPTER_KINDS for name in adapters]
    if args.drafting:
        flags += ["--speculative-config", args.drafting]
    if args.destructive:
        flags += HOLD_FLAGS
    if args.autoscale:
        flags += AUTOSCALE_FLAGS
    flags += ["--tensor-parallel-size", str(args.tensor_parallel_size), *args.serve_args]
    report.kinds = len(kinds)
    os.environ.update(HANG_FAULT_ENV)
    return run_benchmark(report, run_and_stop(report, args.clients, kinds, flags), args.json)
