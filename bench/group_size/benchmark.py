"""Measure the CPU time that the supervisor and the front end spend on one recovery, by the size of the group.

The head node is a real daemon with two API servers. Worker nodes of eight ranks are simulated, with 256 experts in each
of 58 layers, and their CPU time is not counted. Neither is that of the API servers or the hub. Clients wait until the
ranks have resumed and have the moved requests, and then for the first step, whose outputs cost more than usual.
"Later" is the work that follows while they are served, such as restoring the redundancy.
"""

import argparse
import asyncio
import contextlib
import itertools
import random
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import TYPE_CHECKING

import httpx
from rich.table import Table

from bench.group_size.head import MODEL_NAME, RANKS_PER_NODE, Head, start_head
from bench.lib.cli import add_count, add_serve_args, log_progress, make_base_parser, positive_int
from bench.lib.log_errors import find_logged_errors
from bench.lib.process_stats import descendants, filter_by_role
from bench.lib.report import Report, Threshold, at_most, make_table, run_benchmark
from bench.steady.benchmark import read_vocab_size
from bench.steady.clients import FIRST_TOKEN_ID
from elastic_daemon.errors import ElasticError
from elastic_daemon.settings.environment import api_key_header

if TYPE_CHECKING:
    from bench.group_size.nodes import Cluster

MAX_TOKENS = 512
TIMEOUT_S = 300.0
POLL_INTERVAL_S = 0.002
QUIET_S, QUIET_CPU_FRACTION = 0.7, 0.1
"""The group has settled after this long without a command or a busy supervisor. A respread is due after 0.5 s."""
RANK, NODE = "rank", "node"
TARGET_RANKS, TARGET_MS = 72, {RANK: 50.0, NODE: 100.0}


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("group_size", __doc__)
    sizes = "group sizes (default: 8 72 288)"
    parser.add_argument("--ranks", type=_whole_nodes, nargs="+", default=(8, 72, 288), metavar="N", help=sizes)
    add_count(parser, "--requests", 128, "requests on each rank")
    add_count(parser, "--prompt", 256, "tokens per prompt")
    add_count(parser, "--trials", 3, "losses of each kind")
    add_serve_args(parser)
    return parser


def _whole_nodes(text: str) -> int:
    if (ranks := positive_int(text)) % RANKS_PER_NODE:
        raise argparse.ArgumentTypeError(f"expected a multiple of {RANKS_PER_NODE}, got {ranks}")
    return ranks


@dataclass(frozen=True)
class RecoveryCost:
    """The CPU time of one recovery in ms. It includes periodic work that falls into the same time."""

    ranks: int
    lost: str
    supervisor: float  # until the ranks have resumed and have the moved requests
    front_end: float  # the same
    first_step: float  # in the front end, beyond a usual step
    supervisor_later: float  # until the group has settled

    @property
    def before_tokens(self) -> float:
        return self.supervisor + self.front_end + self.first_step


COLUMNS = {
    "supervisor": "supervisor",
    "front_end": "front end",
    "first_step": "first step",
    "before_tokens": "in all",
    "supervisor_later": "later: supervisor",
}


@dataclass
class GroupSizeReport(Report):
    costs: list[RecoveryCost] = field(default_factory=list)

    def median_ms(self, ranks: int, lost: str, name: str = "before_tokens") -> float:
        return float(median(getattr(cost, name) for cost in self.costs if (cost.ranks, cost.lost) == (ranks, lost)))

    def thresholds(self) -> list[Threshold]:
        targets = []
        for lost in (RANK, NODE):
            sizes = sorted({cost.ranks for cost in self.costs if cost.lost == lost})
            if TARGET_RANKS in sizes:
                what = f"a {lost} of {TARGET_RANKS} ranks: ms before tokens"
                targets.append(at_most(what, TARGET_MS[lost], self.median_ms(TARGET_RANKS, lost)))
            for small, large in itertools.pairwise(sizes):
                growth = self.median_ms(large, lost) / self.median_ms(small, lost)
                targets.append(at_most(f"a {lost}: growth from {small} to {large} ranks", large / small, growth))
        return targets

    def tables(self) -> list[Table | str]:
        table = make_table("median CPU ms", *COLUMNS.values())
        for ranks, lost in dict.fromkeys((cost.ranks, cost.lost) for cost in self.costs):
            table.add_row(f"{ranks} ranks, one {lost}", *(f"{self.median_ms(ranks, lost, n):.0f}" for n in COLUMNS))
        return [table]


class CpuClock:
    """The CPU time of all threads of the head's process with this role. /proc has only a resolution of 10 ms."""

    def __init__(self, head: Head, role: str) -> None:
        pid, *_ = filter_by_role(role, descendants(head.pid))
        self._clock_id = ~pid << 3 | 2  # as clock_getcpuclockid(3) makes it

    def ms(self) -> float:
        return time.clock_gettime(self._clock_id) * 1e3


async def _wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while not condition():
            await asyncio.sleep(POLL_INTERVAL_S)


