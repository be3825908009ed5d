"""What the front end's process computes for each token and each request, beside stock vLLM's.

The real front ends of both are fed by engines without a model (`bench/front_end/fake_engine.py`), and asked by clients
that take one completion after the other. Processor time is counted, and of both at the same time: whatever else the
machine does makes both dearer.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import contextlib
import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

import httpx
from rich.table import Table

from bench.front_end import fake_engine
from bench.lib import child_process
from bench.lib.cli import log_progress, make_base_parser, positive_int
from bench.lib.report import Report, Threshold, make_table, run_benchmark
from bench.lib.servers import RunningServer as Server
from bench.lib.servers import ServerConfig, ServerKind, ServerSpec, http_client, stock_arguments, tail_log
from bench.steady.benchmark import cpu_times_by_title, measure_load, read_vocab_size
from bench.steady.report import LoadLevel
from elastic_daemon.api.listeners import bind_listener
from elastic_daemon.errors import StartError
from elastic_daemon.process.launcher import ZygoteClient, ZygoteProcess
from elastic_daemon.settings.schema import Device, Settings
from elastic_daemon.supervisor.frontend_link import make_frontend_settings
from elastic_daemon.supervisor.start_policy import make_configure_request
from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.frontend_messages import Membership
from elastic_daemon.wire.zygote_messages import ForkFrontend, ModelInfo
from watchdog.system.linux import die_with_parent

START_TIMEOUT_S = 300.0
POLL_INTERVAL_S = 0.1
SCRAPES = 10
INCARNATION = 1
"""Of the engine that the daemon's front end knows. Stock vLLM counts from 0."""


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("front_end", __doc__)
    parser.add_argument("--model", metavar="DIR", help="whose tokenizer is used, instead of the bundled model")
    parser.add_argument("--clients", type=positive_int, default=128, metavar="N", help="at once (%(default)s)")
    parser.add_argument("--prompt", type=positive_int, default=64, metavar="N", help="tokens of a prompt (%(default)s)")
    parser.add_argument(
        "--tokens",
        type=positive_int,
        nargs=2,
        default=(128, 8),
        metavar="N",
        help="of a completion: many, and few (128 8)",
    )
    parser.add_argument(
        "--behind",
        type=positive_int,
        default=4,
        metavar="N",
        help="steps that the front ends get at once (%(default)s)",
    )
    parser.add_argument("--serve-args", type=shlex.split, default=[], metavar="FLAGS", help="vLLM's, for both")
    parser.add_argument("--api-servers", type=positive_int, default=1, metavar="N", help="ours (default: %(default)s)")
    parser.add_argument(
        "--ranks", type=positive_int, default=1, metavar="N", help="engines; several without stock vLLM (1)"
    )
    parser.add_argument("--seconds", type=float, default=6.0, metavar="S", help="for each measurement (%(default)g)")
    parser.add_argument("--rounds", type=positive_int, default=5, metavar="N", help="default: %(default)s")
    parser.add_argument("--logs", type=Path, metavar="DIR", help="where the front ends' logs are to stay")
    return parser


@dataclass(frozen=True)
class CpuCost:
    """Processor time in microseconds: of each token of completions of this length, the request's own included.

    `per_token_us`: of the busiest process, `all_us`: of all, `own_us`: of the one that has the ledger.
    """

    side: str
    tokens: int
    per_token_us: float
    tokens_per_s: float
    all_us: float = 0.0
    own_us: float = 0.0


@dataclass(frozen=True)
class ScrapeCost:
    """Of `/metrics`, with processor time as in `CpuCost`."""

    lines: int
    all_ms: float
    own_ms: float

    def __str__(self) -> str:
        return (
            f"/metrics, {self.lines} lines: {self.all_ms:.0f} ms in all processes, {self.own_ms:.0f} in the front end"
        )


