"""Finds or starts the daemon under test, and kills its ranks."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import signal
import ssl
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
from rich.console import Console
from rich.live import Live
from rich.text import Text

from elastic_daemon.cli.client import DaemonEndpoint
from elastic_daemon.cli.drill.load import stream_client
from elastic_daemon.cli.drill.process import DaemonProcess
from elastic_daemon.cli.drill.report import KillReport, Percentiles, SchedulingDelay, StreamResult
from elastic_daemon.errors import ConfigError, DaemonUnreachable, StartError
from elastic_daemon.wire.corruption_fault import fault_environment
from watchdog.system import linux
from watchdog.system.terminal import escape_controls

READY_TIMEOUT_S = 300.0
POLL_INTERVAL_S = 0.25
LOG_TAIL_CHARS = 3000


class TemporaryDaemonError(StartError):
    """The temporary daemon failed. The message has several lines, because it includes the end of the log."""


class ProgressDisplay:
    """Progress on standard error: one live line on a terminal, one line per phase elsewhere."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._live = Live(console=console, auto_refresh=False, transient=True) if console.is_terminal else None

    def __enter__(self) -> ProgressDisplay:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()

    def phase(self, text: str) -> None:
        self._console.print(Text(escape_controls(text)))

    def show(self, text: str) -> None:
        if self._live is not None:
            self._live.update(Text(escape_controls(text), no_wrap=True, overflow="ellipsis"), refresh=True)


@dataclass(frozen=True)
class KillTrigger:
    """The time of the kill: `seconds` into the run, or once `fraction` of all tokens has arrived."""

    seconds: float | None = None
    fraction: float | None = None

    @classmethod
    def parse(cls, text: str) -> KillTrigger:
        """Parse seconds (`2.5`, `2.5s`) or a fraction (`40%`, or a bare number below 1). Raises ConfigError."""
        try:
            if text.endswith("s"):
                trigger = cls(seconds=float(text.removesuffix("s")))
            elif text.endswith("%"):
                trigger = cls(fraction=float(text.removesuffix("%")) / 100)
            else:
                trigger = cls(fraction=float(text)) if float(text) < 1 else cls(seconds=float(text))
        except ValueError as error:
            raise ConfigError(f"--at: expected seconds or a fraction of the run (2s, 0.4, 40%), got {text}") from error
        if not (0 <= (trigger.seconds or 0) < float("inf") and 0 <= (trigger.fraction or 0) < 1):
            raise ConfigError(f"--at: {text} is outside the run")
        return trigger


class RankProcesses:
    """The processes of one rank, held by pidfd so that a reused pid is never signaled."""

    def __init__(self, rank: int, pids: Sequence[int]) -> None:
        """Raise ConfigError unless all `pids` are local processes of that rank that this user may kill."""
        self.rank, self.pids = rank, tuple(pids)
        self._fds: list[int] = []
        try:
            for pid in pids:
                self._fds.append(linux.pidfd_open(pid))
                title = Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
                if not re.match(rf"elastic-daemon: rank {rank}\b", title):
                    raise ConfigError(f"pid {pid} is not rank {rank} on this machine; run the drill on the rank's node")
                linux.pidfd_send_signal(self._fds[-1], 0)
        except OSError as error:
            self.close()
            raise ConfigError(f"rank {rank}: cannot kill its process {pid}: {error.strerror}") from error
        except ConfigError:
            self.close()
            raise
        if not pids:
            raise ConfigError(f"rank {rank} has no process to kill")

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def send_signal(self, signum: signal.Signals) -> None:
        for fd in self._fds:
            with contextlib.suppress(ProcessLookupError):
                linux.pidfd_send_signal(fd, signum)

    def close(self) -> None:
        while self._fds:
            os.close(self._fds.pop())


def is_local_rank(row: dict[str, Any]) -> bool:
    """Return whether this process could kill the rank of a row of `/health`."""
    try:
        RankProcesses(row["rank"], row["pids"]).close()
    except ConfigError:
        return False
    return True


@contextlib.contextmanager
def open_rank_processes(health: dict[str, Any], ranks: Sequence[int]) -> Iterator[list[RankProcesses]]:
    with contextlib.ExitStack() as stack:
        yield [
            stack.enter_context(contextlib.closing(RankProcesses(row["rank"], row["pids"])))
            for row in health["ranks"]
            if row["rank"] in ranks
        ]


