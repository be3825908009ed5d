"""Serve chat requests with a trained model through a kill, a rejoin, a scale-down and a scale-up.

Clients repeat a fixed set of greedy chat requests. Every stream must complete. With `VLLM_BATCH_INVARIANT=1` its tokens
must also equal those of a run without faults; otherwise rounding may change them, and the report only counts that.
"""

import argparse
import asyncio
import json
import os
import sys
import time
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

import httpx
from rich.table import Table

from bench.lib.cli import add_count, add_device, add_serve_args, log_progress, make_base_parser
from bench.lib.deployment import kill_rank, run_with_daemon, single_loss_flags, wait_until_serving
from bench.lib.report import Report, make_table, run_benchmark
from bench.lib.servers import http_client
from elastic_daemon.cli.drill.daemon import DaemonHandle
from elastic_daemon.errors import ElasticError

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


@dataclass
class Stream:
    """One streamed response. `arrivals` has the request's start time, then the arrival time of each chunk."""

    prompt: str
    arrivals: list[float] = field(default_factory=list)
    token_ids: list[int] = field(default_factory=list)
    text: str = ""
    error: str | None = "the stream ended without a finish reason"


@dataclass
class Phase:
    """The streams that were in flight during one fault or resize."""

    name: str
    streams: int
    lost: int
    changed: int
    max_itl_s: float
    sample: str


@dataclass
class ChatReport(Report):
    phases: list[Phase] = field(default_factory=list)
    recoveries: Any = None

    def tables(self) -> list[Table | str]:
        table = make_table("phase", "streams", "lost", "changed", "max ITL, ms")
        for phase in self.phases:
            counts = map(str, (phase.streams, phase.lost, phase.changed))
            table.add_row(phase.name, *counts, f"{phase.max_itl_s * 1000:.0f}")
        return [table, *(f"{phase.name}: {phase.sample!r}" for phase in self.phases)]


async def chat(http: httpx.AsyncClient, prompt: str, max_tokens: int) -> Stream:
    stream = Stream(prompt, [time.monotonic()])
    body = {
        "messages": [{"role": "user", "content": prompt}],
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
    return stream


async def under_load(url: str, args: argparse.Namespace, action: Awaitable[object]) -> list[Stream]:
    """Run `action` once every client has completed a request, and return all streams up to its end."""
    streams: list[Stream] = []
    warm, done = asyncio.Barrier(args.clients + 1), asyncio.Event()

    async def repeat(prompt: str) -> None:
        async with http_client(url, TIMEOUT_S) as http:
            streams.append(await chat(http, prompt, args.tokens))
            await warm.wait()
            while not done.is_set():
                streams.append(stream := await chat(http, prompt, args.tokens))
                if stream.error:
                    await asyncio.sleep(RETRY_S)

    clients = [asyncio.create_task(repeat(PROMPTS[index % len(PROMPTS)])) for index in range(args.clients)]
    try:
        await warm.wait()
        # Half a response later, so that the fault interrupts decoding.
        await asyncio.sleep(min(stream.arrivals[-1] - stream.arrivals[0] for stream in streams) / 2)
        await action
    finally:
        done.set()
        await asyncio.gather(*clients)
    return streams


async def run_cycle(report: ChatReport, daemon: DaemonHandle, args: argparse.Namespace) -> None:
    ranks = args.ranks
    await wait_until_serving(daemon, ranks)
    async with http_client(daemon.url, TIMEOUT_S) as http:
        streams = await asyncio.gather(*(chat(http, prompt, args.tokens) for prompt in PROMPTS[: args.clients]))
    reference = {stream.prompt: stream for stream in streams}

    async def request(path: str, body: dict[str, Any], active: int) -> None:
        response = await daemon.post(path, body, TIMEOUT_S)
        if response.is_error:
            raise ElasticError(f"POST {path} returned {response.status_code}: {response.text}")
        await wait_until_serving(daemon, active)

    async def kill() -> None:
        await kill_rank(daemon, 0)
        await wait_until_serving(daemon, ranks - 1)

    async def phase(name: str, action: Awaitable[object]) -> None:
        log_progress(f"  {name}")
        streams = await under_load(daemon.url, args, action)
        errors = [stream.error for stream in streams if stream.error]
        changed = [s for s in streams if not s.error and s.token_ids != reference[s.prompt].token_ids]
        gaps = ((end - start, stream) for stream in streams for start, end in pairwise(stream.arrivals[1:]))
        itl, slowest = max(gaps, key=lambda gap: gap[0], default=(0.0, streams[0]))
        report.phases.append(Phase(name, len(streams), len(errors), len(changed), itl, slowest.text))
        if errors:
            report.problems.append(f"{name}: {len(errors)} streams failed, the first with: {errors[0]}")
        if changed and os.environ.get("VLLM_BATCH_INVARIANT") == "1":
            report.problems.append(f"{name}: {len(changed)} streams changed despite VLLM_BATCH_INVARIANT=1")

    await phase("no fault", asyncio.sleep(0))
    await phase("kill", kill())
    await phase("rejoin", request("/ranks/0/release", {"drain_timeout": TIMEOUT_S}, ranks))
    for name, size in (("scale down", ranks - 1), ("scale up", ranks)):
        body = {"new_data_parallel_size": size, "drain_timeout": TIMEOUT_S}
        await phase(name, request("/scale_elastic_ep", body, size))
    report.recoveries = await daemon.get("/recoveries")


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("chat", __doc__)
    parser.add_argument("--model", required=True, help="directory or Hugging Face id of a chat model")
    add_device(parser)
    add_count(parser, "--ranks", 4, "ranks of the daemon")
    add_count(parser, "--ranks-per-gpu", 1, "ranks that share a GPU", "R")
    add_count(parser, "--clients", 16, "concurrent clients")
    add_count(parser, "--tokens", 128, "tokens per response")
    add_serve_args(parser)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args, report = make_parser().parse_args(argv), ChatReport()
    flags = single_loss_flags(args)
    work = run_with_daemon(report, args.model, args.ranks, lambda daemon: run_cycle(report, daemon, args), flags)
    return run_benchmark(report, work, args.json)


if __name__ == "__main__":
    sys.exit(main())
