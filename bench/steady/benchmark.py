"""Compare the daemon's performance without faults with stock vLLM's, using the same model and flags.

The servers run in turn, with clients that send completions back to back. Throughput, TTFT and ITL are measured for a
fixed time, starting once every client has its first token. Startup time and memory use are reported too.
"""

import argparse
import asyncio
import contextlib
import json
import os
import random
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path

import httpx

from bench.lib import child_process, nvml
from bench.lib.cli import (
    add_count,
    add_device,
    add_float,
    add_serve_args,
    log_progress,
    make_base_parser,
    positive_int,
    write_json,
)
from bench.lib.load_generator import Window
from bench.lib.metrics import parse_samples
from bench.lib.process_stats import cpu_times_by_title, total_pss_mib
from bench.lib.report import run_benchmark
from bench.lib.servers import (
    FIRST_RESPONSE_TIMEOUT_S,
    RunningServer,
    ServerConfig,
    ServerSpec,
    http_client,
    parse_server_specs,
    start_server,
)
from bench.steady import gpu_trace
from bench.steady.clients import FIRST_TOKEN_ID, ClientConfig, run_clients
from bench.steady.report import LoadLevel, LoadResult, ServerRound, SteadyReport
from elastic_daemon.cli.console import make_console
from elastic_daemon.cli.drill.daemon import ProgressDisplay
from elastic_daemon.errors import ElasticError
from elastic_daemon.rank.warmup_sizes import KERNEL_TOKEN_BUCKETS, TRITON_ALIGNMENT, get_local_token_counts
from elastic_daemon.settings.schema import BUNDLED_MODEL

CLIENTS, PROMPT_LENGTHS = "1,16,64,256", "64,2000"
CLIENTS_PER_PROCESS = 64
FIRST_TOKEN_TIMEOUT_S = 120.0
STOP_TIMEOUT_S = 30.0


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("steady", __doc__)
    add_device(parser)
    parser.add_argument("--model", metavar="DIR", help="default: the bundled model")
    add_count(parser, "--ranks", 1, "data parallel size")
    add_count(parser, "--ranks-per-gpu", 1, "ranks that share a GPU")
    for flag, default, text in (
        ("--clients", CLIENTS, "concurrent clients"),
        ("--prompts", PROMPT_LENGTHS, "prompt tokens"),
    ):
        parser.add_argument(
            flag, type=_parse_ints, default=default, metavar="N[,N]", help=f"{text} (default: {default})"
        )
    add_count(parser, "--tokens", 128, "tokens per completion")
    parser.add_argument("--vary", type=int, default=0, metavar="N", help="vary --tokens by up to N (default: 0)")
    add_float(parser, "--seconds", 10.0, "measurement time per load")
    add_float(parser, "--warm-up", 0.0, "unmeasured time under each load")
    add_count(parser, "--rounds", 1, "repetitions, each with a restart unless --together is given")
    parser.add_argument("--together", action="store_true", help="keep all servers running, and load them in turn")
    add_serve_args(parser, "vLLM flags for all servers")
    beside = "add a server to the comparison; KIND is stock or ours"
    parser.add_argument("--beside", action="append", default=[], metavar="NAME=KIND FLAGS", help=beside)
    parser.add_argument("--logs", type=Path, metavar="DIR", help="keep the server logs in DIR")
    parser.add_argument("--traces", type=Path, metavar="DIR", help="also write a GPU trace of each load to DIR")
    add_float(parser, "--start-timeout", 600.0, "startup timeout")
    return parser


def _parse_ints(text: str) -> tuple[int, ...]:
    return tuple(map(positive_int, text.split(",")))


def read_vocab_size(model: str | None) -> int:
    """Return the vocabulary size of a local model, or a safe lower bound for any other."""
    config = Path(model or BUNDLED_MODEL) / "config.json"
    try:
        return int(json.loads(config.read_text())["vocab_size"])
    except (OSError, KeyError, ValueError):
        return 1000


