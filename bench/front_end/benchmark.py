"""Compare the CPU time per token and per request of the daemon's front end and stock vLLM's API server.

Both are real, but connected to fake engines without a model, and serve clients that send completions back to back.
They are measured at the same time, so that other load on the machine affects both equally.
"""

import argparse
import asyncio
import base64
import contextlib
import os
import secrets
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import median

import httpx
from rich.table import Table

from bench.front_end import fake_engine
from bench.lib import child_process
from bench.lib.cli import add_count, add_float, add_serve_args, log_progress, make_base_parser, positive_int
from bench.lib.gateway import GatewayProcess, write_key
from bench.lib.ports import find_free_ports
from bench.lib.process_stats import cpu_times_by_title
from bench.lib.report import Report, Threshold, at_most, make_table, run_benchmark
from bench.lib.servers import (
    RunningServer,
    ServerConfig,
    ServerKind,
    ServerSpec,
    http_client,
    stock_arguments,
    tail_log,
)
from bench.steady.benchmark import measure_load, read_vocab_size
from bench.steady.report import LoadLevel
from elastic_daemon.api.listeners import bind_listener
from elastic_daemon.errors import StartError
from elastic_daemon.head.supervisor.links.frontend import make_frontend_settings
from elastic_daemon.head.supervisor.start_policy import make_configure_request
from elastic_daemon.node.processes.launcher import ZygoteClient, ZygoteProcess
from elastic_daemon.settings.schema import Device, Settings
from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.frontend_messages import Membership
from elastic_daemon.wire.zygote_messages import ForkFrontend, ModelInfo
from watchdog.system.linux import die_with_parent

START_TIMEOUT_S = 300.0
POLL_INTERVAL_S = 0.1
SCRAPES = 10
MAX_GATEWAY_US_PER_TOKEN = 20.0
INCARNATION = 1
"""The incarnation of the daemon's first engine. Stock vLLM counts from 0."""

Starter = Callable[[Path, argparse.Namespace], contextlib.AbstractAsyncContextManager[RunningServer]]


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("front_end", __doc__)
    parser.add_argument("--model", type=os.path.abspath, metavar="DIR", help="use this model's tokenizer")
    add_count(parser, "--clients", 128, "concurrent clients")
    add_count(parser, "--prompt", 64, "tokens per prompt")
    lengths = "tokens of a long and of a short completion (default: 128 8)"
    parser.add_argument("--tokens", type=positive_int, nargs=2, default=(128, 8), metavar="N", help=lengths)
    add_count(parser, "--behind", 4, "engine steps that the front ends receive in one burst")
    add_serve_args(parser, "vLLM flags for both servers")
    add_count(parser, "--api-servers", 1, "API servers of the daemon")
    add_count(parser, "--ranks", 1, "fake engines; with more than one, stock vLLM is omitted")
    parser.add_argument("--gateway", action="store_true", help="measure a gateway with its own front end, not stock")
    add_float(parser, "--seconds", 6.0, "duration of each measurement")
    add_count(parser, "--rounds", 5, "repetitions")
    parser.add_argument("--logs", type=Path, metavar="DIR", help="directory for stock vLLM's log")
    return parser


NO_ACCESS_LOG = "--disable-uvicorn-access-log"  # for both servers, because ours logs to the terminal


@dataclass(frozen=True)
class CpuCost:
    """CPU time per token for completions of one length, including the per-request overhead."""

    side: str
    tokens: int
    per_token_us: float  # of the busiest process
    tokens_per_s: float
    all_us: float = 0.0  # of all processes
    own_us: float = 0.0  # of the front end process, which has the ledger


@dataclass(frozen=True)
class ScrapeCost:
    """CPU time of one request to `/metrics`."""

    lines: int
    all_ms: float
    own_ms: float

    def __str__(self) -> str:
        return f"/metrics, {self.lines} lines: {self.all_ms:.0f} ms in total, {self.own_ms:.0f} ms in the front end"


