"""Servers that are measured side by side: stock vLLM, and the daemon, with the same model and flags."""

from __future__ import annotations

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
from bench.lib.process_stats import descendants, process_title
from elastic_daemon.cli.client import httpx_verify
from elastic_daemon.cli.drill.daemon import DaemonHandle, ProgressDisplay, start_daemon
from elastic_daemon.errors import StartError
from elastic_daemon.process.launcher import child_environment
from elastic_daemon.settings.schema import BUNDLED_FLAGS, BUNDLED_MODEL, BUNDLED_NAME, api_key_header
from watchdog.system.linux import die_with_parent

REPOSITORY = Path(__file__).parents[2]
POLL_INTERVAL_S = 0.02
STOP_TIMEOUT_S = 20.0
FIRST_RESPONSE_TIMEOUT_S = 120.0
"""How long the first completion may take: kernels may be compiled for it."""
STOCK_MODULE = "vllm.entrypoints.openai.api_server"


class ServerKind(StrEnum):
    STOCK = "stock"
    DAEMON = "ours"


@dataclass(frozen=True)
class ServerSpec:
    """One of the servers. `flags`: beyond those that all have."""

    name: str
    kind: ServerKind
    flags: tuple[str, ...] = ()


@dataclass(frozen=True)
class ServerConfig:
    """What all servers have in common. `model`: None for the bundled one. `flags`: of vLLM's own server."""

    device: str
    model: str | None = None
    ranks: int = 1
    ranks_per_gpu: int = 1
    flags: tuple[str, ...] = ()
    start_timeout_s: float = 600.0

    @property
    def served_name(self) -> str:
        return BUNDLED_NAME if self.model is None else "model"


def stock_arguments(spec: ServerSpec, config: ServerConfig, port: int) -> list[str]:
    """Of vLLM's own server."""
    model = [str(BUNDLED_MODEL), *BUNDLED_FLAGS] if config.model is None else [config.model]
    found = ["--model", *model, "--served-model-name", config.served_name, "--host", "127.0.0.1", "--port", str(port)]
    if config.ranks > 1:
        found += ["--data-parallel-size", str(config.ranks), "--enable-expert-parallel"]
    if config.device == "cpu":
        found.append("--enforce-eager")  # the daemon is eager there, always
    return [*found, *config.flags, *spec.flags]


class StockServer:
    """Stock vLLM with all its processes, in a process group of its own. `module`: who starts it."""

    def __init__(self, spec: ServerSpec, config: ServerConfig, log: Path, module: str = STOCK_MODULE) -> None:
        self.log, self._config = log, config
        self._work_dir = Path(tempfile.mkdtemp(prefix="elastic-stock-"))
        port = find_free_ports()
        self.url = f"http://127.0.0.1:{port}"
        environment = dict(os.environ)
        if config.device == "cpu":
            environment = child_environment()  # as many threads as the daemon's ranks have
        elif config.ranks_per_gpu > 1:
            environment |= {
                stock_plugin.RANKS_PER_GPU_ENV: str(config.ranks_per_gpu),
                "NCCL_MULTI_RANK_GPU_ENABLE": "1",
            }
        if config.device == "cpu" or config.ranks_per_gpu > 1:
            paths = (
                str(REPOSITORY),
                str(stock_plugin.write_plugin_dist_info(self._work_dir)),
                os.environ.get("PYTHONPATH"),
            )
            environment["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
        parent, self.started_at = os.getpid(), time.monotonic()
        with log.open("wb") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-m", module, *stock_arguments(spec, config, port)],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=subprocess.STDOUT,
                env=environment,
                cwd=self._work_dir,
                start_new_session=True,
                preexec_fn=lambda: die_with_parent(parent),  # noqa: PLW1509 (no other thread takes locks here)
            )

    def release(self) -> None:
        """For one that waits for it. Its clock starts now."""
        assert self.process.stdin is not None
        self.started_at = time.monotonic()
        self.process.stdin.write(b"go\n")
        self.process.stdin.flush()

    async def wait_for_log_line(self, line: str) -> None:
        """In its log. Raises StartError."""
        while line not in self.log.read_text(errors="replace").splitlines():
            await self._poll()

    async def wait_until_healthy(self) -> None:
        """Raises StartError."""
        async with http_client(self.url) as asking:
            while True:
                with contextlib.suppress(httpx.HTTPError):
                    if (await asking.get("/health")).status_code == 200:
                        return
                await self._poll()

    async def _poll(self) -> None:
        if (code := self.process.poll()) is not None:
            raise StartError(f"stock vLLM ended with exit status {code}; the end of its log:\n{tail_log(self.log)}")
        if time.monotonic() > self.started_at + self._config.start_timeout_s:
            raise StartError(f"stock vLLM is not ready in time; the end of its log:\n{tail_log(self.log)}")
        await asyncio.sleep(POLL_INTERVAL_S)

    def find_pid(self, name: str) -> int:
        """The pid of the first of its processes that has `name` in its title. Raises StartError."""
        for pid in sorted(descendants(self.process.pid)[1:]):
            with contextlib.suppress(OSError):
                if name in process_title(pid):
                    return pid
        raise StartError(f"stock vLLM has no process {name}")

    def stop(self) -> None:
        """In order, if it does that; and then whatever is left of its process group. Once is enough."""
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
    """The end of a log; long lines are cut."""
    try:
        return "\n".join(line[:400] for line in log.read_text(errors="replace").splitlines()[-lines:])
    except OSError as error:
        return f"(no log: {error})"


