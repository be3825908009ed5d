"""Starts stock vLLM and the daemon with the same model and flags, for side-by-side comparisons."""

import asyncio
import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from pathlib import Path

import httpx

from bench.lib import stock_plugin
from bench.lib.ports import find_free_ports
from bench.lib.process_stats import descendants, process_titles
from elastic_daemon.cli.client import httpx_verify
from elastic_daemon.cli.drill.daemon import DaemonHandle, ProgressDisplay, start_daemon
from elastic_daemon.errors import StartError
from elastic_daemon.node.processes.launcher import child_environment
from elastic_daemon.settings.environment import api_key_header
from elastic_daemon.settings.schema import BUNDLED_FLAGS, BUNDLED_MODEL, BUNDLED_NAME
from watchdog.system.linux import die_with_parent

REPOSITORY = Path(__file__).parents[2]
POLL_INTERVAL_S = 0.02
STOP_TIMEOUT_S = 20.0
FIRST_RESPONSE_TIMEOUT_S = 120.0
"""Generous, because the first completion may compile kernels."""
STOCK_MODULE = "vllm.entrypoints.openai.api_server"


class ServerKind(StrEnum):
    STOCK = "stock"
    DAEMON = "ours"


@dataclass(frozen=True)
class ServerSpec:
    """One server of a comparison. Its `flags` are added to those of the `ServerConfig`."""

    name: str
    kind: ServerKind
    flags: tuple[str, ...] = ()


@dataclass(frozen=True)
class ServerConfig:
    """The settings that all servers of a comparison share."""

    device: str
    model: str | None = None  # None for the bundled model
    ranks: int = 1
    ranks_per_gpu: int = 1
    flags: tuple[str, ...] = ()  # vLLM's flags
    start_timeout_s: float = 600.0

    @property
    def served_name(self) -> str:
        return BUNDLED_NAME if self.model is None else "model"


def stock_arguments(spec: ServerSpec, config: ServerConfig, port: int) -> list[str]:
    model = [str(BUNDLED_MODEL), *BUNDLED_FLAGS] if config.model is None else [config.model]
    args = ["--model", *model, "--served-model-name", config.served_name, "--host", "127.0.0.1", "--port", str(port)]
    if config.ranks > 1:
        args += ["--data-parallel-size", str(config.ranks), "--enable-expert-parallel"]
    if config.device == "cpu":
        args.append("--enforce-eager")  # the daemon is always eager on CPU
    return [*args, *config.flags, *spec.flags]


class StockServer:
    """Stock vLLM, started with `python -m MODULE` in its own process group."""

    def __init__(self, spec: ServerSpec, config: ServerConfig, log: Path, module: str = STOCK_MODULE) -> None:
        self.log, self._config = log, config
        self._work_dir = Path(tempfile.mkdtemp(prefix="elastic-stock-"))
        port = find_free_ports()
        self.url = f"http://127.0.0.1:{port}"
        env = dict(os.environ)
        if config.device == "cpu":
            env = child_environment()  # the same thread counts as the daemon's ranks
        elif config.ranks_per_gpu > 1:
            env |= {stock_plugin.RANKS_PER_GPU_ENV: str(config.ranks_per_gpu), "NCCL_MULTI_RANK_GPU_ENABLE": "1"}
        if config.device == "cpu" or config.ranks_per_gpu > 1:
            stock_plugin.write_plugin_dist_info(self._work_dir)
            paths = str(REPOSITORY), str(self._work_dir), os.environ.get("PYTHONPATH")
            env["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
        parent, self.started_at = os.getpid(), time.monotonic()
        with log.open("wb") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-m", module, *stock_arguments(spec, config, port)],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=subprocess.STDOUT,
                env=env,
                cwd=self._work_dir,
                start_new_session=True,
                preexec_fn=lambda: die_with_parent(parent),  # noqa: PLW1509 (no other thread takes locks here)
            )

    def release(self) -> None:
        """Let a server that waits in `stock_plugin.main` start, and restart its clock."""
        assert self.process.stdin is not None
        self.started_at = time.monotonic()
        self.process.stdin.write(b"go\n")
        self.process.stdin.flush()

    async def wait_for_log_line(self, line: str) -> None:
        while line not in self.log.read_text(errors="replace").splitlines():
            await self._poll()

    async def wait_until_healthy(self) -> None:
        async with http_client(self.url) as client:
            while True:
                with contextlib.suppress(httpx.HTTPError):
                    if (await client.get("/health")).status_code == 200:
                        return
                await self._poll()

    async def _poll(self) -> None:
        """Sleep for one poll interval. Raise StartError if the server has exited or timed out."""
        if (code := self.process.poll()) is not None:
            raise StartError(f"stock vLLM exited with status {code}. Its log ends with:\n{tail_log(self.log)}")
        if time.monotonic() > self.started_at + self._config.start_timeout_s:
            raise StartError(f"stock vLLM timed out during startup. Its log ends with:\n{tail_log(self.log)}")
        await asyncio.sleep(POLL_INTERVAL_S)

    def find_pid(self, name: str) -> int:
        """Return the lowest pid of a descendant whose title contains `name`. Raise StartError if there is none."""
        for pid, title in process_titles(sorted(descendants(self.process.pid)[1:])).items():
            if name in title:
                return pid
        raise StartError(f"stock vLLM has no process {name}")

    def stop(self) -> None:
        """Send SIGTERM, then kill the rest of the process group. Idempotent."""
        if not self._work_dir.exists():
            return
        self.process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(STOP_TIMEOUT_S)
        deadline = time.monotonic() + STOP_TIMEOUT_S
        with contextlib.suppress(ProcessLookupError):
            while time.monotonic() < deadline:
                os.killpg(self.process.pid, signal.SIGKILL)
                self.process.poll()
                time.sleep(POLL_INTERVAL_S)
        assert self.process.stdin is not None
        with contextlib.suppress(OSError):
            self.process.stdin.close()
        shutil.rmtree(self._work_dir, ignore_errors=True)


