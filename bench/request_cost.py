"""Measure how long the most expensive accepted requests stall other clients, and how much memory they take.

Each case grows one part of a request until the daemon's limits would reject it. While a daemon with two CPU ranks
serves that request, one client polls /livez and another reads a stream. The stream also waits for the ranks' larger
steps, which the first case shows alone.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from bisect import bisect_left
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import httpx
import psutil
from rich.table import Table

from bench.lib.cli import add_serve_args, log_progress, make_base_parser
from bench.lib.deployment import cancel_tasks, find_process, get_master_pid, run_with_daemon
from bench.lib.process_stats import PROC, descendants
from bench.lib.report import Report, Threshold, at_most, make_table, run_benchmark
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.errors import ElasticError
from elastic_daemon.frontend.requests.admission import count_engine_requests, count_prompts
from elastic_daemon.frontend.requests.cost import MAX_REQUEST_ID_CHARS, find_excess_cost

RANKS = 2
MAX_STALL_S = 1.0
MAX_GROWTH_MIB = 2048
"""The benchmark aborts if the daemon grows by more."""
POLL_INTERVAL_S, REQUEST_TIMEOUT_S = 0.02, 300.0
COMPLETIONS, CHAT, BATCH = "/v1/completions", "/v1/chat/completions", "/v1/chat/completions/batch"
CHOICES, PROMPTS = 4000, 1024
HEADERS = [(b"content-type", b"application/json"), (b"x-padding", b"x" * 256)]
"""The padding stands for the headers that the HTTP client adds."""
MESSAGES = [{"role": "user", "content": "add 1 + 2"}]


@dataclass(frozen=True)
class Case:
    make_fields: Callable[[int], dict[str, Any]]
    max_size: int = 1
    """The largest argument of `make_fields` that the other limits allow."""
    path: str = COMPLETIONS
    status: int = 200

    def make_body(self) -> dict[str, Any]:
        """Return the largest body that the limit on copies allows."""
        size = self.max_size
        if self.status == 200 and self._is_rejected(size):
            size = bisect_left(range(size), True, key=self._is_rejected) - 1
        return self._body(size)

    def _body(self, size: int) -> dict[str, Any]:
        prompt = {"prompt": "add 1 + 2 ="} if self.path == COMPLETIONS else {"messages": MESSAGES}
        return {**prompt, "max_tokens": 2, "ignore_eos": True, **self.make_fields(size)}

    def _is_rejected(self, size: int) -> bool:
        prompts = count_prompts(body := self._body(size))
        return find_excess_cost(body, HEADERS, prompts, count_engine_requests(body) // prompts) is not None


def _schema(size: int) -> dict[str, Any]:
    properties = {f"p{index}": {"type": "string"} for index in range(size)}
    return {"structured_outputs": {"json": {"type": "object", "properties": properties}}}


_LIST = {"prompt": ["add 1 + 2 ="] * PROMPTS}
_TOKEN = 40

CASES: Mapping[str, Case] = {
    "choices": Case(lambda _: {"n": CHOICES}),
    "rejected-id": Case(lambda _: {"n": 512, "request_id": "r" * 2**20}, status=400),
    "rejected-xargs": Case(lambda _: {"n": 512, "vllm_xargs": {"a": "r" * 2**20}}, status=400),
    "streamed-id": Case(lambda size: {"n": CHOICES, "stream": True, "request_id": "r" * size}, MAX_REQUEST_ID_CHARS),
    "text-choices": Case(lambda size: {"n": CHOICES, "vllm_xargs": {"a": "r" * size}}, 2**20),
    "text-few-choices": Case(lambda size: {"n": 3, "vllm_xargs": {"a": "r" * size}}, 63 * 2**20),
    "values-choices": Case(lambda size: {"n": CHOICES, "vllm_xargs": {"a": [1000] * size}}, 2**16),
    "values-few-choices": Case(lambda size: {"n": 5, "vllm_xargs": {"a": [1000] * size}}, 2_000_000),
    "values-prompts": Case(lambda size: {**_LIST, "stop_token_ids": [_TOKEN] * size}, 2**16),
    "bias-prompts": Case(
        lambda size: {**_LIST, "logit_bias": {"0" * (i // 128) + str(i % 128): 1 for i in range(size)}}, 2**12
    ),
    "schema-prompts": Case(lambda size: {**_LIST, **_schema(size)}, 32),
    "bad-words-prompts": Case(lambda size: {**_LIST, "bad_words": ["a" * size]}, 500),
    "bad-words": Case(lambda size: {"bad_words": ["a" * size + " "]}, 2**16),
    "unknown-batch": Case(lambda size: {"messages": [MESSAGES] * CHOICES, "new": [{}] * size}, 2**14, BATCH),
    "beams-prompts": Case(
        lambda size: {"prompt": ["add"] * 400, "n": 10, "use_beam_search": True, "session_id": "s" * size}, 2**20
    ),
    "prompt-choices": Case(lambda _: {"n": 2048, "prompt": [_TOKEN] * 2040, "max_tokens": 1}),
    "role-choices": Case(
        lambda size: {"n": 64, "add_generation_prompt": False, "messages": [{"role": "r" * size, "content": "add"}]},
        2**22,
        CHAT,
    ),
    "values": Case(lambda size: {"vllm_xargs": {"a": [0.5] * size}}, 2_000_000),
    "model-name": Case(lambda size: {"model": "r" * size}, 63 * 2**20, CHAT, status=404),
    "logprobs-choices": Case(lambda _: {"n": 11, "prompt": [_TOKEN] * 310, "prompt_logprobs": 20}),
}


@dataclass
class Cost:
    body_bytes: int
    status: int = 0
    seconds: float = 0.0
    probe_s: float = 0.0  # the slowest /livez
    cpu_s: float = (
        0.0  # the most CPU time of the front end's event loop during one /livez; other load barely affects it
    )
    gap_s: float = 0.0  # the longest pause in another client's stream
    growth_mib: float = 0.0  # the peak RSS of all processes, above that after startup


@dataclass
class CostReport(Report):
    costs: dict[str, Cost] = field(default_factory=dict)

    def thresholds(self) -> list[Threshold]:
        probes, gaps = ([getattr(cost, name) for cost in self.costs.values()] for name in ("probe_s", "gap_s"))
        return [
            at_most("slowest /livez, s", MAX_STALL_S, max(probes, default=None)),
            at_most("longest pause of another stream, s", MAX_STALL_S, max(gaps, default=None)),
        ]

    def tables(self) -> list[Table | str]:
        table = make_table(
            "case", "body, KiB", "status", "total, s", "/livez, s", "its CPU, s", "pause, s", "RSS, +MiB"
        )
        for name, cost in self.costs.items():
            times = (f"{seconds:.2f}" for seconds in (cost.seconds, cost.probe_s, cost.cpu_s, cost.gap_s))
            table.add_row(name, str(cost.body_bytes >> 10), str(cost.status), *times, f"{cost.growth_mib:.0f}")
        return [table]


def _total_rss_mib(pids: Sequence[int]) -> float:
    return float(sum(psutil.Process(pid).memory_info().rss for pid in pids)) / 2**20


def _main_thread_cpu_s(pid: int) -> float:
    return int((PROC / str(pid) / "schedstat").read_text().split()[0]) / 1e9


async def _poll_livez(http: httpx.AsyncClient, frontend_pid: int, cost: Cost) -> None:
    while True:
        sent_at, cpu_s = time.monotonic(), _main_thread_cpu_s(frontend_pid)
        await http.get("/livez")
        cost.cpu_s = max(cost.cpu_s, _main_thread_cpu_s(frontend_pid) - cpu_s)
        cost.probe_s = max(cost.probe_s, time.monotonic() - sent_at)
        await asyncio.sleep(POLL_INTERVAL_S)


async def _watch_memory(pids: Sequence[int], idle_mib: float, cost: Cost) -> None:
    while cost.growth_mib <= MAX_GROWTH_MIB:
        cost.growth_mib = max(cost.growth_mib, _total_rss_mib(pids) - idle_mib)
        await asyncio.sleep(POLL_INTERVAL_S)
    raise ElasticError(f"the daemon grew by more than {MAX_GROWTH_MIB} MiB")


async def _read_streams(http: httpx.AsyncClient, cost: Cost, started: asyncio.Event) -> None:
    """Record the pauses between tokens. The wait for a first token is queueing, not a stall."""
    body = {"prompt": "count 1 to 900 by 1 =", "max_tokens": 2000, "ignore_eos": True, "stream": True}
    while True:
        async with http.stream("POST", COMPLETIONS, json=body) as response:
            response.raise_for_status()
            previous = None
            async for _ in response.aiter_raw():
                now = time.monotonic()
                cost.gap_s, previous = max(cost.gap_s, now - (previous or now)), now
                started.set()


async def _iter_chunks(body: bytes) -> AsyncIterator[bytes]:
    """Writing a large body at once would stall this process, and with it the measurement."""
    for start in range(0, len(body), 1 << 18):
        yield body[start : start + (1 << 18)]


async def _send(http: httpx.AsyncClient, path: str, body: bytes, cost: Cost, started: asyncio.Event) -> None:
    await started.wait()
    sent_at = time.monotonic()
    async with http.stream("POST", path, content=_iter_chunks(body), headers=HEADERS[:1]) as response:
        async for _ in response.aiter_raw():
            pass
    cost.status, cost.seconds = response.status_code, time.monotonic() - sent_at
    for _ in range(2):  # so that a probe and a token that were stalled until now are counted
        started.clear()
        await http.get("/livez")
        await started.wait()


async def measure(report: CostReport, names: Sequence[str], daemon: DaemonHandle) -> None:
    pids, frontend_pid = descendants(get_master_pid(daemon)), find_process(daemon, "front end")
    idle_mib = _total_rss_mib(pids)
    async with httpx.AsyncClient(base_url=daemon.url, timeout=REQUEST_TIMEOUT_S, trust_env=False) as http:
        for name in names:
            case, started = CASES[name], asyncio.Event()
            body = json.dumps(case.make_body()).encode()
            cost = report.costs[name] = Cost(len(body))
            observers = (
                _poll_livez(http, frontend_pid, cost),
                _watch_memory(pids, idle_mib, cost),
                _read_streams(http, cost, started),
            )
            tasks = [asyncio.create_task(work) for work in (_send(http, case.path, body, cost, started), *observers)]
            try:
                await next(asyncio.as_completed(tasks))  # an observer finishes only by raising
            finally:
                await cancel_tasks(*tasks)
            log_progress(f"  {name}: {cost}")
            if cost.status != case.status:
                report.problems.append(f"{name}: status {cost.status} instead of {case.status}")


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("request_cost", __doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES), metavar="NAME", help=", ".join(CASES))
    add_serve_args(parser)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args, report = make_parser().parse_args(argv), CostReport()
    work = run_with_daemon(report, "expensive requests", RANKS, partial(measure, report, args.cases), args.serve_args)
    return run_benchmark(report, work, args.json)


if __name__ == "__main__":
    sys.exit(main())
