"""Whether a trained model computes as accurately in the daemon, also after a loss, as in stock vLLM.

Tokens cannot tell: in bfloat16 rounding decides close draws. So stock vLLM in float32, on one rank, writes some texts,
and its logprobs of their tokens count as exact. Then stock vLLM in the model's own type reads these texts, and the
daemon does: as it has started, after the SIGKILL of a rank, and with that rank back.
"""

from __future__ import annotations

import argparse
import asyncio
import shlex
import signal
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any

from rich.table import Table

from bench.lib.cli import log_progress, make_base_parser, positive_int
from bench.lib.deployment import RUN_ERRORS, run_with_daemon, wait_until_serving
from bench.lib.report import Report, Threshold, make_table, run_benchmark
from bench.lib.servers import ServerConfig, ServerKind, ServerSpec, http_client, start_server
from elastic_daemon.cli.console import make_console
from elastic_daemon.cli.drill.daemon import DaemonHandle, ProgressDisplay, open_rank_processes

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
"""Of several kinds, so that many experts get tokens."""

RANKS, TOKENS, MAX_ERROR_RATIO = 4, 128, 1.2
REQUEST_TIMEOUT_S = 900.0
STOCK_LABEL = "stock vLLM"


@dataclass
class AccuracyReport(Report):
    """`nats`: by who has computed them, how far the logprob of each token is from the exact one."""

    nats: dict[str, list[float]] = field(default_factory=dict)

    def record(self, name: str, logprobs: Sequence[float], exact: Sequence[float]) -> None:
        self.nats[name] = [abs(one - other) for one, other in zip(logprobs, exact, strict=True)]
        log_progress(f"  {name}: {fmean(self.nats[name]):.2g} nats")

    def thresholds(self) -> list[Threshold]:
        """None in float32, where stock vLLM is what counts as exact."""
        usual = fmean(self.nats.get(STOCK_LABEL, [0.0]))
        ours = {name: fmean(nats) for name, nats in self.nats.items() if name != STOCK_LABEL and usual}
        return [
            Threshold(f"{name}: mean error, to stock vLLM's", "<=", MAX_ERROR_RATIO, mean / usual)
            for name, mean in ours.items()
        ]

    def tables(self) -> list[Table | str]:
        table = make_table("error of a logprob, nats", "tokens", "mean", "worst")
        for name, nats in self.nats.items():
            table.add_row(name, str(len(nats)), f"{fmean(nats):.2g}", f"{max(nats):.2g}")
        return [table]


async def complete(url: str, **body: Any) -> Any:
    async with http_client(url, REQUEST_TIMEOUT_S) as asking:
        return (await asking.post("/v1/completions", json=body)).raise_for_status().json()["choices"][0]


async def generate_texts(url: str, tokens: int) -> list[list[int]]:
    """Drawn, not greedy: the logprob of a sure token is 0 whatever the error."""
    fields = {"max_tokens": tokens, "temperature": 1.0, "seed": 0, "ignore_eos": True, "return_token_ids": True}
    choices = await asyncio.gather(*(complete(url, prompt=beginning, **fields) for beginning in PROMPTS))
    return [choice["prompt_token_ids"] + choice["token_ids"] for choice in choices]


async def score_texts(url: str, texts: Sequence[list[int]]) -> list[float]:
    """The logprobs of all tokens but the first of a text. One text at a time, so that steps are the same each time."""
    found: list[float] = []
    for text in texts:
        positions = (await complete(url, prompt=text, max_tokens=1, prompt_logprobs=0))["prompt_logprobs"]
        found += [position[str(token)]["logprob"] for token, position in zip(text[1:], positions[1:], strict=True)]
    return found


async def measure_across_rank_loss(
    report: AccuracyReport, daemon: DaemonHandle, texts: Sequence[list[int]], exact: Sequence[float]
) -> None:
    async def look(name: str, ranks: int) -> None:
        await wait_until_serving(daemon, ranks)
        report.record(name, await score_texts(daemon.url, texts), exact)

    health = await daemon.health()
    ranks = len(health["ranks"])
    await look(f"{ranks} ranks", ranks)
    with open_rank_processes(health, [0]) as victims:
        victims[0].send_signal(signal.SIGKILL)
    await look("after a loss", ranks - 1)
    await daemon.post("/ranks/0/release", {}, REQUEST_TIMEOUT_S)
    await look("the rank is back", ranks)


async def measure(report: AccuracyReport, options: argparse.Namespace) -> None:
    setting = ServerConfig(options.device, options.model, flags=tuple(shlex.split(options.serve_args)))
    try:
        with tempfile.TemporaryDirectory() as logs, ProgressDisplay(make_console(stderr=True)) as display:
            async with start_server(
                ServerSpec("exact", ServerKind.STOCK, ("--dtype", "float32")), setting, Path(logs), display
            ) as one:
                texts = await generate_texts(one.url, options.tokens)
                exact = await score_texts(one.url, texts)
            async with start_server(ServerSpec("stock", ServerKind.STOCK), setting, Path(logs), display) as one:
                report.record(STOCK_LABEL, await score_texts(one.url, texts), exact)
    except RUN_ERRORS as error:
        return report.problems.append(f"{STOCK_LABEL}: {type(error).__name__}: {error}")
    # With the fewest slots, so that a loss has experts loaded again.
    ours = (options.model, "--device", options.device, "--survive-losses", "1", "--restore", "off", *setting.flags)
    shared = ("--ranks-per-gpu", str(options.ranks_per_gpu)) if options.ranks_per_gpu > 1 else ()
    await run_with_daemon(
        report,
        "the daemon",
        options.ranks,
        lambda it: measure_across_rank_loss(report, it, texts, exact),
        ours + shared,
    )


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("accuracy", __doc__)
    parser.add_argument("--model", required=True, help="a directory or hub id; one device must hold it in float32")
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu", help="(cpu)")
    parser.add_argument("--ranks", type=positive_int, default=RANKS, metavar="N", help=f"of the daemon ({RANKS})")
    parser.add_argument("--ranks-per-gpu", type=positive_int, default=1, metavar="R", help="that share one (1)")
    parser.add_argument("--tokens", type=positive_int, default=TOKENS, metavar="N", help=f"of each text ({TOKENS})")
    parser.add_argument("--serve-args", default="", metavar="FLAGS", help="of vLLM, for all servers")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(arguments)
    report = AccuracyReport()
    return run_benchmark(report, measure(report, options), options.json)


if __name__ == "__main__":
    sys.exit(main())
