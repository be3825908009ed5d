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
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path

import httpx

from bench import members, steady_clients
from bench.command import make_parser, positive, say, write_json
from bench.exposition import samples_of
from bench.footprint import PROC, descendants, memory_mib, title
from bench.gpu import driver, traces
from bench.load import Window
from bench.report import conduct
from bench.servers import FIRST_ANSWER_S, Running, Setting, Side, client, running, sides
from bench.steady_clients import Wanted
from bench.steady_figures import Figures, Load, Round, Steady
from elastic_daemon.cli.console import make_console
from elastic_daemon.cli.drill.daemon import Display
from elastic_daemon.errors import ElasticError
from elastic_daemon.rank.rehearsal import ALIGNED, TOKENS, own_tokens
from elastic_daemon.settings.settings import BUNDLED_MODEL

CLIENTS, PROMPTS = "1,16,64,256", "64,2000"
PER_PROCESS = 64
"""Clients of one process of ours."""
BEGIN_TIMEOUT_S = 120.0
STOP_TIMEOUT_S = 30.0


def parser() -> argparse.ArgumentParser:
    parser = make_parser("steady", __doc__)
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu", help="default: %(default)s")
    parser.add_argument("--model", metavar="DIR", help="instead of the bundled model")
    parser.add_argument("--ranks", type=positive, default=1, metavar="N", help="default: %(default)s")
    parser.add_argument("--ranks-per-gpu", type=positive, default=1, metavar="N", help="default: %(default)s")
    parser.add_argument(
        "--clients", type=_numbers, default=_numbers(CLIENTS), metavar="N[,N]", help=f"at once ({CLIENTS})"
    )
    parser.add_argument(
        "--prompts", type=_numbers, default=_numbers(PROMPTS), metavar="N[,N]", help=f"their tokens ({PROMPTS})"
    )
    parser.add_argument("--tokens", type=positive, default=128, metavar="N", help="of a completion (%(default)s)")
    parser.add_argument("--vary", type=int, default=0, metavar="N", help="tokens fewer or more, at most (%(default)s)")
    parser.add_argument("--seconds", type=float, default=10.0, metavar="S", help="for each load (%(default)g)")
    parser.add_argument("--warm-up", type=float, default=0.0, metavar="S", help="under each load, before (%(default)g)")
    parser.add_argument("--rounds", type=positive, default=1, metavar="N", help="lives of each server (%(default)s)")
    parser.add_argument("--together", action="store_true", help="all live at once, and each load is for one of them")
    parser.add_argument("--serve-args", type=shlex.split, default=[], metavar="FLAGS", help="vLLM's, for all servers")
    parser.add_argument(
        "--beside", action="append", default=[], metavar="NAME=KIND FLAGS", help="one more server; KIND: stock or ours"
    )
    parser.add_argument("--logs", type=Path, metavar="DIR", help="where the servers' logs are to stay")
    parser.add_argument("--traces", type=Path, metavar="DIR", help="of a GPU under each load, once all are measured")
    parser.add_argument("--start-timeout", type=float, default=600.0, metavar="S", help="default: %(default)g")
    return parser


def _numbers(text: str) -> tuple[int, ...]:
    return tuple(positive(one) for one in text.split(","))


def vocabulary(model: str | None) -> int:
    """Of a model in a directory; of one that is not here, less than any has."""
    config = Path(model or BUNDLED_MODEL) / "config.json"
    try:
        return int(json.loads(config.read_text())["vocab_size"])
    except (OSError, KeyError, ValueError):
        return 1000