@dataclass
class FrontendReport(Report):
    costs: list[CpuCost] = field(default_factory=list)
    scrape: ScrapeCost | None = None

    def _values(self, side: str, tokens: int, name: str = "per_token_us") -> list[float]:
        return [getattr(cost, name) for cost in self.costs if (cost.side, cost.tokens) == (side, tokens)]

    def token_and_request_cost(self, side: str) -> tuple[float, float] | None:
        """Separate the cost of a token from the fixed cost of a request. This needs two completion lengths."""
        lengths = sorted({cost.tokens for cost in self.costs if cost.side == side})
        if len(lengths) < 2:
            return None
        short, long = lengths[0], lengths[-1]
        short_us, long_us = (median(self._values(side, tokens)) for tokens in (short, long))
        request_us = (short_us - long_us) / (1 / short - 1 / long)
        return long_us - request_us / long, request_us

    def thresholds(self) -> list[Threshold]:
        targets = []
        for tokens in dict.fromkeys(cost.tokens for cost in self.costs):
            stock, ours = self._values("stock", tokens), self._values("ours", tokens)
            if stock and ours:
                targets.append(at_most(f"completions of {tokens}: CPU time / stock", 1.0, median(ours) / median(stock)))
        if (costs := self.token_and_request_cost("gateway")) is not None:
            targets.append(at_most("the gateway's CPU time per token, µs", MAX_GATEWAY_US_PER_TOKEN, costs[0]))
        return targets

    def tables(self) -> list[Table | str]:
        table = make_table("busiest process, µs per token", "median", "min", "max", "all", "front end", "tokens/s")
        for side, tokens in dict.fromkeys((cost.side, cost.tokens) for cost in self.costs):
            busiest = self._values(side, tokens)
            total, own, rate = (
                median(self._values(side, tokens, name)) for name in ("all_us", "own_us", "tokens_per_s")
            )
            cells = (f"{value:.1f}" for value in (median(busiest), min(busiest), max(busiest), total, own))
            table.add_row(f"{side}, completions of {tokens}", *cells, f"{rate:.0f}")
        breakdown = make_table("breakdown, µs", "per token", "per request")
        for side in dict.fromkeys(cost.side for cost in self.costs):
            if (costs := self.token_and_request_cost(side)) is not None:
                breakdown.add_row(side, *(f"{cost:.1f}" for cost in costs))
        return [table, breakdown] if self.scrape is None else [table, breakdown, str(self.scrape)]


@contextlib.asynccontextmanager
async def _start_fake_engine(
    directory: Path, incarnation: int, args: argparse.Namespace
) -> AsyncIterator[tuple[child_process.ChildProcess, str, str]]:
    """Yield the engine process with its input and output addresses."""
    addresses = f"ipc://{directory}/input.sock", f"ipc://{directory}/output.sock"
    config = fake_engine.FakeEngineConfig(*addresses, incarnation, args.behind, read_vocab_size(args.model), args.ranks)
    engine = child_process.spawn_child(fake_engine.run_fake_engines, config)
    try:
        yield engine, *addresses
    finally:
        engine.kill()


def _spawn_stock(log: Path, *args: str) -> subprocess.Popen[bytes]:
    parent = os.getpid()
    with log.open("wb") as output:
        return subprocess.Popen(
            [sys.executable, "-m", "bench.front_end.stock_server", *args],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,  # like the zygote, because Linux divides CPU time among sessions first
            preexec_fn=lambda: die_with_parent(parent),  # noqa: PLW1509 (no other thread takes locks here)
        )


@contextlib.asynccontextmanager
async def start_stock_frontend(directory: Path, args: argparse.Namespace) -> AsyncIterator[RunningServer]:
    log = (args.logs or Path(tempfile.mkdtemp(prefix="elastic-front-end-"))) / "stock.log"
    log.parent.mkdir(parents=True, exist_ok=True)
    config, port = ServerConfig("cpu", args.model, flags=(*args.serve_args, NO_ACCESS_LOG)), find_free_ports()
    flags = stock_arguments(ServerSpec("stock", ServerKind.STOCK), config, port)
    async with _start_fake_engine(directory, 0, args) as (engine, *addresses):
        process = _spawn_stock(log, *addresses, *flags)
        try:
            engine.pipe.send(process.pid)
            server = RunningServer(f"http://127.0.0.1:{port}", config.served_name, process.pid)
            await _wait_until_ready(server, log, lambda: process.poll() is not None)
            yield server
        finally:
            process.kill()
            process.wait()


@contextlib.asynccontextmanager
async def start_gateway(directory: Path, args: argparse.Namespace) -> AsyncIterator[RunningServer]:
    """Only the gateway's processes are measured."""
    key = secrets.token_hex()
    async with start_daemon_frontend(directory, args, key) as frontend:
        with GatewayProcess(write_key(directory / "gateway.key", key), frontend.url) as gateway:
            await asyncio.to_thread(gateway.wait_until_ready)
            yield replace(frontend, url=gateway.url, pid=gateway.process.pid)


