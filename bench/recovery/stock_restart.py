"""Measures the requests that stock vLLM loses to one SIGKILL, and its restart time."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from bench.lib import servers, stock_plugin
from bench.lib.cli import log_progress
from bench.lib.load_generator import FaultTrigger
from elastic_daemon.cli.drill.load import make_prompts, run_streams
from elastic_daemon.cli.drill.report import StreamResult
from elastic_daemon.errors import ElasticError, StartError
from watchdog.system import linux

SERVER_CONFIG = servers.ServerConfig("cpu", ranks=2, start_timeout_s=420.0)
SERVER_SPEC = servers.ServerSpec("stock", servers.ServerKind.STOCK)
EXIT_TIMEOUT_S = 60.0
"""How long to wait for stock vLLM to exit by itself after the kill."""
KILL_AT_FRACTION = 0.2
"""Early, because on a busy machine clients lag behind the engine, and computed tokens survive the kill."""

COLD_RESTART, PREIMPORTED_RESTART = "restart of stock vLLM", "restart in a process that had imported vLLM"


@dataclass(frozen=True)
class StockFailure:
    victim: str
    running: int  # streams at the time of the kill
    lost: int  # streams without their complete response
    ended: bool  # the server exited by itself

    @classmethod
    def from_streams(
        cls,
        victim: str,
        killed_at: float,
        reference: Sequence[StreamResult],
        streams: Sequence[StreamResult],
        ended: bool,
    ) -> StockFailure:
        lost = sum(expected.token_ids != actual.token_ids for expected, actual in zip(reference, streams, strict=True))
        return cls(victim, sum(stream.ended > killed_at for stream in streams), lost, ended)

    def __str__(self) -> str:
        server = "exited" if self.ended else "still running"
        return f"SIGKILL of a {self.victim}: {self.lost} of {self.running} running requests lost, server {server}"


@dataclass
class StockResults:
    failures: list[StockFailure] = field(default_factory=list)
    starts: dict[str, float] = field(default_factory=dict)  # seconds until all resent streams have a token, by kind
    problems: list[str] = field(default_factory=list)

    def format_lines(self) -> list[str]:
        starts = [f"{kind}: serves after {seconds:.1f} s" for kind, seconds in self.starts.items()]
        return [*map(str, self.failures), *starts, *self.problems]


async def measure_stock_restarts(stock: StockResults, streams: int, tokens: int) -> None:
    """Kill stock vLLM twice, and time a cold and a preimported restart. Errors go to `stock.problems`."""
    logs = Path(tempfile.mkdtemp(prefix="elastic-bench-stock-"))
    started: list[servers.StockServer] = []

    def start(name: str, module: str = servers.STOCK_MODULE) -> servers.StockServer:
        log_progress(f"stock vLLM: {name}")
        started.append(servers.StockServer(SERVER_SPEC, SERVER_CONFIG, logs / f"{len(started)}.log", module))
        return started[-1]

    try:
        server = start("first start")
        await _measure_startup_s(server, streams)
        await _kill_under_load(stock, server, "Worker", streams, tokens)
        server = start(COLD_RESTART)
        stock.starts[COLD_RESTART] = await _measure_startup_s(server, streams)
        standby = start(PREIMPORTED_RESTART, "bench.lib.stock_plugin")
        await standby.wait_for_log_line(stock_plugin.READY_LINE)
        await _kill_under_load(stock, server, "EngineCore", streams, tokens)
        standby.release()
        stock.starts[PREIMPORTED_RESTART] = await _measure_startup_s(standby, streams)
    except (ElasticError, TimeoutError) as error:
        stock.problems.append(f"{type(error).__name__}: {error} (logs: {logs})")
        log_progress(f"  {stock.problems[-1]}")
    else:
        shutil.rmtree(logs, ignore_errors=True)
    finally:
        for server in started:
            server.stop()


async def measure_stock_start_s(streams: int) -> float:
    """Return the time of one start. Raise StartError."""
    with tempfile.TemporaryDirectory() as logs:
        server = servers.StockServer(SERVER_SPEC, SERVER_CONFIG, Path(logs, "log"))
        try:
            return await _measure_startup_s(server, streams)
        finally:
            server.stop()


async def _measure_startup_s(server: servers.StockServer, streams: int) -> float:
    """Return the time from the server's start until all streams have their first token. Raise StartError."""
    await server.wait_until_healthy()
    results = await run_streams(server.url, make_prompts(streams), 1)
    if failed := [result.error for result in results if result.error is not None]:
        raise StartError(f"stock vLLM: {len(failed)} of {streams} streams failed after its start: {failed[0]}")
    return max(result.arrivals[0] for result in results) - server.started_at


async def _kill_under_load(
    stock: StockResults, server: servers.StockServer, name: str, streams: int, tokens: int
) -> None:
    """Kill the process whose title contains `name` under load, record the effect, and stop the server."""
    reference = await run_streams(server.url, make_prompts(streams), tokens)
    victim = linux.pidfd_open(server.find_pid(name))
    kill = FaultTrigger(partial(linux.pidfd_send_signal, victim, signal.SIGKILL), KILL_AT_FRACTION * streams * tokens)
    results = await run_streams(server.url, make_prompts(streams), tokens, kill.on_tokens)
    os.close(victim)
    deadline = time.monotonic() + EXIT_TIMEOUT_S
    while server.process.poll() is None and time.monotonic() < deadline:
        await asyncio.sleep(servers.POLL_INTERVAL_S)
    exited = server.process.poll() is not None
    stock.failures.append(StockFailure.from_streams(name, kill.fired_at, reference, results, exited))
    log_progress(f"  {stock.failures[-1]}")
    server.stop()