async def warm_kernels(server: RunningServer, vocab_size: int) -> None:
    """Send a prompt of each length that triggers a Triton compilation, which would stall a round for a second."""
    if server.max_model_len <= (largest := KERNEL_TOKEN_BUCKETS[-1]) + TRITON_ALIGNMENT:
        log_progress(
            f"the model length is too short to warm up the kernels for steps of more than {largest} tokens. If the "
            f"loads have such steps, give both servers --max-model-len {2 * largest}"
        )
    async with http_client(server.url, FIRST_RESPONSE_TIMEOUT_S) as client:
        for length in get_local_token_counts(server.max_model_len - 1):
            prompt = random.Random(length).choices(range(FIRST_TOKEN_ID, vocab_size), k=length)
            body = {"model": server.model, "prompt": prompt, "max_tokens": 1}
            try:
                (await client.post("/v1/completions", json=body)).raise_for_status()
            except httpx.HTTPError as error:
                raise ElasticError(f"a warm-up prompt of {length} tokens failed: {error!r}") from error


async def measure_load(
    load: LoadLevel,
    server: RunningServer,
    tokens: int,
    seconds: float,
    vocab_size: int,
    trace: str = "",
    warm_up_s: float = 0.0,
    round_index: int = 0,
    vary: int = 0,
) -> LoadResult:
    """Measure one server under one load. Raise ElasticError if a client fails or the group changes.

    With `trace`, also capture a GPU trace of that name. Every load and round has its own prompts, to avoid prefix
    cache hits.
    """
    prompt_tokens, seed = min(load.prompt, server.max_model_len - tokens - vary), f"{load} {round_index} {bool(trace)}"
    config = ClientConfig(server.url, server.model, prompt_tokens, tokens, vocab_size, seed, vary)
    children = [
        child_process.fork_child(run_clients, config, range(load.clients)[first : first + CLIENTS_PER_PROCESS])
        for first in range(0, load.clients, CLIENTS_PER_PROCESS)
    ]
    try:
        for child in children:
            await asyncio.to_thread(child.receive, FIRST_TOKEN_TIMEOUT_S)
        await asyncio.sleep(warm_up_s)
        before, since = cpu_times_by_title(server.pid), time.monotonic()
        await asyncio.sleep(seconds)
        if trace:
            for line in gpu_trace.read_trace(await gpu_trace.capture_trace(server.pid, trace)).format_lines():
                log_progress(f"  {line}")
        window, after = Window(since, time.monotonic()), cpu_times_by_title(server.pid)
        for child in children:
            child.stop_event.set()
        results = [await asyncio.to_thread(child.receive, STOP_TIMEOUT_S) for child in children]
    except EOFError as error:
        raise ElasticError("a client process exited unexpectedly") from error
    finally:
        for child in children:
            child.kill()
    if errors := [error for _, child_errors in results for error in child_errors]:
        raise ElasticError(f"{len(errors)} of {load.clients} clients failed: {errors[0]}")
    if server.get_recovery_causes is not None and (causes := await server.get_recovery_causes()):
        raise ElasticError(f"the group changed, which invalidates the results for {load}: {causes[0]}")
    arrivals = [arrival for child_arrivals, _ in results for arrival in child_arrivals]
    return LoadResult.from_arrivals(arrivals, window, {name: after[name] - before.get(name, 0.0) for name in after})


async def measure_memory(server: RunningServer) -> dict[str, float | None]:
    """Return the server's PSS and the memory in use on all GPUs, in MiB, and the KV cache capacity in tokens."""
    driver = await asyncio.to_thread(nvml.query_driver)
    async with http_client(server.url) as client:
        text = (await client.get("/metrics")).text
    caches = [sample.labels for sample in parse_samples(text, "vllm:cache_config_info")]
    tokens: int | None = None
    with contextlib.suppress(LookupError, ValueError):  # each rank's series has the total blocks of all ranks
        tokens = int(caches[0]["num_gpu_blocks"]) * int(caches[0]["block_size"]) or None
    gpu = sum(gpu.used_mib for gpu in driver.gpus) if driver is not None and driver.gpus else None
    return {"host": total_pss_mib(server.pid), "gpu": gpu, "cache_tokens": tokens}