class FaultInjector:
    """Kills the victims once, when the trigger fires."""

    def __init__(self, victims: Sequence[RankProcesses], trigger: KillTrigger, total_tokens: int) -> None:
        self.victims = victims
        self.tokens_seen = 0
        self.killed_at: float | None = None
        self.wall_time = 0.0
        self._trigger = trigger
        self._threshold = None if trigger.fraction is None else max(1, round(trigger.fraction * total_tokens))
        self._timer: asyncio.TimerHandle | None = None

    def on_run_start(self) -> None:
        if self._trigger.seconds is not None:
            self._timer = asyncio.get_running_loop().call_later(self._trigger.seconds, self._kill)

    def on_run_end(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def on_tokens(self, count: int) -> None:
        if self.killed_at is None:
            self.tokens_seen += count
            if self._threshold is not None and self.tokens_seen >= self._threshold:
                self._kill()

    def _kill(self) -> None:
        self.wall_time, self.killed_at = time.time(), time.monotonic()
        for victim in self.victims:
            victim.kill()

    def report(
        self, streams: Sequence[StreamResult], delays: Sequence[SchedulingDelay], events: Sequence[dict[str, Any]]
    ) -> KillReport | None:
        """Return the kill's effects, or None if it never happened. `events` are those since the start of the run."""
        if (killed_at := self.killed_at) is None:
            return None
        running = [stream for stream in streams if stream.ended > killed_at]
        exclusions = [
            event for event in events if event["event"] == "rank_excluded" and event["time"] >= self.wall_time
        ]
        first_excluded_at = {event["rank"]: event["time"] for event in reversed(exclusions)}
        detected = [first_excluded_at[victim.rank] for victim in self.victims if victim.rank in first_excluded_at]
        return KillReport(
            ranks=tuple(victim.rank for victim in self.victims),
            pids=tuple(victim.pids[0] for victim in self.victims),
            at_s=killed_at - min(stream.started for stream in streams),
            tokens=self.tokens_seen,
            streams=len(running),
            detection_s=max(detected) - self.wall_time if len(detected) == len(self.victims) else None,
            gaps=Percentiles.from_values([stream.longest_gap(killed_at) for stream in running]),
            delays=Percentiles.from_values([delay.seconds for delay in delays if delay.at > killed_at]),
        )


class DaemonHandle:
    """The daemon under test, with its control endpoint and serving URL. `process` is set for a temporary one."""

    def __init__(self, control: DaemonEndpoint, url: str, process: subprocess.Popen[bytes] | None = None) -> None:
        self.control, self.url, self.process = control, url, process
        self.log: Path | None = None
        self.keep_log = False
        self._client = control.async_client()

    async def close(self) -> None:
        await self._client.aclose()

    async def get(self, path: str) -> Any:
        """Return the body of a control route. Raises DaemonUnreachable."""
        try:
            return (await self._client.get(self.control.base_url + path)).json()
        except (httpx.HTTPError, httpx.InvalidURL, ValueError) as error:
            raise self.control.unreachable_error(error) from error

    async def post(self, path: str, body: dict[str, Any], timeout_s: float) -> httpx.Response:
        """POST to a control route. Raises DaemonUnreachable."""
        try:
            return await self._client.post(self.control.base_url + path, json=body, timeout=timeout_s)
        except (httpx.HTTPError, httpx.InvalidURL) as error:
            raise self.control.unreachable_error(error) from error

    async def health(self) -> dict[str, Any]:
        return self.control.validate_health(await self.get("/health"))

    async def events(self, since: int = 0) -> list[dict[str, Any]]:
        events: list[dict[str, Any]] = await self.get(f"/events?since={since}")
        return events

    async def wait_until_ready(self, display: ProgressDisplay, timeout: float) -> dict[str, Any]:
        """Wait until the daemon serves, and return its health. Raises StartError on timeout or exit."""
        deadline = time.monotonic() + timeout
        health: dict[str, Any] = {"status": "starting", "reason": ""}
        while True:
            if self.process is not None and (code := self.process.poll()) is not None:
                raise StartError(f"the daemon exited with status {code} before it was ready")
            try:
                health = await self.health()
            except DaemonUnreachable:
                if self.process is None:
                    raise
            if health["status"] in ("ok", "degraded"):
                return health
            if time.monotonic() > deadline:
                reason = health.get("reason") or "no reason given"
                raise StartError(f"the daemon is not ready after {timeout:g} s: {health['status']}, {reason}")
            display.show(f"{health['status']}: {health.get('doing') or health.get('reason') or 'starting'}")
            await asyncio.sleep(POLL_INTERVAL_S)

    async def find_url(self) -> str:
        """Return the URL that the daemon reports. Raises ConfigError if there is none, or if TLS to it fails."""
        url: str | None = (await self.health()).get("url")
        if url is None:
            raise ConfigError(f"the daemon at {self.control.address} does not report its URL; pass it with --url")
        if url.startswith("https:"):
            try:
                async with stream_client(url, self.control.tls) as client:
                    await client.get("/livez")
            except httpx.HTTPError as error:
                raise ConfigError(
                    f"cannot connect to the daemon at {url}: {error}; use a host name from its certificate in --url, "
                    "and pass its CA with --cacert and, if required, a client certificate with --cert"
                ) from error
        return url


@contextlib.asynccontextmanager
async def attach_or_start(
    endpoint: DaemonEndpoint, ranks: int | None, display: ProgressDisplay, integrity_checks: str | None = None
) -> AsyncIterator[DaemonHandle]:
    """Yield the daemon at `endpoint`. If there is no --url and none is running, start a temporary one with `ranks`."""
    daemon = DaemonHandle(endpoint, endpoint.base_url)
    try:
        if endpoint.url is None:
            try:
                await daemon.health()
            except DaemonUnreachable:
                flags = ("--integrity-checks", integrity_checks) if integrity_checks else ()
                async with start_daemon(
                    ranks, display, flags, tls=endpoint.tls, fallback_dir=endpoint.runtime_dir
                ) as started:
                    yield started
                return
            daemon.url = await daemon.find_url()
        elif len((await daemon.health()).get("gateway", {}).get("daemons", ())) > 1:
            raise ConfigError(f"{endpoint.url} is a gateway with several daemons: give --url of the one to drill")
        for flag, value in (("--ranks", ranks), ("--integrity-checks", integrity_checks)):
            if value is not None:
                raise ConfigError(
                    f"{flag}: only applies to a temporary daemon, but one is running at {endpoint.address}"
                )
        display.phase(f"drilling the daemon at {endpoint.address}")
        yield daemon
    finally:
        await daemon.close()


@contextlib.asynccontextmanager
async def start_daemon(
    ranks: int | None,
    display: ProgressDisplay,
    options: Sequence[str] = (),
    log: Path | None = None,
    ready_timeout: float = READY_TIMEOUT_S,
    tls: ssl.SSLContext | None = None,
    fallback_dir: Path | None = None,
    corruptible: bool = False,
) -> AsyncIterator[DaemonHandle]:
    """Start a temporary daemon with the environment's settings, and stop it on exit. Raises StartError.

    `options` are additional arguments of `serve`. `log` is a path at which to keep the daemon's log. `fallback_dir`
    holds the daemon's files if no temporary directory is writable. A `corruptible` daemon takes faults on sockets in
    the parent of its runtime directory.
    """
    scratch_dir = _make_scratch_dir(fallback_dir)
    runtime_dir, log = scratch_dir / "run", log or scratch_dir / "daemon.log"
    display.phase("starting a daemon for the drill")
    # A separate state directory keeps the drill and this node's real daemon from affecting each other.
    command = ["serve", "--host", "127.0.0.1", "--port", 0, "--runtime-dir", runtime_dir]
    command += ["--state-dir", runtime_dir / "state", *(() if ranks is None else ("--data-parallel-size", ranks))]
    child = DaemonProcess([*command, *options], log, fault_environment(scratch_dir) if corruptible else None)
    daemon = DaemonHandle(DaemonEndpoint(runtime_dir, tls=tls), "", child.process)
    daemon.log = log
    try:
        await daemon.wait_until_ready(display, ready_timeout)
        daemon.url = await daemon.find_url()
        yield daemon
    except (StartError, DaemonUnreachable) as error:
        tail = log.read_text("utf-8", "replace")[-LOG_TAIL_CHARS:]
        raise TemporaryDaemonError(f"{escape_controls(str(error))}; its log ends with:\n{tail}") from error
    finally:
        child.stop()
        await daemon.close()
        if daemon.keep_log:
            display.phase(f"the daemon's log is {log}")
        else:
            shutil.rmtree(scratch_dir, ignore_errors=True)


def _make_scratch_dir(fallback_dir: Path | None) -> Path:
    """Create a directory with a short path, because socket paths are limited to 107 bytes. Raises StartError."""
    with contextlib.suppress(OSError):
        return Path(tempfile.mkdtemp(prefix="elastic-drill-"))
    if fallback_dir is not None:
        with contextlib.suppress(OSError):
            fallback_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
            return Path(tempfile.mkdtemp(prefix="drill-", dir=fallback_dir))
    raise StartError("the drill's daemon needs a writable directory: set TMPDIR, or pass --runtime-dir")
