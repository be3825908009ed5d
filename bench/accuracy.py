"""Compare a trained model's logprob error in the daemon, before and after a rank loss, with that of stock vLLM.

Comparing tokens would not work, because in bfloat16 rounding decides near-ties. Instead, stock vLLM generates some
texts in float32 on one rank, and its logprobs are the reference. Stock vLLM in the model's own dtype then scores these
texts, and so does the daemon: after startup, after a rank is killed, and after that rank has rejoined.
"""

import argparse
import asyncio
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

from rich.table import Table

from bench.lib.cli import add_count, add_device, add_serve_args, log_progress, make_base_parser
from bench.lib.deployment import RUN_ERRORS, kill_rank, run_with_daemon, single_loss_flags, wait_until_serving
from bench.lib.report import Report, Threshold, at_most, make_table, run_benchmark
from bench.lib.servers import ServerConfig, ServerKind, ServerSpec, http_client, start_server
from elastic_daemon.cli.console import make_console
from elastic_daemon.cli.drill.daemon import DaemonHandle, ProgressDisplay

PROMPTS = (
    "The sky is blue because",
    "def merge_sorted(left, right):\n",
    "To make bread, first",
    "In 1815, after the battle,",
    "Theorem. There are infinitely many primes. Proof.",
    "Es war einmal ein kleiner Fuchs, der",
    "SELECT name, count(*) FROM",
    "Dear Ms. Okafor,\n\nthank you for",
)
"""Varied, so that many experts get tokens."""

RANKS, TOKENS, MAX_ERROR_RATIO = 4, 128, 1.2
REQUEST_TIMEOUT_S = 900.0
STOCK_LABEL = "stock vLLM"


@dataclass
class AccuracyReport(Report):
    nats: dict[str, list[float]] = field(default_factory=dict)  # the absolute error of each logprob, by server

    def record(self, name: str, logprobs: Sequence[float], exact: Sequence[float]) -> None:
        self.nats[name] = [abs(actual - expected) for actual, expected in zip(logprobs, exact, strict=True)]
        log_progress(f"  {name}: {fmean(self.nats[name]):.2g} nats")

    def thresholds(self) -> list[Threshold]:
        """There are no targets in float32, where stock vLLM has no error."""
        stock = fmean(self.nats.get(STOCK_LABEL, [0.0]))
        errors = {name: fmean(nats) for name, nats in self.nats.items() if name != STOCK_LABEL and stock}
        return [at_most(f"{name}: mean error / stock", MAX_ERROR_RATIO, mean / stock) for name, mean in errors.items()]

    def tables(self) -> list[Table | str]:
        table = make_table("logprob error, nats", "tokens", "mean", "max")
        for name, nats in self.nats.items():
            table.add_row(name, str(len(nats)), f"{fmean(nats):.2g}", f"{max(nats):.2g}")
        return [table]


async def complete(url: str, **body: Any) -> Any:
    async with http_client(url, REQUEST_TIMEOUT_S) as client:
        return (await client.post("/v1/completions", json=body)).raise_for_status().json()["choices"][0]


async def generate_texts(url: str, tokens: int) -> list[list[int]]:
    """Sample with temperature 1, because the logprob of a certain token is 0 whatever the error."""
    fields = {"max_tokens": tokens, "temperature": 1.0, "seed": 0, "ignore_eos": True, "return_token_ids": True}
    choices = await asyncio.gather(*(complete(url, prompt=prompt, **fields) for prompt in PROMPTS))
    return [choice["prompt_token_ids"] + choice["token_ids"] for choice in choices]


async def score_texts(url: str, texts: Sequence[list[int]]) -> list[float]:
    """Return the logprob of every token but the first. Texts go one at a time, so that batches are reproducible."""
    logprobs: list[float] = []
    for text in texts:
        positions = (await complete(url, prompt=text, max_tokens=1, prompt_logprobs=0))["prompt_logprobs"]
        logprobs += [position[str(token)]["logprob"] for token, position in zip(text[1:], positions[1:], strict=True)]
    return logprobs


async def measure_across_rank_loss(
    report: AccuracyReport, texts: Sequence[list[int]], exact: Sequence[float], daemon: DaemonHandle
) -> None:
    async def score(name: str, ranks: int) -> None:
        await wait_until_serving(daemon, ranks)
        report.record(name, await score_texts(daemon.url, texts), exact)

    ranks = len((await daemon.health())["ranks"])
    await score(f"{ranks} ranks", ranks)
    await kill_rank(daemon, 0)
    await score("after a loss", ranks - 1)
    await daemon.post("/ranks/0/release", {}, REQUEST_TIMEOUT_S)
    await score("the rank is back", ranks)


async def measure(report: AccuracyReport, args: argparse.Namespace) -> None:
    config = ServerConfig(args.device, args.model, flags=tuple(args.serve_args))
    float32 = ServerSpec("exact", ServerKind.STOCK, ("--dtype", "float32"))
    try:
        with tempfile.TemporaryDirectory() as logs, ProgressDisplay(make_console(stderr=True)) as display:
            async with start_server(float32, config, Path(logs), display) as server:
                texts = await generate_texts(server.url, args.tokens)
                exact = await score_texts(server.url, texts)
            async with start_server(ServerSpec("stock", ServerKind.STOCK), config, Path(logs), display) as server:
                report.record(STOCK_LABEL, await score_texts(server.url, texts), exact)
    except RUN_ERRORS as error:
        return report.problems.append(f"{STOCK_LABEL}: {type(error).__name__}: {error}")
    body = partial(measure_across_rank_loss, report, texts, exact)
    await run_with_daemon(report, "the daemon", args.ranks, body, single_loss_flags(args))


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("accuracy", __doc__)
    parser.add_argument("--model", required=True, help="directory or Hugging Face id; must fit one device in float32")
    add_device(parser)
    add_count(parser, "--ranks", RANKS, "ranks of the daemon")
    add_count(parser, "--ranks-per-gpu", 1, "ranks that share a GPU", "R")
    add_count(parser, "--tokens", TOKENS, "tokens per text")
    add_serve_args(parser, "vLLM flags for all servers")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args, report = make_parser().parse_args(argv), AccuracyReport()
    return run_benchmark(report, measure(report, args), args.json)


if __name__ == "__main__":
    sys.exit(main())