class Group:
    """One head with its simulated nodes and its clients."""

    def __init__(
        self, head: Head, cluster: "Cluster", client: httpx.AsyncClient, ranks: int, args: argparse.Namespace
    ) -> None:
        self._head, self._cluster, self._client, self._ranks, self._args = head, cluster, client, ranks, args
        self._engines = cluster.engines
        self._random, self._vocabulary = random.Random(ranks), range(FIRST_TOKEN_ID, read_vocab_size(None))
        self.completions: list[asyncio.Task[httpx.Response]] = []
        self._supervisor: CpuClock
        self._front_end: CpuClock

    async def start(self) -> None:
        for node in range(self._ranks // RANKS_PER_NODE):
            self._cluster.add_node(node)
        await self._start_ranks()
        async with asyncio.timeout(TIMEOUT_S):
            while not (await self._client.get("/health")).is_success:
                await asyncio.sleep(QUIET_S)
        self._supervisor, self._front_end = (CpuClock(self._head, role) for role in ("supervisor", "front end"))
        await self._fill()

    async def _start_ranks(self) -> None:
        resumed = self._cluster.resumed
        self._cluster.may_start.set()
        await _wait_until(lambda: len(resumed) == self._ranks and len(set(resumed.values())) == 1)
        self._cluster.may_start.clear()

    async def _fill(self) -> None:
        """Give the ranks their requests, and the first tokens, after which no request is a special case."""
        engines, requests = self._engines, self._args.requests
        for rank in self._cluster.ranks_without_requests():
            prompts = [self._random.choices(self._vocabulary, k=self._args.prompt) for _ in range(requests)]
            body = {"model": MODEL_NAME, "prompt": prompts, "max_tokens": MAX_TOKENS, "ignore_eos": True}
            expected, headers = engines.num_requests + requests, {"X-data-parallel-rank": str(rank)}
            completion = asyncio.create_task(self._client.post("/v1/completions", json=body, headers=headers))
            self.completions.append(completion)
            await _wait_until(lambda: engines.num_requests == expected or completion.done())  # noqa: B023
            if completion.done():
                raise ElasticError(f"a request failed: {completion.result().text}")
        for _ in range(2):
            await engines.step()
        await self._settle()

    async def _settle(self) -> None:
        while True:
            before, started_at = self._supervisor.ms(), time.monotonic()
            await asyncio.sleep(QUIET_S)
            is_idle = self._supervisor.ms() - before < QUIET_CPU_FRACTION * QUIET_S * 1e3
            if is_idle and self._cluster.last_command_at < started_at:
                return

    async def _measure_step(self) -> float:
        before = self._front_end.ms()
        await self._engines.step()
        return self._front_end.ms() - before

    async def lose(self, lost: str, trial: int) -> RecoveryCost:
        """Measure one recovery, and bring the group back to its size and load."""
        cluster, engines, supervisor, front_end = self._cluster, self._engines, self._supervisor, self._front_end
        usual_step_ms = await self._measure_step()
        earlier_requests = set(itertools.chain(*engines.requests.values()))
        epoch, node = max(cluster.resumed.values()), trial % (self._ranks // RANKS_PER_NODE)
        at_loss = supervisor.ms(), front_end.ms()
        if lost == NODE:
            cluster.kill_node(node)
        else:
            cluster.kill_rank(cluster.ranks_on(node)[0])
        await _wait_until(lambda: min(cluster.resumed.values()) > epoch)
        await _wait_until(lambda: engines.num_requests == len(earlier_requests))
        at_resume = supervisor.ms(), front_end.ms()
        first_step_ms = await self._measure_step()
        await self._settle()
        cost = RecoveryCost(
            self._ranks,
            lost,
            supervisor=at_resume[0] - at_loss[0],
            front_end=at_resume[1] - at_loss[1],
            first_step=max(first_step_ms - usual_step_ms, 0.0),
            supervisor_later=supervisor.ms() - at_resume[0],
        )
        await engines.step(finishing=set(itertools.chain(*engines.requests.values())) - earlier_requests)
        if lost == NODE:
            cluster.add_node(node)
        await self._start_ranks()
        await self._fill()
        return cost


async def measure_group(report: GroupSizeReport, ranks: int, args: argparse.Namespace) -> None:
    from bench.group_size.nodes import Cluster  # it imports vLLM, which --help should not wait for

    has_several_nodes = ranks > RANKS_PER_NODE
    limits = httpx.Limits(max_connections=None)
    async with (
        start_head(ranks, RANKS_PER_NODE if has_several_nodes else 1, args.serve_args) as head,
        httpx.AsyncClient(base_url=head.url, headers=api_key_header(), timeout=None, limits=limits) as client,
        contextlib.AsyncExitStack() as stack,
        asyncio.TaskGroup() as tasks,
    ):
        cluster = Cluster(head.runtime_dir, head.model, tasks)
        stack.callback(cluster.engines.close)
        group = Group(head, cluster, client, ranks, args)
        try:
            await group.start()
            for lost, trial in itertools.product((RANK, NODE) if has_several_nodes else (RANK,), range(args.trials)):
                report.costs.append(await group.lose(lost, trial))
                log_progress(f"{ranks} ranks, one {lost}: {report.costs[-1].before_tokens:.0f} ms")
            report.problems += find_logged_errors(head.log.read_text(errors="replace"))
        finally:
            for completion in group.completions:
                completion.cancel()
            cluster.close()


async def measure(report: GroupSizeReport, args: argparse.Namespace) -> None:
    for ranks in args.ranks:
        await measure_group(report, ranks, args)


def main(argv: Sequence[str] | None = None) -> int:
    args, report = make_parser().parse_args(argv), GroupSizeReport()
    return run_benchmark(report, measure(report, args), args.json)
