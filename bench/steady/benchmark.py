"""What the daemon costs while nothing happens: its speed beside stock vLLM's, with the same model and flags.

Both are started in turn and asked by clients that take one completion after the other. Tokens per second, the time to
the first token and between tokens are measured once every client has its first token, and for so many seconds. How long
a start takes, until a first completion is answered, and what memory is in use stand beside them.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import random
import shlex
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path

import httpx

from bench.lib import child_process, nvml
from bench.lib.cli import log_progress, make_base_parser, positive_int, write_json
from bench.lib.load_generator import Window
from bench.lib.metrics import parse_samples
from bench.lib.process_stats import PROC, descendants, process_title, total_pss_mib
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
from bench.steady import clients as steady_clients
from bench.steady import gpu_trace
from bench.steady.clients import ClientConfig
from bench.steady.report import LoadLevel, LoadResult, ServerRound, SteadyReport
from elastic_daemon.cli.console import make_console
from elastic_daemon.cli.drill.daemon import ProgressDisplay
from elastic_daemon.errors import ElasticError
from elastic_daemon.rank.warmup_sizes import KERNEL_TOKEN_BUCKETS, TRITON_ALIGNMENT, get_local_token_counts
from elastic_daemon.settings.schema import BUNDLED_MODEL

CLIENTS, PROMPT_LENGTHS = "1,16,64,256", "64,2000"
CLIENTS_PER_PROCESS = 64
"""Clients of one process of ours."""
FIRST_TOKEN_TIMEOUT_S = 120.0
STOP_TIMEOUT_S = 30.0


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("steady", __doc__)
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu", help="default: %(default)s")
    parser.add_argument("--model", metavar="DIR", help="instead of the bundled model")
    parser.add_argument("--ranks", type=positive_int, default=1, metavar="N", help="default: %(default)s")
    parser.add_argument("--ranks-per-gpu", type=positive_int, default=1, metavar="N", help="default: %(default)s")
    parser.add_argument(
        "--clients",
        type=_parse_int_list,
        default=_parse_int_list(CLIENTS),
        metavar="N[,N]",
        help=f"at once ({CLIENTS})",
    )
    parser.add_argument(
        "--prompts",
        type=_parse_int_list,
        default=_parse_int_list(PROMPT_LENGTHS),
        metavar="N[,N]",
        help=f"their tokens ({PROMPT_LENGTHS})",
    )
    parser.add_argument("--tokens", type=positive_int, default=128, metavar="N", help="of a completion (%(default)s)")
    parser.add_argument("--vary", type=int, default=0, metavar="N", help="tokens fewer or more, at most (%(default)s)")
    parser.add_argument("--seconds", type=float, default=10.0, metavar="S", help="for each load (%(default)g)")
    parser.add_argument("--warm-up", type=float, default=0.0, metavar="S", help="under each load, before (%(default)g)")
    parser.add_argument(
        "--rounds", type=positive_int, default=1, metavar="N", help="lives of each server (%(default)s)"
    )
    parser.add_argument("--together", action="store_true", help="all live at once, and each load is for one of them")
    parser.add_argument("--serve-args", type=shlex.split, default=[], metavar="FLAGS", help="vLLM's, for all servers")
    parser.add_argument(
        "--beside", action="append", default=[], metavar="NAME=KIND FLAGS", help="one more server; KIND: stock or ours"
    )
    parser.add_argument("--logs", type=Path, metavar="DIR", help="where the servers' logs are to stay")
    parser.add_argument("--traces", type=Path, metavar="DIR", help="of a GPU under each load, once all are measured")
    parser.add_argument("--start-timeout", type=float, default=600.0, metavar="S", help="default: %(default)g")
    return parser


def _parse_int_list(text: str) -> tuple[int, ...]:
    return tuple(positive_int(one) for one in text.split(","))


def read_vocab_size(model: str | None) -> int:
    """Of a model in a directory; of one that is not here, less than any has."""
    config = Path(model or BUNDLED_MODEL) / "config.json"
    try:
        return int(json.loads(config.read_text())["vocab_size"])
    except (OSError, KeyError, ValueError):
        return 1000


async def warm_kernels(server: RunningServer, vocab_size: int) -> None:
    """One prompt of each length for which Triton compiles. A server would else stand still for a second in whichever
    round first has such a step. Raises ElasticError."""
    if server.max_model_len <= KERNEL_TOKEN_BUCKETS[-1] + TRITON_ALIGNMENT:
        log_progress(
            f"no prompt is long enough to compile the kernels for steps of more than {KERNEL_TOKEN_BUCKETS[-1]} "
            "tokens: where loads "
            f"have such steps, give both servers --max-model-len {2 * KERNEL_TOKEN_BUCKETS[-1]}"
        )
    async with http_client(server.url, FIRST_RESPONSE_TIMEOUT_S) as asking:
        for length in get_local_token_counts(server.max_model_len - 1):
            prompt = random.Random(length).choices(range(steady_clients.FIRST_TOKEN_ID, vocab_size), k=length)
            body = {"model": server.model, "prompt": prompt, "max_tokens": 1}
            try:
                (await asking.post("/v1/completions", json=body)).raise_for_status()
            except httpx.HTTPError as error:
                raise ElasticError(f"a prompt of {length} tokens, to warm it up, has failed: {error!r}") from error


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
    """Measure one server under one load. `trace`: the name of one that is taken meanwhile. `warm_up_s`: what comes
    before does not count. `turn`: each has prompts of its own, as each load has, or a prefix cache would know them.
    `vary`: as in `ClientConfig`. Raises ElasticError where a client failed."""
    prompt = min(load.prompt, server.max_model_len - tokens - vary)
    wanted = ClientConfig(
        server.url, server.model, prompt, tokens, vocab_size, f"{load} {round_index} {bool(trace)}", vary
    )
    numbers = [
        range(load.clients)[first : first + CLIENTS_PER_PROCESS]
        for first in range(0, load.clients, CLIENTS_PER_PROCESS)
    ]
    clients = [child_process.fork_child(steady_clients.run_clients, wanted, own) for own in numbers]
    try:
        for one in clients:
            await asyncio.to_thread(one.receive, FIRST_TOKEN_TIMEOUT_S)
        await asyncio.sleep(warm_up_s)
        before, since = cpu_times_by_title(server.pid), time.monotonic()
        await asyncio.sleep(seconds)
        if trace:
            for line in gpu_trace.read_trace(await gpu_trace.capture_trace(server.pid, trace)).format_lines():
                log_progress(f"  {line}")
        window, after = Window(since, time.monotonic()), cpu_times_by_title(server.pid)
        for one in clients:
            one.stop_event.set()
        said = [await asyncio.to_thread(one.receive, STOP_TIMEOUT_S) for one in clients]
    except EOFError as error:
        raise ElasticError("a process of clients has ended") from error
    finally:
        for one in clients:
            one.kill()
    if errors := [error for _, some in said for error in some]:
        raise ElasticError(f"{len(errors)} of {load.clients} clients failed: {errors[0]}")
    if server.get_recovery_causes is not None and (causes := await server.get_recovery_causes()):
        raise ElasticError(f"its group has changed, so that the figures of {load} do not count: {causes[0]}")
    came = [one for some, _ in said for one in some]
    return LoadResult.from_arrivals(came, window, {name: after[name] - before.get(name, 0.0) for name in after})


def cpu_times_by_title(server_pid: int) -> dict[str, float]:
    """Seconds that each process of the server with this pid has computed, by the beginning of its title."""
    found: dict[str, float] = {}
    for pid in descendants(server_pid):
        with contextlib.suppress(OSError):
            name = process_title(pid)[:60] or "?"
            fields = (PROC / str(pid) / "stat").read_text().rpartition(")")[2].split()
            found[name] = found.get(name, 0.0) + (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return found


async def measure_memory(server: RunningServer) -> dict[str, float | None]:
    """In MiB: the proportional share of all processes, and what is in use on all GPUs, None without one; and how many
    tokens the KV cache of all ranks has room for, None where the server does not say."""
    seen = await asyncio.to_thread(nvml.query_driver)
    async with http_client(server.url) as asking:
        text = (await asking.get("/metrics")).text
    caches = [sample.labels for sample in parse_samples(text, "vllm:cache_config_info")]
    tokens: int | None = None
    with contextlib.suppress(LookupError, ValueError):  # the series of each rank has the blocks of all
        tokens = int(caches[0]["num_gpu_blocks"]) * int(caches[0]["block_size"]) or None
    gpu = sum(gpu.used_mib for gpu in seen.gpus) if seen is not None and seen.gpus else None
    return {"host": total_pss_mib(server.pid), "gpu": gpu, "cache_tokens": tokens}


async def measure(
    report: SteadyReport, specs: Sequence[ServerSpec], options: argparse.Namespace, config: ServerConfig
) -> None:
    """Into `report`, which is written as soon as there is something new."""
    logs = options.logs or Path(tempfile.mkdtemp(prefix="elastic-steady-"))
    logs.mkdir(parents=True, exist_ok=True)
    lives = (
        [(tuple(specs), options.rounds)] if options.together else [((side,), 1) for side in [*specs] * options.rounds]
    )
    with ProgressDisplay(make_console(stderr=True)) as display:
        for group, times in lives:
            async with contextlib.AsyncExitStack() as stack:

                async def start(
                    side: ServerSpec, stack: contextlib.AsyncExitStack = stack
                ) -> tuple[str, RunningServer | None]:
                    server, failed = None, ServerRound(side.name)
                    with _record_errors(failed):
                        server = await stack.enter_async_context(start_server(side, config, logs, display))
                        log_progress(f"{side.name}: the first completion is answered after {server.start_s:.1f} s")
                        if config.device == "cuda":
                            await warm_kernels(server, read_vocab_size(config.model))
                    if failed.problem is not None:
                        report.rounds.append(failed)
                        return side.name, None
                    return side.name, server

                started = await asyncio.gather(*map(start, group))
                servers = [(name, server) for name, server in started if server is not None]
                for turn in range(times):
                    await _measure_round(report, servers, options, read_vocab_size(config.model), turn)


async def _measure_round(
    report: SteadyReport,
    servers: Sequence[tuple[str, RunningServer]],
    options: argparse.Namespace,
    vocab_size: int,
    round_index: int,
) -> None:
    """Each load, of one server after the other. Traces come last, for they slow a server down."""
    rounds = [(ServerRound(name, server.start_s), server) for name, server in servers]
    report.rounds += [here for here, _ in rounds]
    for load in (LoadLevel(prompt, clients) for prompt in options.prompts for clients in options.clients):
        for here, server in (
            reversed(rounds) if round_index % 2 else rounds
        ):  # a host that gets slower is against neither
            if here.problem is None:
                with _record_errors(here):
                    here.figures[load] = await measure_load(
                        load,
                        server,
                        options.tokens,
                        options.seconds,
                        vocab_size,
                        "",
                        options.warm_up,
                        round_index,
                        options.vary,
                    )
                    log_progress(f"{here.side}, {load}: {here.figures[load]}")
                    write_json(options.json, report.to_json())
    for here, server in rounds:
        with _record_errors(here):
            here.memory = await measure_memory(server)
    for here, server in rounds if options.traces else ():
        for load in here.figures:
            with _record_errors(here):
                log_progress(f"{here.side}, {load}: a trace")
                await measure_load(
                    load, server, options.tokens, 0.5, vocab_size, f"{here.side}-{load.clients}-{load.prompt}"
                )


@contextlib.contextmanager
def _record_errors(result: ServerRound) -> Iterator[None]:
    """What goes wrong with one server does not end the comparison of the others."""
    try:
        yield
    except (ElasticError, TimeoutError) as error:
        result.problem = f"{type(error).__name__}: {error}"
        log_progress(f"{result.side}: {result.problem}")


def main(arguments: Sequence[str] | None = None) -> int:
    own = make_parser()
    chosen = own.parse_args(arguments)
    if not 0 <= chosen.vary < chosen.tokens:
        own.error("--vary: expected 0 or more, and less than --tokens")
    try:
        some = parse_server_specs(chosen.beside)
    except ValueError as error:
        own.error(f"--beside: {error}")
    model = os.path.abspath(chosen.model) if os.path.isdir(chosen.model or "") else chosen.model
    shared = chosen.ranks_per_gpu
    setting = ServerConfig(chosen.device, model, chosen.ranks, shared, tuple(chosen.serve_args), chosen.start_timeout)
    if chosen.traces is not None:
        gpu_trace.enable_tracing(chosen.traces)
    report = SteadyReport(setting=asdict(setting), tokens=chosen.tokens, vary=chosen.vary, seconds=chosen.seconds)
    return run_benchmark(report, measure(report, some, chosen, setting), chosen.json)