@dataclass
class FrontendReport(Report):
    costs: list[CpuCost] = field(default_factory=list)
    scrape: ScrapeCost | None = None

    def per_token(self, side: str, tokens: int) -> list[float]:
        return [cost.per_token_us for cost in self.costs if (cost.side, cost.tokens) == (side, tokens)]

    def token_and_request_cost(self, side: str) -> tuple[float, float] | None:
        """A token, and a request without its tokens. None if only one length was measured."""
        lengths = sorted({cost.tokens for cost in self.costs if cost.side == side})
        if len(lengths) < 2:
            return None
        few, many = lengths[0], lengths[-1]
        of_few, of_many = (median(self.per_token(side, tokens)) for tokens in (few, many))
        request = (of_few - of_many) / (1 / few - 1 / many)
        return of_many - request / many, request

    def thresholds(self) -> list[Threshold]:
        found = []
        for tokens in dict.fromkeys(cost.tokens for cost in self.costs):
            stock, ours = self.per_token("stock", tokens), self.per_token("ours", tokens)
            if stock and ours:
                share = median(ours) / median(stock)
                found.append(Threshold(f"completions of {tokens}: processor time / stock's", "<=", 1.0, share))
        return found

    def tables(self) -> list[Table | str]:
        table = make_table(
            "busiest process: time of a token, µs", "median", "least", "most", "all", "front end", "tokens/s"
        )
        for side, tokens in dict.fromkeys((cost.side, cost.tokens) for cost in self.costs):
            some = self.per_token(side, tokens)
            costs = [cost for cost in self.costs if (cost.side, cost.tokens) == (side, tokens)]
            speed, all_ = median(cost.tokens_per_s for cost in costs), median(cost.all_us for cost in costs)
            own = median(cost.own_us for cost in costs)
            figures = (f"{figure:.1f}" for figure in (median(some), min(some), max(some), all_, own))
            table.add_row(f"{side}, completions of {tokens}", *figures, f"{speed:.0f}")
        parts = make_table("of that, µs", "a token", "a request")
        for side in dict.fromkeys(cost.side for cost in self.costs):
            if (found := self.token_and_request_cost(side)) is not None:
                parts.add_row(side, *(f"{part:.1f}" for part in found))
        return [table, parts] if self.scrape is None else [table, parts, str(self.scrape)]


@contextlib.asynccontextmanager
async def _start_fake_engine(
    home: Path, incarnation: int, options: argparse.Namespace
) -> AsyncIterator[tuple[child_process.ChildProcess, str, str]]:
    """It, and where it is to be met."""
    addresses = f"ipc://{home}/input.sock", f"ipc://{home}/output.sock"
    wanted = fake_engine.FakeEngineConfig(
        *addresses, incarnation, options.behind, read_vocab_size(options.model), options.ranks
    )
    engine = child_process.spawn_child(fake_engine.run_fake_engines, wanted)
    try:
        yield engine, *addresses
    finally:
        engine.kill()


