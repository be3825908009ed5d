"""Runs a daemon for a benchmark, keeps it under load, and injects faults into its ranks and GPUs."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import httpx

from bench.lib.cli import log_progress
from bench.lib.group_changes import (
    BASELINE_S,
    ChangeKind,
    Event,
    GroupChange,
    fault_timings,
    measure_impact,
    parse_change,
    rank_excluded,
    rank_rejoined,
)
from bench.lib.load_generator import LoadGenerator, StreamCounts
from bench.lib.log_errors import find_logged_errors
from bench.lib.process_stats import descendants, filter_by_role
from bench.lib.report import Report
from elastic_daemon.cli.client import REQUEST_TIMEOUT_S
from elastic_daemon.cli.console import make_console
from elastic_daemon.cli.drill.daemon import DaemonHandle, ProgressDisplay, open_rank_processes, start_daemon
from elastic_daemon.cli.drill.load import make_sampling_prompts, run_streams, scheduling_probe
from elastic_daemon.cli.drill.report import StreamResult
from elastic_daemon.cli.drill.sampling import make_samplings
from elastic_daemon.errors import DaemonUnreachable, ElasticError
from elastic_daemon.settings.environment import admin_key_header
from elastic_daemon.settings.schema import GPU_RANK_START_TIMEOUT_S
from watchdog.errors import NotRunning, WatchdogError
from watchdog.simulator import Simulator, SimulatorError
from watchdog.status import read_status

RUN_TIMEOUT_S = 120.0
CHANGE_TIMEOUT_S = 90.0
WATCHDOG_TIMEOUT_S = 120.0
"""Longer than the minute for which the watchdog counts a driver event."""
SETTLE_S = 1.5
"""The wait after a group change, during which experts are respread."""
POLL_INTERVAL_S, EVENT_POLL_INTERVAL_S = 0.1, 0.002

RUN_ERRORS = (ElasticError, DaemonUnreachable, WatchdogError, SimulatorError, TimeoutError, ValueError, httpx.HTTPError)
"""Errors that abort one daemon run but not the whole benchmark."""

MANY_EXCLUSIONS_FLAGS = ("--watchdog-flags=--max-exclusions 100",)
"""Keeps the watchdog's circuit breaker from tripping when a benchmark loses many ranks within minutes."""
FREQUENT_FAULTS_FLAGS = ("--watchdog-flags=--max-exclusions 100 --repeat-restarts 0",)
"""Also keeps the watchdog from removing a GPU whose rank fails repeatedly."""


def single_loss_flags(args: argparse.Namespace) -> list[str]:
    """Return flags that serve `args.model` with the fewest slots that survive one loss, so a kill reloads experts."""
    shared = ["--ranks-per-gpu", str(args.ranks_per_gpu)] if args.ranks_per_gpu > 1 else []
    return [args.model, "--device", args.device, "--survive-losses", "1", "--restore", "off", *shared, *args.serve_args]


async def run_with_daemon(
    report: Report, name: str, ranks: int, body: Callable[[DaemonHandle], Awaitable[None]], flags: Sequence[str] = ()
) -> None:
    """Start a daemon, run `body` and stop it. Errors go to `report.problems`, and the daemon's log is then kept."""
    log_progress(name)
    try:
        with ProgressDisplay(make_console(stderr=True)) as display:
            async with start_daemon(ranks, display, flags, ready_timeout=GPU_RANK_START_TIMEOUT_S) as daemon:
                daemon.keep_log = True
                await body(daemon)
                assert daemon.log is not None
                report.problems += find_logged_errors(daemon.log.read_text(errors="replace"))
                daemon.keep_log = report.should_keep_log()
    except RUN_ERRORS as error:
        report.problems.append(f"{name}: {type(error).__name__}: {error}")
        log_progress(f"  {report.problems[-1]}")