async def warm_kernels(server: Running, ids: int) -> None:
    """One prompt of each length for which Triton compiles. A server would else stand still for a second in whichever
    round first has such a step. Raises ElasticError."""
    if server.longest <= TOKENS[-1] + ALIGNED:
        say(
            f"no prompt is long enough to compile the kernels for steps of more than {TOKENS[-1]} tokens: where loads "
            f"have such steps, give both servers --max-model-len {2 * TOKENS[-1]}"
        )
    async with client(server.url, FIRST_ANSWER_S) as asking:
        for length in own_tokens(server.longest - 1):
            prompt = random.Random(length).choices(range(steady_clients.FIRST_ID, ids), k=length)
            body = {"model": server.model, "prompt": prompt, "max_tokens": 1}
            try:
                (await asking.post("/v1/completions", json=body)).raise_for_status()
            except httpx.HTTPError as error:
                raise ElasticError(f"a prompt of {length} tokens, to warm it up, has failed: {error!r}") from error


async def under(
    load: Load,
    server: Running,
    tokens: int,
    seconds: float,
    ids: int,
    trace: str = "",
    warm_up_s: float = 0.0,
    turn: int = 0,
    vary: int = 0,
) -> Figures:
    """Measure one server under one load. `trace`: the name of one that is taken meanwhile. `warm_up_s`: what comes
    before does not count. `turn`: each has prompts of its own, as each load has, or a prefix cache would know them.
    `vary`: as in `Wanted`. Raises ElasticError where a client failed."""
    prompt = min(load.prompt, server.longest - tokens - vary)
    wanted = Wanted(server.url, server.model, prompt, tokens, ids, f"{load} {turn} {bool(trace)}", vary)
    numbers = [range(load.clients)[first : first + PER_PROCESS] for first in range(0, load.clients, PER_PROCESS)]
    clients = [members.fork(steady_clients.run, wanted, own) for own in numbers]
    try:
        for one in clients:
            await asyncio.to_thread(one.said, BEGIN_TIMEOUT_S)
        await asyncio.sleep(warm_up_s)
        before, since = processor_time(server.pid), time.monotonic()
        await asyncio.sleep(seconds)
        if trace:
            for line in traces.read(await traces.take(server.pid, trace)).said():
                say(f"  {line}")
        window, after = Window(since, time.monotonic()), processor_time(server.pid)
        for one in clients:
            one.void.set()
        said = [await asyncio.to_thread(one.said, STOP_TIMEOUT_S) for one in clients]
    except EOFError as error:
        raise ElasticError("a process of clients has ended") from error
    finally:
        for one in clients:
            one.kill()
    if errors := [error for _, some in said for error in some]:
        raise ElasticError(f"{len(errors)} of {load.clients} clients failed: {errors[0]}")
    if server.recoveries is not None and (causes := await server.recoveries()):
        raise ElasticError(f"its group has changed, so that the figures of {load} do not count: {causes[0]}")
    came = [one for some, _ in said for one in some]
    return Figures.of(came, window, {name: after[name] - before.get(name, 0.0) for name in after})