def _spawn_stock(log: Path, *arguments: str) -> subprocess.Popen[bytes]:
    parent = os.getpid()
    with log.open("wb") as output:
        return subprocess.Popen(
            [sys.executable, "-m", "bench.front_end.stock_server", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,  # as the zygote: Linux shares processors out among sessions first
            preexec_fn=lambda: die_with_parent(parent),  # noqa: PLW1509 (no other thread takes locks here)
        )


@contextlib.asynccontextmanager
async def start_stock_frontend(home: Path, log: Path, options: argparse.Namespace) -> AsyncIterator[Server]:
    setting = ServerConfig("cpu", options.model, flags=tuple(options.serve_args))
    with contextlib.closing(bind_listener("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    flags = stock_arguments(ServerSpec("stock", ServerKind.STOCK), setting, port)
    async with _start_fake_engine(home, 0, options) as (engine, *addresses):
        process = _spawn_stock(log, *addresses, *flags)
        try:
            engine.pipe.send(process.pid)
            server = Server(f"http://127.0.0.1:{port}", setting.served_name, process.pid)
            await _wait_until_ready(server, log, lambda: process.poll() is not None)
            yield server
        finally:
            process.kill()
            process.wait()


@contextlib.asynccontextmanager
async def start_daemon_frontend(home: Path, log: Path, options: argparse.Namespace) -> AsyncIterator[Server]:
    """Forked by the zygote as always, and told by us what a supervisor tells it."""
    del log  # it says what is wrong where we do
    setting = ServerConfig("cpu", options.model)
    named = ("--served-model-name", setting.served_name) if options.model is not None else ()
    flags = (*named, *options.serve_args, "--api-server-count", str(options.api_servers))
    settings = Settings(model=options.model, data_parallel_size=options.ranks, device=Device.CPU, engine_flags=flags)
    ended = asyncio.Event()

    async with _start_fake_engine(home, INCARNATION, options) as (engine, input_address, output_address):
        introduction = await asyncio.to_thread(engine.receive, START_TIMEOUT_S)
        ranks = {INCARNATION + rank: rank for rank in range(options.ranks)}
        membership = Membership(1, True, True, "", ranks, dict.fromkeys(ranks, base64.b64encode(introduction).decode()))

        async def supervise(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(encode(membership))
            with contextlib.suppress(asyncio.CancelledError):  # when the measurement is over
                while await reader.readline():
                    pass  # it says every half a second how it is
            writer.close()

        async def tell_no_metrics(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.suppress(asyncio.IncompleteReadError, asyncio.CancelledError), contextlib.closing(writer):
                while await reader.readuntil(b"\r\n\r\n"):
                    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

        control, routes = home / "control.sock", home / "http.sock"
        listener = bind_listener("127.0.0.1", 0)
        process = ZygoteProcess([listener])
        try:
            async with (
                await asyncio.start_unix_server(supervise, control),
                await asyncio.start_unix_server(tell_no_metrics, routes),
            ):
                zygote = ZygoteClient(process.handle)
                await zygote.connect(ended.set)
                await zygote.call(make_configure_request(settings), ModelInfo)
                order = ForkFrontend(
                    control_socket=str(control),
                    http_socket=str(routes),
                    listen_fds=(listener.fileno(),),
                    settings=make_frontend_settings(settings),
                    tls=None,
                    input_address=input_address,
                    output_address=output_address,
                )
                child = await zygote.fork(order, lambda _: ended.set())
                engine.pipe.send(child.pid)
                server = Server(f"http://127.0.0.1:{listener.getsockname()[1]}", setting.served_name, process.pid)
                await _wait_until_ready(server, None, ended.is_set)
                yield server
                child.close()
                zygote.stop()
        finally:
            process.kill()
            listener.close()


async def _wait_until_ready(server: Server, log: Path | None, has_exited: Any) -> None:
    """Raises StartError."""
    async with asyncio.timeout(START_TIMEOUT_S), http_client(server.url) as asking:
        while True:
            if has_exited():
                raise StartError("a front end has ended" + ("" if log is None else f"; its log:\n{tail_log(log)}"))
            with contextlib.suppress(httpx.HTTPError):
                answer = await asking.get("/v1/models")
                if answer.status_code == 200:
                    server.max_model_len = int(answer.json()["data"][0]["max_model_len"])
                    return
            await asyncio.sleep(POLL_INTERVAL_S)


async def measure(report: FrontendReport, options: argparse.Namespace) -> None:
    logs = options.logs or Path(tempfile.mkdtemp(prefix="elastic-front-end-"))
    logs.mkdir(parents=True, exist_ok=True)
    load = LoadLevel(options.prompt, options.clients)
    async with contextlib.AsyncExitStack() as lives:
        servers = {}
        for side, start in (
            {"stock": start_stock_frontend, "ours": start_daemon_frontend}
            if options.ranks == 1
            else {"ours": start_daemon_frontend}
        ).items():
            home = Path(lives.enter_context(tempfile.TemporaryDirectory(prefix="elastic-")))
            servers[side] = await lives.enter_async_context(start(home, logs / f"{side}.log", options))
            log_progress(f"{side}: the front end answers")
        for _ in range(options.rounds):
            for tokens in options.tokens:
                ids = read_vocab_size(options.model)
                loaded = (measure_load(load, server, tokens, options.seconds, ids) for server in servers.values())
                for side, figures in zip(servers, await asyncio.gather(*loaded), strict=True):
                    shares = figures.max_process_cpu, figures.total_cpu, _frontend_cpu(figures.processors)
                    busiest, all_, own = (share / figures.tokens_per_s * 1e6 for share in shares)
                    cost = CpuCost(side, tokens, busiest, figures.tokens_per_s, all_, own)
                    report.costs.append(cost)
                    log_progress(str(cost))
        report.scrape = await _measure_scrape(servers["ours"])


async def _measure_scrape(server: Server) -> ScrapeCost:
    async with http_client(server.url) as asking:
        await asking.get("/metrics")  # the first one learns the names
        before = cpu_times_by_title(server.pid)
        answers = [(await asking.get("/metrics")).raise_for_status() for _ in range(SCRAPES)]
        spent = {name: 1e3 * (now - before[name]) / SCRAPES for name, now in cpu_times_by_title(server.pid).items()}
    return ScrapeCost(answers[-1].text.count("\n"), sum(spent.values()), _frontend_cpu(spent))


def _frontend_cpu(by_title: Mapping[str, float]) -> float:
    return sum(share for title, share in by_title.items() if title.endswith("front end"))


def main(arguments: Sequence[str] | None = None) -> int:
    chosen = make_parser().parse_args(arguments)
    if chosen.model is not None:
        chosen.model = os.path.abspath(chosen.model)
    report = FrontendReport()
    return run_benchmark(report, measure(report, chosen), chosen.json)