async def run_reference(
    daemon: DaemonHandle, streams: int, tokens: int, sampling: str = "greedy", logprobs: int | None = None
) -> list[StreamResult]:
    """Return the streams of a run without faults, after one warm-up run. Raise ElasticError if a stream fails."""
    samplings = make_samplings(sampling, streams, tokens)
    prompts = make_sampling_prompts(samplings)
    for _ in range(2):
        async with asyncio.timeout(RUN_TIMEOUT_S):
            results = await run_streams(daemon.url, prompts, tokens, logprobs=logprobs, samplings=samplings)
        if errors := [stream.error for stream in results if stream.error is not None]:
            raise ElasticError(f"{len(errors)} streams failed in the reference run: {errors[0]}")
    return results


async def kill_rank(daemon: DaemonHandle, rank: int, signum: signal.Signals = signal.SIGKILL) -> float:
    """Send a signal to a rank and return the monotonic time at which it was sent."""
    with open_rank_processes(await daemon.health(), [rank]) as (victim,):
        sent_at = time.monotonic()
        victim.send_signal(signum)
    return sent_at


async def request_scale(daemon: DaemonHandle, size: int, drain_timeout_s: float) -> httpx.Response:
    body = {"new_data_parallel_size": size, "drain_timeout": drain_timeout_s}
    return await daemon.post("/scale_elastic_ep", body, 2 * drain_timeout_s)


async def control_get(daemon: DaemonHandle, path: str, timeout_s: float = REQUEST_TIMEOUT_S) -> httpx.Response:
    """Send a GET request with the admin key to the supervisor."""
    async with daemon.control.async_client() as client:
        return await client.get(daemon.control.base_url + path, headers=admin_key_header(), timeout=timeout_s)