def processor_time(server: int) -> dict[str, float]:
    """Seconds that each process of the server with this pid has computed, by the beginning of its title."""
    found: dict[str, float] = {}
    for pid in descendants(server):
        with contextlib.suppress(OSError):
            name = title(pid)[:60] or "?"
            fields = (PROC / str(pid) / "stat").read_text().rpartition(")")[2].split()
            found[name] = found.get(name, 0.0) + (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return found


async def memory(server: Running) -> dict[str, float | None]:
    """In MiB: the proportional share of all processes, and what is in use on all GPUs, None without one; and how many
    tokens the KV cache of all ranks has room for, None where the server does not say."""
    seen = await asyncio.to_thread(driver.ask)
    async with client(server.url) as asking:
        text = (await asking.get("/metrics")).text
    caches = [sample.labels for sample in samples_of(text, "vllm:cache_config_info")]
    tokens: int | None = None
    with contextlib.suppress(LookupError, ValueError):  # the series of each rank has the blocks of all
        tokens = int(caches[0]["num_gpu_blocks"]) * int(caches[0]["block_size"]) or None
    gpu = sum(gpu.used for gpu in seen.gpus) if seen is not None and seen.gpus else None
    return {"host": memory_mib(server.pid), "gpu": gpu, "cache_tokens": tokens}


async def measure(report: Steady, some: Sequence[Side], chosen: argparse.Namespace, setting: Setting) -> None:
    """Into `report`, which is written as soon as there is something new."""
    logs = chosen.logs or Path(tempfile.mkdtemp(prefix="elastic-steady-"))
    logs.mkdir(parents=True, exist_ok=True)
    lives = [(tuple(some), chosen.rounds)] if chosen.together else [((side,), 1) for side in [*some] * chosen.rounds]
    with Display(make_console(stderr=True)) as display:
        for group, times in lives:
            async with contextlib.AsyncExitStack() as stack:

                async def start(side: Side, stack: contextlib.AsyncExitStack = stack) -> tuple[str, Running | None]:
                    server, failed = None, Round(side.name)
                    with _noting(failed):
                        server = await stack.enter_async_context(running(side, setting, logs, display))
                        say(f"{side.name}: the first completion is answered after {server.start_s:.1f} s")
                        if setting.device == "cuda":
                            await warm_kernels(server, vocabulary(setting.model))
                    if failed.problem is not None:
                        report.rounds.append(failed)
                        return side.name, None
                    return side.name, server

                started = await asyncio.gather(*map(start, group))
                servers = [(name, server) for name, server in started if server is not None]
                for turn in range(times):
                    await _measure_round(report, servers, chosen, vocabulary(setting.model), turn)


async def _measure_round(
    report: Steady, servers: Sequence[tuple[str, Running]], chosen: argparse.Namespace, ids: int, turn: int
) -> None:
    """Each load, of one server after the other. Traces come last, for they slow a server down."""
    rounds = [(Round(name, server.start_s), server) for name, server in servers]
    report.rounds += [here for here, _ in rounds]
    for load in (Load(prompt, clients) for prompt in chosen.prompts for clients in chosen.clients):
        for here, server in reversed(rounds) if turn % 2 else rounds:  # a host that gets slower is against neither
            if here.problem is None:
                with _noting(here):
                    here.figures[load] = await under(
                        load, server, chosen.tokens, chosen.seconds, ids, "", chosen.warm_up, turn, chosen.vary
                    )
                    say(f"{here.side}, {load}: {here.figures[load]}")
                    write_json(chosen.json, report.to_json())
    for here, server in rounds:
        with _noting(here):
            here.memory = await memory(server)
    for here, server in rounds if chosen.traces else ():
        for load in here.figures:
            with _noting(here):
                say(f"{here.side}, {load}: a trace")
                await under(load, server, chosen.tokens, 0.5, ids, f"{here.side}-{load.clients}-{load.prompt}")


@contextlib.contextmanager
def _noting(here: Round) -> Iterator[None]:
    """What goes wrong with one server does not end the comparison of the others."""
    try:
        yield
    except (ElasticError, TimeoutError) as error:
        here.problem = f"{type(error).__name__}: {error}"
        say(f"{here.side}: {here.problem}")


def main(arguments: Sequence[str] | None = None) -> int:
    own = parser()
    chosen = own.parse_args(arguments)
    if not 0 <= chosen.vary < chosen.tokens:
        own.error("--vary: expected 0 or more, and less than --tokens")
    try:
        some = sides(chosen.beside)
    except ValueError as error:
        own.error(f"--beside: {error}")
    model = os.path.abspath(chosen.model) if os.path.isdir(chosen.model or "") else chosen.model
    shared = chosen.ranks_per_gpu
    setting = Setting(chosen.device, model, chosen.ranks, shared, tuple(chosen.serve_args), chosen.start_timeout)
    if chosen.traces is not None:
        traces.listen(chosen.traces)
    report = Steady(setting=asdict(setting), tokens=chosen.tokens, vary=chosen.vary, seconds=chosen.seconds)
    return conduct(report, measure(report, some, chosen, setting), chosen.json)


if __name__ == "__main__":
    sys.exit(main())
