"""Serve chat requests through a scale-up, a GPU fault, its replacement and a scale-down, with vLLM's Elastic EP flags.

On CPU a simulated GPU reports Xid 79 and is replaced. On real GPUs a rank is killed, and restarts by itself.

Clients repeat a fixed set of greedy chat requests. Every stream must complete. With `VLLM_BATCH_INVARIANT=1` its tokens
must also equal those of a run without faults; otherwise rounding may change them, and the report only counts that.
"""

import argparse
import asyncio
import contextlib
import json
import os
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

import httpx
from rich.table import Table

from bench.lib.cli import add_count, add_device, add_serve_args, log_progress, make_base_parser
from bench.lib.deployment import POLL_INTERVAL_S, EventFeed, kill_rank, run_with_daemon, wait_until_serving
from bench.lib.group_changes import rank_excluded
from bench.lib.report import Report, make_table, run_benchmark
from bench.lib.servers import http_client
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.errors import ElasticError
from watchdog.simulator import Simulator

PROMPTS = (
    "Explain why the sky is blue.",
    "Write a Python function that merges two sorted lists.",
    "Give me a simple way to bake bread.",
    "What happened at the battle of Waterloo?",
    "Prove that there are infinitely many primes.",
    "Erzähle ein kurzes Märchen über einen Fuchs.",
    "Write an SQL query that counts purchases per customer, and explain it.",
    "Draft a polite email that declines a meeting.",
)
TIMEOUT_S = 900.0
RETRY_S = 0.5
SETTLE_STEPS = 8
MAX_MODEL_LEN = 4096  # CPU ranks, and ranks that share a GPU, have a small KV cache
FALLEN_OFF_THE_BUS = 79

ELASTIC_EP_FLAGS = (
    "--enable-expert-parallel",
    "--enable-eplb",
    "--enable-elastic-ep",
    "--data-parallel-backend",
    "ray",
)


@dataclass
class Stream:
    """One streamed response. `arrivals` has the request's start time, then that of each chunk, or of the error."""

    prompt: str
    arrivals: list[float] = field(default_factory=lambda: [time.monotonic()])
    token_ids: list[int] = field(default_factory=list)
    text: str = ""
    error: str | None = "the stream ended without a finish reason"


@dataclass
class Phase:
    """The streams that were in flight during one fault or resize."""

    name: str
    seconds: float
    streams: int
    lost: int
    changed: int
    max_itl_s: float
    sample: str


@dataclass
class ChatReport(Report):
    phases: list[Phase] = field(default_factory=list)
    streams: int = 0
    recoveries: Any = None

    def tables(self) -> list[Table | str]:
        table = make_table("phase", "seconds", "streams", "lost", "changed", "max ITL, ms")
        for phase in self.phases:
            counts = map(str, (phase.streams, phase.lost, phase.changed))
            table.add_row(phase.name, f"{phase.seconds:.1f}", *counts, f"{phase.max_itl_s * 1000:.0f}")
        return [table, *(f"{phase.name}: {phase.sample!r}" for phase in self.phases)]


async def chat(http: httpx.AsyncClient, stream: Stream, max_tokens: int) -> Stream:
    body = {
        "messages": [{"role": "user", "content": stream.prompt}],
        "max_tokens": max_tokens,
        "temperature": 0,
        "stream": True,
        "return_token_ids": True,
    }
    try:
        async with http.stream("POST", "/v1/chat/completions", json=body) as response:
            async for line in response.raise_for_status().aiter_lines():
                if not line.startswith("data: {"):
                    continue
                chunk = json.loads(line.removeprefix("data: "))
                if "error" in chunk:
                    stream.error = str(chunk["error"])
                    break
                for choice in chunk["choices"]:
                    stream.arrivals.append(time.monotonic())
                    stream.token_ids += choice.get("token_ids") or []
                    stream.text += choice["delta"].get("content") or ""
                    if choice.get("finish_reason") in ("stop", "length"):
                        stream.error = None
    except httpx.HTTPError as error:
        stream.error = repr(error)
    if stream.error:
        stream.arrivals.append(time.monotonic())
    return stream


@contextlib.asynccontextmanager
async def under_load(url: str, args: argparse.Namespace) -> AsyncIterator[list[Stream]]:
    """Keep clients chatting. The list has every stream from its start, and all have ended when the context exits."""
    streams: list[Stream] = []
    done = asyncio.Event()

    async def repeat(prompt: str) -> None:
        async with http_client(url, TIMEOUT_S) as http:
            while not done.is_set():
                streams.append(stream := Stream(prompt))
                if (await chat(http, stream, args.tokens)).error:
                    await asyncio.sleep(RETRY_S)

    clients = [asyncio.create_task(repeat(PROMPTS[index % len(PROMPTS)])) for index in range(args.clients)]
    try:
        yield streams
    finally:
        done.set()
        await asyncio.gather(*clients)