async def cancel_tasks(*tasks: asyncio.Task[Any]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def get_master_pid(daemon: DaemonHandle) -> int:
    assert daemon.process is not None
    return daemon.process.pid


def find_process(daemon: DaemonHandle, role: str) -> int:
    """Return the pid of the daemon's process with this role. Raise ElasticError if there is none."""
    for pid in filter_by_role(role, descendants(get_master_pid(daemon))):
        return pid
    raise ElasticError(f"the daemon has no {role} process")


def clock_offset_s() -> float:
    """Return monotonic time minus wall-clock time, which converts the timestamps of events.

    The process can be preempted between reading the two clocks, so the tightest of five readings is used.
    """
    readings = []
    for _ in range(5):
        before, wall, after = time.monotonic(), time.time(), time.monotonic()
        readings.append((after - before, (before + after) / 2 - wall))
    return min(readings)[1]


class EventFeed:
    """Receives the daemon's events over one streaming connection, because polling would slow down the clients."""

    def __init__(self, daemon: DaemonHandle) -> None:
        self._daemon = daemon
        self._events: list[Event] = []
        self._task: asyncio.Task[None]

    @contextlib.asynccontextmanager
    async def subscribe(self) -> AsyncIterator[None]:
        """Collect the events that occur inside the context."""
        last_id = max((event["id"] for event in await self._daemon.events()), default=0)
        self._task = asyncio.create_task(self._stream_loop(last_id))
        try:
            yield
        finally:
            await cancel_tasks(self._task)

    def mark(self) -> int:
        """Return the current position in the feed, for `since` and `wait_for`."""
        return len(self._events)

    def since(self, mark: int) -> list[Event]:
        return self._events[mark:]

    async def wait_for(self, description: str, mark: int, predicate: Callable[[list[Event]], bool]) -> None:
        """Wait until `predicate` accepts the events since `mark`. Raise ElasticError after `CHANGE_TIMEOUT_S`."""
        deadline = time.monotonic() + CHANGE_TIMEOUT_S
        while not predicate(self.since(mark)):
            if self._task.done():
                raise ElasticError(f"{description}: the event stream closed: {self._task.exception()!r}")
            if time.monotonic() > deadline:
                names = [event["event"] for event in self.since(mark)]
                raise ElasticError(f"{description}: timed out after {CHANGE_TIMEOUT_S:g} s; events so far: {names}")
            await asyncio.sleep(EVENT_POLL_INTERVAL_S)

    async def _stream_loop(self, since: int) -> None:
        """Reconnect after each supervisor failover. The new supervisor continues the sequence of event ids."""
        while self._daemon.process is None or self._daemon.process.poll() is None:
            with contextlib.suppress(httpx.TransportError):
                await self._stream_once(self._events[-1]["id"] if self._events else since)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _stream_once(self, since: int) -> None:
        control = self._daemon.control
        url, timeout = f"{control.base_url}/events?since={since}", httpx.Timeout(REQUEST_TIMEOUT_S, read=None)
        async with (
            control.async_client() as client,
            client.stream("GET", url, headers={"Accept": "text/event-stream"}, timeout=timeout) as response,
        ):
            async for line in response.aiter_lines():
                if line.startswith("data: "):
                    self._events.append(json.loads(line.removeprefix("data: ")))


@contextlib.asynccontextmanager
async def under_load(
    daemon: DaemonHandle,
    reference: Sequence[StreamResult],
    ranks: int,
    outcome: StreamCounts | None = None,
    logprobs: int | None = None,
) -> AsyncIterator[DaemonUnderLoad]:
    """Repeat the streams of `reference` inside the context. `outcome` is complete when it exits."""
    feed, load = EventFeed(daemon), LoadGenerator(daemon.url, reference, outcome, logprobs)
    async with feed.subscribe(), load:
        yield DaemonUnderLoad(daemon, feed, ranks, load)


class DaemonUnderLoad:
    """Changes the group of a daemon under load and times each change. `ranks` is the size of the stable group."""

    def __init__(self, daemon: DaemonHandle, feed: EventFeed, ranks: int, load: LoadGenerator) -> None:
        self.daemon, self.feed, self.ranks, self.load = daemon, feed, ranks, load
        self._mark = feed.mark()

    async def signal_rank(
        self, rank: int, signum: signal.Signals = signal.SIGKILL, permanent: bool = False
    ) -> GroupChange:
        """Signal a rank and wait until it has rejoined or, if `permanent`, until it is excluded."""
        inject = partial(kill_rank, self.daemon, rank, signum)
        return await self.fail_rank(rank, inject, f"{signum.name} of rank {rank}", permanent)

    async def fail_rank(
        self, rank: int, inject: Callable[[], Awaitable[float]], description: str, permanent: bool = False
    ) -> GroupChange:
        """Like `signal_rank`, for any fault. `inject` causes the fault and returns its monotonic time."""
        if not permanent:
            return await self.measure_change(ChangeKind.REJOIN, inject, description, rank_rejoined(rank))
        change = await self.measure_change(
            ChangeKind.LOSS, inject, description, rank_excluded(rank), ranks_after=self.ranks - 1
        )
        self.ranks -= 1
        return change

    async def fail_over_to_spare(self, rank: int) -> GroupChange:
        """Lose the rank's GPU, wait until the rank serves on a spare, and then replace the lost GPU."""
        gpu = await self.get_gpu(rank)
        lose = partial(self.simulate, Simulator.lose, gpu)
        change = await self.measure_change(ChangeKind.SPARE, lose, f"rank {rank} on a spare GPU", rank_rejoined(rank))
        await self.simulate(Simulator.replace, gpu)
        return change

    async def replace_gpu(self, rank: int) -> GroupChange:
        """Lose the rank's GPU while there is no spare, then measure the rejoin on a new GPU."""
        gpu, mark = await self.get_gpu(rank), self.feed.mark()
        await self.simulate(Simulator.lose, gpu)
        await self.feed.wait_for(f"exclusion of rank {rank} after the loss of its GPU", mark, rank_excluded(rank))
        replace, description = partial(self.simulate, Simulator.replace, gpu), f"rank {rank} on a new GPU"
        return await self.measure_change(
            ChangeKind.REPLACEMENT, replace, description, rank_rejoined(rank), ranks_before=self.ranks - 1
        )

    async def simulate(self, action: Callable[[Simulator, str], object], gpu: str) -> float:
        """Apply `action` to a simulated GPU and return the monotonic time at which it began."""
        with Simulator.open(self.daemon.control.runtime_dir) as simulator:
            started_at = time.monotonic()
            action(simulator, gpu)
        return started_at

    async def scale(self, kind: ChangeKind, *sizes: int) -> GroupChange:
        """Scale to each of `sizes` in turn."""

        async def request() -> float:
            started_at = time.monotonic()
            for size in sizes:
                response = await request_scale(self.daemon, size, CHANGE_TIMEOUT_S)
                if response.status_code != 200:
                    raise ElasticError(f"scaling to {size} returned {response.status_code}: {response.text}")
            return started_at

        before, self.ranks = self.ranks, sizes[-1]
        return await self.measure_change(kind, request, f"scale to {sizes}", lambda _: True, before)

    async def measure_change(
        self,
        kind: ChangeKind,
        action: Callable[[], Awaitable[float]],
        description: str,
        is_done: Callable[[list[Event]], bool],
        ranks_before: int | None = None,
        ranks_after: int | None = None,
    ) -> GroupChange:
        """Run `action`, which returns its start time, and wait until `is_done` accepts the events since then.

        `ranks_before` and `ranks_after` are the expected group sizes, and default to `self.ranks`.
        """
        await wait_until_serving(self.daemon, self.ranks if ranks_before is None else ranks_before)
        await asyncio.sleep(BASELINE_S)
        self._mark, offset_s = self.feed.mark(), clock_offset_s()
        async with scheduling_probe() as delays:
            started_at = await action()
            await self.feed.wait_for(description, self._mark, is_done)
            await wait_until_serving(self.daemon, self.ranks if ranks_after is None else ranks_after)
            await asyncio.sleep(SETTLE_S)
        return parse_change(kind, started_at, self.events(), offset_s, delays)

    def events(self) -> list[Event]:
        """Return the events since the start of the last change."""
        return self.feed.since(self._mark)

    def summarize_trial(self, rank: int, change: GroupChange) -> dict[str, Any]:
        """Return the client impact and the detection times of the last change, a fault of `rank`."""
        timeline = self.load.timeline
        timings = fault_timings(rank, change, self.events(), clock_offset_s(), timeline)
        return vars(measure_impact(change, timeline)) | timings

    async def get_gpu(self, rank: int) -> str:
        rows = (await self.wait_for_watchdog())["ranks"]
        return next(str(row["gpu"]) for row in rows if row["rank"] == rank)

    async def wait_for_watchdog(self, all_healthy: bool = False) -> dict[str, Any]:
        """Wait until the watchdog is alive and in the current epoch, and return `/health`.

        By default, also wait until it listens for the events of every rank's GPU, because the driver does not buffer
        them. With `all_healthy`, wait until all findings and verdicts are "ok" instead.
        """
        deadline, state = time.monotonic() + WATCHDOG_TIMEOUT_S, "no status"
        while time.monotonic() < deadline:
            with contextlib.suppress(NotRunning):
                status, health = read_status(self.daemon.control.runtime_dir), await self.daemon.health()
                findings = [rank["finding"] for rank in status["ranks"]]
                unhealthy = [gpu["uuid"] for gpu in status["gpus"] if gpu["verdict"] != "ok"]
                in_use = {row["gpu"] for row in health["ranks"] if row["state"] in ("active", "suspect")}
                unwatched = in_use - set(status["driver"]["listening"])
                ready = findings == ["ok"] * self.ranks and not unhealthy if all_healthy else not unwatched
                if health["watchdog"]["state"] == "alive" and status["epoch"] == health["epoch"] and ready:
                    return health
                state = f"epoch {status['epoch']} of {health['epoch']}, {findings=}, {unhealthy=}, {unwatched=}"
            await asyncio.sleep(POLL_INTERVAL_S)
        raise ElasticError(f"the watchdog is not ready after {WATCHDOG_TIMEOUT_S:g} s: {state}")


async def wait_until_serving(daemon: DaemonHandle, ranks: int, timeout_s: float = CHANGE_TIMEOUT_S) -> None:
    """Wait until exactly `ranks` ranks are active. Raise ElasticError after `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            health = await daemon.health()
            state = f"{health['status']}, {health['reason']}, {health['doing']}"
            if health["status"] in ("ok", "degraded") and health["data_parallel_size"]["active"] == ranks:
                return
        except DaemonUnreachable as error:
            state = str(error)
        if time.monotonic() > deadline:
            raise ElasticError(f"the group does not have {ranks} active ranks after {timeout_s:g} s: {state}")
        await asyncio.sleep(POLL_INTERVAL_S)
