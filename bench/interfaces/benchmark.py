"""Compare the speed of every interface with stock vLLM's, with default settings.

Both servers run at once, and take turns with the same requests, on reused connections and with a new one for each. The
report has the time and the CPU time per request, and their ratios with 95% intervals. Commands and control routes,
which stock vLLM lacks, are timed too.
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import os
import re
import secrets
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from random import Random

import aiohttp

from bench.interfaces.report import GATEWAY, NEW, OURS, REUSED, STOCK, InterfacesReport
from bench.interfaces.workloads import ADAPTER_NAME, SERVE_FLAGS, Workload, list_workloads
from bench.lib.cli import add_count, add_device, add_seed, add_serve_args, log_progress, make_base_parser
from bench.lib.gateway import GatewayProcess, write_key
from bench.lib.process_stats import descendants
from bench.lib.report import run_benchmark
from bench.lib.servers import RunningServer, ServerConfig, ServerKind, ServerSpec, start_server
from bench.lib.side_by_side import Cost, cpu_seconds
from elastic_daemon.cli.console import make_console
from elastic_daemon.cli.drill.daemon import ProgressDisplay
from elastic_daemon.errors import ElasticError
from elastic_daemon.settings.environment import api_key_header

CONTROL_PATHS = "/openapi.json", "/health", "/readyz", "/experts", "/events", "/recoveries"
COMMANDS = ("--version",), ("status",), ("status", "--json"), ("events",)
REPETITIONS = 5
IDLE_WINDOW_S, IDLE_CORES, IDLE_TIMEOUT_S = 0.02, 0.25, 3.0


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("interfaces", __doc__)
    add_device(parser)
    parser.add_argument("--model", metavar="DIR", help="default: the bundled model")
    add_count(parser, "--ranks", 1, "data parallel size")
    add_count(parser, "--rounds", 10, "rounds of each workload, after one for warm-up")
    parser.add_argument("--only", type=re.compile, default="", metavar="REGEX", help="select workloads by name")
    both = REUSED, NEW
    parser.add_argument("--connections", nargs="+", choices=both, default=both, help="default: both")
    parser.add_argument("--api-key", action="store_true", help="make both servers require an API key")
    parser.add_argument("--lora", type=os.path.abspath, metavar="DIR", help="also send requests for this adapter")
    parser.add_argument("--images", action="store_true", help="also send images, which --model must accept")
    parser.add_argument("--gateway", action="store_true", help="also send each request through a gateway")
    add_serve_args(parser, "vLLM flags for both servers")
    add_seed(parser)
    return parser


def _total_cpu_s(pids: Sequence[int]) -> float:
    total = 0.0
    for pid in pids:
        with contextlib.suppress(ElasticError, OSError):  # an idle sandbox has exited
            total += cpu_seconds(pid)
    return total


async def _wait_until_idle(pids: Sequence[int]) -> None:
    """Data-parallel ranks keep stepping for a moment after their last request, which would slow the other server."""
    deadline = time.monotonic() + IDLE_TIMEOUT_S
    while time.monotonic() < deadline:
        before = _total_cpu_s(pids)
        await asyncio.sleep(IDLE_WINDOW_S)
        if _total_cpu_s(pids) - before < IDLE_CORES * IDLE_WINDOW_S:
            return


async def run_round(
    server: RunningServer, pids: Sequence[int], workload: Workload, connections: str, seed: str
) -> Cost:
    """Return the cost of one request. Raise ElasticError if any fails."""
    rng, make_body = Random(seed), workload.make_body
    bodies = [
        None if make_body is None else json.dumps({"model": server.model, **make_body(rng)})
        for _ in range(workload.requests)
    ]

    async def send_remaining() -> None:
        while bodies:
            async with session.request("GET" if make_body is None else "POST", workload.path, data=bodies.pop()) as got:
                if (answer := await got.read()).startswith(b'data: {"error"') or got.status != 200:
                    raise ElasticError(f"{workload.name}: {server.url} returned {got.status}: {answer[:300]!r}")

    connector = aiohttp.TCPConnector(force_close=connections == NEW)
    headers = {"Content-Type": "application/json", **api_key_header()}
    async with aiohttp.ClientSession(server.url, connector=connector, headers=headers) as session:
        cpu_s, started_at = _total_cpu_s(pids), time.monotonic()
        await asyncio.gather(*(send_remaining() for _ in range(workload.clients)))
        wall_s = time.monotonic() - started_at
        return Cost((_total_cpu_s(pids) - cpu_s) / workload.requests, wall_s / workload.requests)


@contextlib.contextmanager
def _paused(stock: RunningServer) -> Iterator[None]:
    """Stock vLLM polls in a busy loop for a second after each request, which would slow the daemon's turn."""
    os.killpg(stock.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.killpg(stock.pid, signal.SIGCONT)


async def compare(report: InterfacesReport, servers: Mapping[str, RunningServer], args: argparse.Namespace) -> None:
    workloads = list_workloads(with_adapter=args.lora is not None, with_images=args.images)
    selected = [workload for workload in workloads if args.only.search(workload.name)]
    for number in range(args.rounds + 1):
        log_progress(f"round {number} of {args.rounds}")
        for workload, connections in itertools.product(selected, args.connections):
            for side in reversed(list(servers)) if number % 2 else servers:  # so that drift favors no server
                # The gateway's daemon must not find the prompts in its cache.
                seed = f"{args.seed} {number} {workload.name} {connections} {side == GATEWAY}"
                pids = descendants(servers[side].pid)
                if side == STOCK:
                    cost = await run_round(servers[side], pids, workload, connections, seed)
                else:
                    with _paused(servers[STOCK]):
                        cost = await run_round(servers[side], pids, workload, connections, seed)
                        await _wait_until_idle(pids)
                if number:
                    costs = report.costs.setdefault(connections, {})
                    costs.setdefault(workload.name, {name: [] for name in servers})[side].append(cost)


async def time_operations(report: InterfacesReport, url: str) -> None:
    async with aiohttp.ClientSession(url, headers=api_key_header(), raise_for_status=True) as session:
        for path in CONTROL_PATHS * REPETITIONS:
            started_at = time.monotonic()
            async with session.get(path) as response:
                await response.read()
            report.operations.setdefault(path, []).append(time.monotonic() - started_at)
    program = Path(sys.executable).with_name("elastic-daemon")
    for words in COMMANDS * REPETITIONS:
        started_at, target = time.monotonic(), () if words[0].startswith("-") else ("--url", url)
        process = await asyncio.create_subprocess_exec(program, *words, *target, stdout=asyncio.subprocess.DEVNULL)
        if await process.wait():
            raise ElasticError(f"elastic-daemon {' '.join(words)} exited with status {process.returncode}")
        report.operations.setdefault(" ".join((program.name, *words)), []).append(time.monotonic() - started_at)


async def measure(report: InterfacesReport, args: argparse.Namespace) -> None:
    lora = () if args.lora is None else ("--enable-lora", "--lora-modules", f"{ADAPTER_NAME}={args.lora}")
    model = os.path.abspath(args.model) if os.path.isdir(args.model or "") else args.model
    config = ServerConfig(args.device, model, args.ranks, flags=(*SERVE_FLAGS, *lora, *args.serve_args))
    if args.api_key:
        os.environ["VLLM_API_KEY"] = secrets.token_hex()  # for both servers, and for the clients
    async with contextlib.AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="elastic-interfaces-")))
        key = write_key(directory / "gateway.key", secrets.token_hex())
        stock = ServerSpec(STOCK, ServerKind.STOCK, ())
        ours = ServerSpec(OURS, ServerKind.DAEMON, ("--gateway-key", str(key)) if args.gateway else ())
        servers = {}
        try:
            with ProgressDisplay(make_console(stderr=True)) as display:
                for spec in (stock, ours):
                    servers[spec.name] = await stack.enter_async_context(start_server(spec, config, directory, display))
            if args.gateway:
                gateway = stack.enter_context(GatewayProcess(key, servers[OURS].url)).wait_until_ready()
                servers[GATEWAY] = replace(servers[OURS], url=gateway.url)
            await time_operations(report, servers[OURS].url)
            await compare(report, servers, args)
        except (ElasticError, aiohttp.ClientError) as error:
            report.problems.append(str(error))


def main(argv: Sequence[str] | None = None) -> int:
    args = make_parser().parse_args(argv)
    report = InterfacesReport(seed=args.seed)
    return run_benchmark(report, measure(report, args), args.json)