@contextlib.asynccontextmanager
async def start_daemon_frontend(
    directory: Path, args: argparse.Namespace, gateway_key: str | None = None
) -> AsyncIterator[RunningServer]:
    """Fork the front end from a real zygote, and act as its supervisor. It logs to our stderr."""
    served_name = ServerConfig("cpu", args.model).served_name
    name_flags = ("--served-model-name", served_name) if args.model is not None else ()
    flags = (*name_flags, *args.serve_args, "--api-server-count", str(args.api_servers), NO_ACCESS_LOG)
    settings = Settings(model=args.model, data_parallel_size=args.ranks, device=Device.CPU, engine_flags=flags)
    exited = asyncio.Event()

    async with _start_fake_engine(directory, INCARNATION, args) as (engine, input_address, output_address):
        ready_response = base64.b64encode(await asyncio.to_thread(engine.receive, START_TIMEOUT_S)).decode()
        ranks = {INCARNATION + rank: rank for rank in range(args.ranks)}
        membership = Membership(1, True, True, "", ranks, dict.fromkeys(ranks, ready_response))

        async def supervise(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(encode(membership))
            with contextlib.suppress(asyncio.CancelledError):  # at the end of the measurement
                while await reader.readline():
                    pass  # discard its status messages
            writer.close()

        async def serve_empty_metrics(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.suppress(asyncio.IncompleteReadError, asyncio.CancelledError), contextlib.closing(writer):
                while await reader.readuntil(b"\r\n\r\n"):
                    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

        control, routes = directory / "control.sock", directory / "http.sock"
        listener = bind_listener("127.0.0.1", 0)
        process = ZygoteProcess([listener])
        try:
            async with (
                await asyncio.start_unix_server(supervise, control),
                await asyncio.start_unix_server(serve_empty_metrics, routes),
            ):
                zygote = ZygoteClient(process.handle)
                await zygote.connect(exited.set)
                await zygote.call(make_configure_request(settings), ModelInfo)
                request = ForkFrontend(
                    control_socket=str(control),
                    http_socket=str(routes),
                    listen_fds=(listener.fileno(),),
                    settings=replace(make_frontend_settings(settings), gateway_key=gateway_key),
                    tls=None,
                    input_address=input_address,
                    output_address=output_address,
                )
                child = await zygote.fork(request, lambda _: exited.set())
                engine.pipe.send(child.pid)
                server = RunningServer(f"http://127.0.0.1:{listener.getsockname()[1]}", served_name, process.pid)
                await _wait_until_ready(server, None, exited.is_set)
                yield server
                child.close()
                zygote.stop()
        finally:
            process.kill()
            listener.close()


async def _wait_until_ready(server: RunningServer, log: Path | None, has_exited: Callable[[], bool]) -> None:
    async with asyncio.timeout(START_TIMEOUT_S), http_client(server.url) as client:
        while not has_exited():
            with contextlib.suppress(httpx.HTTPError):
                response = await client.get("/v1/models")
                if response.status_code == 200:
                    server.max_model_len = int(response.json()["data"][0]["max_model_len"])
                    return
            await asyncio.sleep(POLL_INTERVAL_S)
    raise StartError("a front end exited during startup" + (f". Its log ends with:\n{tail_log(log)}" if log else ""))


async def measure(report: FrontendReport, args: argparse.Namespace) -> None:
    load, vocab_size = LoadLevel(args.prompt, args.clients), read_vocab_size(args.model)
    starters: dict[str, Starter] = {"stock": start_stock_frontend} if args.ranks == 1 else {}
    if args.gateway:
        starters = {"gateway": start_gateway}
    async with contextlib.AsyncExitStack() as stack:
        servers = {}
        for side, start in (starters | {"ours": start_daemon_frontend}).items():
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="elastic-")))
            servers[side] = await stack.enter_async_context(start(directory, args))
            log_progress(f"{side}: the front end is ready")
        for tokens in [*args.tokens] * args.rounds:
            runs = (measure_load(load, server, tokens, args.seconds, vocab_size) for server in servers.values())
            for side, result in zip(servers, await asyncio.gather(*runs), strict=True):
                cores = result.max_process_cpu, result.total_cpu, _frontend_cpu(result.processors)
                busiest, total, own = (value / result.tokens_per_s * 1e6 for value in cores)
                report.costs.append(CpuCost(side, tokens, busiest, result.tokens_per_s, total, own))
                log_progress(str(report.costs[-1]))
        report.scrape = await _measure_scrape(servers["ours"])


async def _measure_scrape(server: RunningServer) -> ScrapeCost:
    async with http_client(server.url) as client:
        await client.get("/metrics")  # warm-up: the first scrape discovers the metric names
        before = cpu_times_by_title(server.pid)
        responses = [(await client.get("/metrics")).raise_for_status() for _ in range(SCRAPES)]
        cpu_ms = {name: 1e3 * (now - before[name]) / SCRAPES for name, now in cpu_times_by_title(server.pid).items()}
    return ScrapeCost(responses[-1].text.count("\n"), sum(cpu_ms.values()), _frontend_cpu(cpu_ms))


def _frontend_cpu(by_title: Mapping[str, float]) -> float:
    return sum(value for title, value in by_title.items() if title.endswith("front end"))


def main(argv: Sequence[str] | None = None) -> int:
    args, report = make_parser().parse_args(argv), FrontendReport()
    return run_benchmark(report, measure(report, args), args.json)
