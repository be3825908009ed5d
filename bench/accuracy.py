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

from bench.command import make_parser, positive, say
from bench.deployment import ERRORS, live, until_serving
from bench.report import Bar, Report, conduct, figures_table
from bench.servers import Kind, Setting, Side, client, running
from elastic_daemon.cli.console import make_console
from elastic_daemon.cli.drill.daemon import Daemon, Display, victims_of

BEGINNINGS = (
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

RANKS, TOKENS, BAR = 4, 128, 1.2
ANSWER_S = 900.0
STOCK = "stock vLLM"


@dataclass
class Errors(Report):
    """`nats`: by who has computed them, how far the logprob of each token is from the exact one."""

    nats: dict[str, list[float]] = field(default_factory=dict)

    def note(self, name: str, found: Sequence[float], exact: Sequence[float]) -> None:
        self.nats[name] = [abs(one - other) for one, other in zip(found, exact, strict=True)]
        say(f"  {name}: {fmean(self.nats[name]):.2g} nats")

    def bars(self) -> list[Bar]:
        """None in float32, where stock vLLM is what counts as exact."""
        usual = fmean(self.nats.get(STOCK, [0.0]))
        ours = {name: fmean(nats) for name, nats in self.nats.items() if name != STOCK and usual}
        return [Bar(f"{name}: mean error, to stock vLLM's", "<=", BAR, mean / usual) for name, mean in ours.items()]

    def tables(self) -> list[Table | str]:
        table = figures_table("error of a logprob, nats", "tokens", "mean", "worst")
        for name, nats in self.nats.items():
            table.add_row(name, str(len(nats)), f"{fmean(nats):.2g}", f"{max(nats):.2g}")
        return [table]


async def complete(url: str, **body: Any) -> Any:
    async with client(url, ANSWER_S) as asking:
        return (await asking.post("/v1/completions", json=body)).raise_for_status().json()["choices"][0]


async def write(url: str, tokens: int) -> list[list[int]]:
    """Drawn, not greedy: the logprob of a sure token is 0 whatever the error."""
    fields = {"max_tokens": tokens, "temperature": 1.0, "seed": 0, "ignore_eos": True, "return_token_ids": True}
    choices = await asyncio.gather(*(complete(url, prompt=beginning, **fields) for beginning in BEGINNINGS))
    return [choice["prompt_token_ids"] + choice["token_ids"] for choice in choices]


async def read(url: str, texts: Sequence[list[int]]) -> list[float]:
    """The logprobs of all tokens but the first of a text. One text at a time, so that steps are the same each time."""
    found: list[float] = []
    for text in texts:
        positions = (await complete(url, prompt=text, max_tokens=1, prompt_logprobs=0))["prompt_logprobs"]
        found += [position[str(token)]["logprob"] for token, position in zip(text[1:], positions[1:], strict=True)]
    return found


async def through_a_loss(report: Errors, daemon: Daemon, texts: Sequence[list[int]], exact: Sequence[float]) -> None:
    async def look(name: str, ranks: int) -> None:
        await until_serving(daemon, ranks)
        report.note(name, await read(daemon.url, texts), exact)

    health = await daemon.health()
    ranks = len(health["ranks"])
    await look(f"{ranks} ranks", ranks)
    with victims_of(health, [0]) as victims:
        victims[0].send(signal.SIGKILL)
    await look("after a loss", ranks - 1)
    await daemon.post("/ranks/0/release", {}, ANSWER_S)
    await look("the rank is back", ranks)


async def measure(report: Errors, options: argparse.Namespace) -> None:
    setting = Setting(options.device, options.model, flags=tuple(shlex.split(options.serve_args)))
    try:
        with tempfile.TemporaryDirectory() as logs, Display(make_console(stderr=True)) as display:
            async with running(Side("exact", Kind.STOCK, ("--dtype", "float32")), setting, Path(logs), display) as one:
                texts = await write(one.url, options.tokens)
                exact = await read(one.url, texts)
            async with running(Side("stock", Kind.STOCK), setting, Path(logs), display) as one:
                report.note(STOCK, await read(one.url, texts), exact)
    except ERRORS as error:
        return report.problems.append(f"{STOCK}: {type(error).__name__}: {error}")
    # With the fewest slots, so that a loss has experts loaded again.
    ours = (options.model, "--device", options.device, "--survive-losses", "1", "--restore", "off", *setting.flags)
    shared = ("--ranks-per-gpu", str(options.ranks_per_gpu)) if options.ranks_per_gpu > 1 else ()
    await live(report, "the daemon", options.ranks, lambda it: through_a_loss(report, it, texts, exact), ours + shared)


def parser() -> argparse.ArgumentParser:
    parser = make_parser("accuracy", __doc__)
    parser.add_argument("--model", required=True, help="a directory or hub id; one device must hold it in float32")
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu", help="(cpu)")
    parser.add_argument("--ranks", type=positive, default=RANKS, metavar="N", help=f"of the daemon ({RANKS})")
    parser.add_argument("--ranks-per-gpu", type=positive, default=1, metavar="R", help="that share one (1)")
    parser.add_argument("--tokens", type=positive, default=TOKENS, metavar="N", help=f"of each text ({TOKENS})")
    parser.add_argument("--serve-args", default="", metavar="FLAGS", help="of vLLM, for all servers")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    options = parser().parse_args(arguments)
    report = Errors()
    return conduct(report, measure(report, options), options.json)


if __name__ == "__main__":
    sys.exit(main())