def tail_log(log: Path, lines: int = 40) -> str:
    try:
        return "\n".join(line[:400] for line in log.read_text(errors="replace").splitlines()[-lines:])
    except OSError as error:
        return f"(no log: {error})"


def http_client(url: str, timeout_s: float = 10.0) -> httpx.AsyncClient:
    return httpx.AsyncClient(
        base_url=url, verify=httpx_verify(url, None), timeout=timeout_s, trust_env=False, headers=api_key_header()
    )


async def recovery_causes(daemon: DaemonHandle) -> list[str]:
    """Return the cause of each recovery since startup. Clients do not notice recoveries, so a benchmark must check."""
    causes = [event["cause"] for event in await daemon.events() if event["event"] == "recovery_started"]
    return [cause for cause in causes if cause != "start"]


@dataclass
class RunningServer:
    """A server that has completed its first request."""

    url: str
    model: str
    pid: int
    start_s: float = 0.0  # from the process start to the first response
    max_model_len: int = 0
    get_recovery_causes: Callable[[], Awaitable[list[str]]] | None = None  # None for stock vLLM


@contextlib.asynccontextmanager
async def start_server(
    spec: ServerSpec, config: ServerConfig, logs: Path, display: ProgressDisplay
) -> AsyncIterator[RunningServer]:
    """Run a server inside the context, which is entered after its first response. Raise StartError."""
    log, started_at = logs / f"{spec.name.replace(' ', '-')}.log", time.monotonic()
    start = _start_daemon if spec.kind is ServerKind.DAEMON else _start_stock
    async with start(spec, config, log, display) as server:
        body = {"model": server.model, "prompt": [5, 6, 7, 8], "max_tokens": 4, "temperature": 0, "ignore_eos": True}
        async with http_client(server.url, FIRST_RESPONSE_TIMEOUT_S) as client:
            response = await client.post("/v1/completions", json=body)
            if (status := response.status_code) != 200:
                raise StartError(f"the first request returned {status}: {response.text[:500]}\n{tail_log(log)}")
            server.start_s = time.monotonic() - started_at
            server.max_model_len = int((await client.get("/v1/models")).json()["data"][0]["max_model_len"])
        yield server


@contextlib.asynccontextmanager
async def _start_daemon(
    spec: ServerSpec, config: ServerConfig, log: Path, display: ProgressDisplay
) -> AsyncIterator[RunningServer]:
    flags = ["--device", config.device, *config.flags, *spec.flags]
    if config.ranks_per_gpu > 1:
        flags += ["--ranks-per-gpu", str(config.ranks_per_gpu)]
    if config.model is not None:
        os.environ["ELASTIC_MODEL"] = config.model
        flags += ["--served-model-name", config.served_name]
    async with start_daemon(config.ranks, display, flags, log, config.start_timeout_s) as daemon:
        assert daemon.process is not None
        causes = partial(recovery_causes, daemon)
        yield RunningServer(daemon.url, config.served_name, daemon.process.pid, get_recovery_causes=causes)


@contextlib.asynccontextmanager
async def _start_stock(
    spec: ServerSpec, config: ServerConfig, log: Path, display: ProgressDisplay
) -> AsyncIterator[RunningServer]:
    display.phase(f"starting stock vLLM: {spec.name}")
    server = StockServer(spec, config, log)
    try:
        await server.wait_until_healthy()
        yield RunningServer(server.url, config.served_name, server.process.pid)
    finally:
        server.stop()


def parse_server_specs(beside: Sequence[str]) -> list[ServerSpec]:
    """Return stock vLLM, the daemon, and one server per `--beside NAME=KIND FLAGS`. Raise ValueError."""
    specs = [ServerSpec("stock", ServerKind.STOCK), ServerSpec("ours", ServerKind.DAEMON)]
    for text in beside:
        name, _, rest = text.partition("=")
        kind, *flags = shlex.split(rest) or [""]
        if not name or kind not in list(ServerKind):
            raise ValueError(f"expected NAME=stock or NAME=ours, optionally followed by flags, got {text!r}")
        specs.append(ServerSpec(name, ServerKind(kind), tuple(flags)))
    return specs