async def measure(
    report: SteadyReport, specs: Sequence[ServerSpec], args: argparse.Namespace, config: ServerConfig
) -> None:
    """Run all rounds. The JSON file is rewritten after every measurement."""
    logs = args.logs or Path(tempfile.mkdtemp(prefix="elastic-steady-"))
    logs.mkdir(parents=True, exist_ok=True)
    vocab_size = read_vocab_size(config.model)

    async def start(spec: ServerSpec, stack: contextlib.AsyncExitStack) -> RunningServer | None:
        with _record_errors(failure := ServerRound(spec.name)):
            server = await stack.enter_async_context(start_server(spec, config, logs, display))
            log_progress(f"{spec.name}: first response after {server.start_s:.1f} s")
            if config.device == "cuda":
                await warm_kernels(server, vocab_size)
        if failure.problem is None:
            return server
        report.rounds.append(failure)
        return None

    groups = [specs] if args.together else [[spec] for spec in specs] * args.rounds
    with ProgressDisplay(make_console(stderr=True)) as display:
        for group in groups:
            async with contextlib.AsyncExitStack() as stack:
                started = await asyncio.gather(*(start(spec, stack) for spec in group))
                servers = [(spec.name, server) for spec, server in zip(group, started, strict=True) if server]
                for round_index in range(args.rounds if args.together else 1):
                    await _measure_round(report, servers, args, vocab_size, round_index)


async def _measure_round(
    report: SteadyReport,
    servers: Sequence[tuple[str, RunningServer]],
    args: argparse.Namespace,
    vocab_size: int,
    round_index: int,
) -> None:
    """Measure each load on one server after the other. Traces come last, because they slow a server down."""
    rounds = [(ServerRound(name, server.start_s), server) for name, server in servers]
    report.rounds += [result for result, _ in rounds]
    run = partial(measure_load, tokens=args.tokens, vocab_size=vocab_size)
    run_timed = partial(run, seconds=args.seconds, warm_up_s=args.warm_up, round_index=round_index, vary=args.vary)
    for load in (LoadLevel(prompt, clients) for prompt in args.prompts for clients in args.clients):
        for result, server in reversed(rounds) if round_index % 2 else rounds:  # so that drift favors no server
            if result.problem is None:
                with _record_errors(result):
                    result.figures[load] = await run_timed(load, server)
                    log_progress(f"{result.side}, {load}: {result.figures[load]}")
                    write_json(args.json, report.to_json())
    for result, server in rounds:
        with _record_errors(result):
            result.memory = await measure_memory(server)
    for result, server in rounds if args.traces else ():
        for load in result.figures:
            with _record_errors(result):
                log_progress(f"{result.side}, {load}: tracing")
                await run(load, server, seconds=0.5, trace=f"{result.side}-{load.clients}-{load.prompt}")


@contextlib.contextmanager
def _record_errors(result: ServerRound) -> Iterator[None]:
    """Record an error of one server, so that the comparison of the others continues."""
    try:
        yield
    except (ElasticError, TimeoutError) as error:
        result.problem = f"{type(error).__name__}: {error}"
        log_progress(f"{result.side}: {result.problem}")


def main(argv: Sequence[str] | None = None) -> int:
    parser = make_parser()
    args = parser.parse_args(argv)
    if not 0 <= args.vary < args.tokens:
        parser.error("--vary must be at least 0 and less than --tokens")
    try:
        specs = parse_server_specs(args.beside)
    except ValueError as error:
        parser.error(f"--beside: {error}")
    model = os.path.abspath(args.model) if os.path.isdir(args.model or "") else args.model
    config = ServerConfig(
        args.device, model, args.ranks, args.ranks_per_gpu, tuple(args.serve_args), args.start_timeout
    )
    if args.traces is not None:
        gpu_trace.enable_tracing(args.traces)
    report = SteadyReport(setting=asdict(config), tokens=args.tokens, vary=args.vary, seconds=args.seconds)
    return run_benchmark(report, measure(report, specs, args, config), args.json)