async def wait_for_tokens(streams: Sequence[Stream], chunks: int) -> None:
    """Wait until clients have received this many more chunks or errors."""

    def count() -> int:
        return sum(len(stream.arrivals) for stream in streams)

    goal = count() + chunks
    while count() < goal:
        await asyncio.sleep(POLL_INTERVAL_S)


def measure_phase(
    name: str, start: float, end: float, streams: Sequence[Stream], reference: Mapping[str, Stream]
) -> Phase:
    """Describe the streams that ran between `start` and `end`. A gap belongs to the phase in which it ends."""
    running = [stream for stream in streams if stream.arrivals[0] < end and stream.arrivals[-1] >= start]
    lost = sum(stream.error is not None for stream in running)
    changed = sum(not s.error and s.token_ids != reference[s.prompt].token_ids for s in running)
    gaps = ((to - since, s) for s in running for since, to in pairwise(s.arrivals[2:]) if start <= to < end)
    itl, slowest = max(gaps, key=lambda gap: gap[0], default=(0.0, running[0]))
    return Phase(name, end - start, len(running), lost, changed, itl, slowest.text)


async def run_cycle(report: ChatReport, daemon: DaemonHandle, args: argparse.Namespace) -> None:
    ranks, simulated = args.ranks, args.device == "cpu"
    await wait_until_serving(daemon, ranks - 1)
    async with http_client(daemon.url, TIMEOUT_S) as http:
        streams = await asyncio.gather(*(chat(http, Stream(prompt), args.tokens) for prompt in PROMPTS[: args.clients]))
    reference = {stream.prompt: stream for stream in streams}
    feed, gpu = EventFeed(daemon), (await daemon.health())["ranks"][0]["gpu"]

    async def scale(size: int) -> None:
        async with http_client(daemon.url, TIMEOUT_S) as http:
            response = await http.post("/scale_elastic_ep", json={"new_data_parallel_size": size})
        if response.is_error:
            raise ElasticError(f"scaling to {size} returned {response.status_code}: {response.text}")

    async def fail() -> None:
        mark = feed.mark()
        if simulated:
            with Simulator.open(daemon.control.runtime_dir) as simulator:
                simulator.xid(gpu, FALLEN_OFF_THE_BUS)
        else:
            await kill_rank(daemon, 0)
        await feed.wait_for("the exclusion of rank 0", mark, rank_excluded(0))

    async def replace() -> None:
        if simulated:
            with Simulator.open(daemon.control.runtime_dir) as simulator:
                simulator.replace(gpu)
        await wait_until_serving(daemon, ranks, TIMEOUT_S)

    actions: dict[str, Callable[[], Awaitable[None]]] = {
        "no fault": lambda: wait_for_tokens(streams, args.clients * args.tokens),
        "scale up": lambda: scale(ranks),
        "GPU fault" if simulated else "kill": fail,
        "replacement" if simulated else "rejoin": replace,
        "scale down": lambda: scale(ranks - 1),
    }
    times = [time.monotonic()]
    async with feed.subscribe(), under_load(daemon.url, args) as streams:
        for name, action in actions.items():
            log_progress(f"  {name}")
            await action()
            await wait_for_tokens(streams, SETTLE_STEPS * args.clients)
            times.append(time.monotonic())
    for name, (start, end) in zip(actions, pairwise(times), strict=True):
        report.phases.append(measure_phase(name, start, end, streams, reference))
    if errors := [stream.error for stream in streams if stream.error]:
        report.problems.append(f"{len(errors)} streams failed, the first with: {errors[0]}")
    if any(phase.changed for phase in report.phases) and os.environ.get("VLLM_BATCH_INVARIANT") == "1":
        report.problems.append("streams changed despite VLLM_BATCH_INVARIANT=1")
    report.streams, report.recoveries = len(streams), await daemon.get("/recoveries")


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("chat", __doc__)
    parser.add_argument("--model", required=True, help="directory or Hugging Face id of a chat model")
    add_device(parser)
    add_count(parser, "--ranks", 3, "ranks after the scale-up, one more than before")
    add_count(parser, "--ranks-per-gpu", 1, "ranks that share a GPU", "R")
    add_count(parser, "--clients", 16, "concurrent clients")
    add_count(parser, "--tokens", 128, "tokens per response")
    add_serve_args(parser)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args, report = make_parser().parse_args(argv), ChatReport()
    os.environ["RAY_ADDRESS"] = "local"  # faults are injected on this node
    flags = [args.model, *ELASTIC_EP_FLAGS, "--elastic-ep-max-dp-size", str(args.ranks), "--device", args.device]
    flags += ["--ranks-per-gpu", str(args.ranks_per_gpu), "--max-model-len", str(MAX_MODEL_LEN), *args.serve_args]
    work = run_with_daemon(report, args.model, args.ranks - 1, lambda daemon: run_cycle(report, daemon, args), flags)
    return run_benchmark(report, work, args.json)


if __name__ == "__main__":
    sys.exit(main())