def http_client(url: str, timeout_s: float = 10.0) -> httpx.AsyncClient:
    return httpx.AsyncClient(
        base_url=url, verify=httpx_verify(url, None), timeout=timeout_s, trust_env=False, headers=api_key_header()
    )


async def recovery_causes(daemon: DaemonHandle) -> list[str]:
    """The causes of all since it serves. Clients do not notice them, and so a benchmark would not."""
    causes = [event["cause"] for event in await daemon.events() if event["event"] == "recovery_started"]
    return [cause for cause in causes if cause != "start"]


@dataclass
class RunningServer:
    """A server that has answered a first completion. `start_s`: from the start of its process until then. `longest`:
    tokens of a prompt and its completion together, at most. `recoveries`: asks a daemon for the causes of its own."""

    url: str
    model: str
    pid: int
    start_s: float = 0.0
    max_model_len: int = 0
    get_recovery_causes: Callable[[], Awaitable[list[str]]] | None = None


@contextlib.asynccontextmanager
async def start_server(
    spec: ServerSpec, config: ServerConfig, logs: Path, display: ProgressDisplay
) -> AsyncIterator[RunningServer]:
    """Start it, wait until it has answered, and stop it whatever happens. Raises StartError with the end of its log."""
    log, began = logs / f"{spec.name.replace(' ', '-')}.log", time.monotonic()
    start = _start_daemon if spec.kind is ServerKind.DAEMON else _start_stock
    async with start(spec, config, log, display) as server:
        body = {"model": server.model, "prompt": [5, 6, 7, 8], "max_tokens": 4, "temperature": 0, "ignore_eos": True}
        async with http_client(server.url, FIRST_RESPONSE_TIMEOUT_S) as asking:
            answer = await asking.post("/v1/completions", json=body)
            if answer.status_code != 200:
                raise StartError(f"its first answer was {answer.status_code}: {answer.text[:500]}\n{tail_log(log)}")
            server.start_s = time.monotonic() - began
            server.max_model_len = int((await asking.get("/v1/models")).json()["data"][0]["max_model_len"])
        yield server


@contextlib.asynccontextmanager
async def _start_daemon(
    spec: ServerSpec, config: ServerConfig, log: Path, display: ProgressDisplay
) -> AsyncIterator[RunningServer]:
    options = ["--device", config.device, *config.flags, *spec.flags]
    if config.ranks_per_gpu > 1:
        options += ["--ranks-per-gpu", str(config.ranks_per_gpu)]
    if config.model is not None:
        os.environ["ELASTIC_MODEL"] = config.model
        options += ["--served-model-name", config.served_name]
    async with start_daemon(config.ranks, display, options, log, config.start_timeout_s) as daemon:
        assert daemon.process is not None
        yield RunningServer(
            daemon.url, config.served_name, daemon.process.pid, get_recovery_causes=partial(recovery_causes, daemon)
        )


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
    """Stock vLLM and the daemon, and those of `--beside NAME=KIND FLAGS`. Raises ValueError."""
    found = [ServerSpec("stock", ServerKind.STOCK), ServerSpec("ours", ServerKind.DAEMON)]
    for text in beside:
        name, _, rest = text.partition("=")
        kind, *flags = shlex.split(rest) or [""]
        if not name or kind not in list(ServerKind):
            raise ValueError(f"expected NAME=stock or NAME=ours, with flags behind it, got {text!r}")
        found.append(ServerSpec(name, ServerKind(kind), tuple(flags)))
    return found
