"""One daemon of a benchmark: its life, its load, and all that is done to its ranks and GPUs."""

from __future__ import annotations

import asyncio
import contextlib
import json
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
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
from bench.lib.report import Report
from elastic_daemon.cli.client import REQUEST_TIMEOUT_S
from elastic_daemon.cli.console import make_console
from elastic_daemon.cli.drill.daemon import DaemonHandle, ProgressDisplay, open_rank_processes, start_daemon
from elastic_daemon.cli.drill.load import make_sampling_prompts, run_streams, scheduling_probe
from elastic_daemon.cli.drill.report import StreamResult
from elastic_daemon.cli.drill.sampling import make_samplings
from elastic_daemon.errors import DaemonUnreachable, ElasticError
from watchdog.errors import NotRunning, WatchdogError
from watchdog.simulator import Simulator, SimulatorError
from watchdog.status import read_status

RUN_TIMEOUT_S = 120.0
CHANGE_TIMEOUT_S = 90.0
WATCHDOG_TIMEOUT_S = 120.0
"""An event of the driver counts for a minute."""
SETTLE_S = 1.5
"""After a change, in which experts are spread anew while the group serves."""
POLL_INTERVAL_S, EVENT_POLL_INTERVAL_S = 0.1, 0.002
"""Between two questions to the daemon, and between two looks at what it has told."""

RUN_ERRORS = (ElasticError, DaemonUnreachable, WatchdogError, SimulatorError, TimeoutError, ValueError, httpx.HTTPError)
"""What ends the life of a daemon, and not the benchmark."""

MANY_EXCLUSIONS_FLAGS = ("--watchdog-flags=--max-exclusions 100",)
"""One rank after the other is lost within minutes: the watchdog's breaker would stop that, as it should."""


async def run_with_daemon(
    report: Report, name: str, ranks: int, body: Callable[[DaemonHandle], Awaitable[None]], flags: Sequence[str] = ()
) -> None:
    """One daemon, from its start to the end of `body`. What ends it early is a problem of `report`, and no error. Its
    log stays where anything was wrong."""
    log_progress(name)
    try:
        with ProgressDisplay(make_console(stderr=True)) as display:
            async with start_daemon(ranks, display, flags) as daemon:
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
    """What all clients are to get in the same life. The second run counts: the first one warms up. Raises ElasticError
    where a stream fails."""
    samplings = make_samplings(sampling, streams, tokens)
    for _ in range(2):
        async with asyncio.timeout(RUN_TIMEOUT_S):
            found = await run_streams(
                daemon.url, make_sampling_prompts(samplings), tokens, None, logprobs, None, samplings
            )
        if errors := [stream.error for stream in found if stream.error is not None]:
            raise ElasticError(f"{len(errors)} streams failed in the undisturbed run already: {errors[0]}")
    return found


def clock_offset_s() -> float:
    """Monotonic time minus time of day: what an event's time needs to be compared.

    The two cannot be read at once, and a process may lose its processor in between: the closest of some readings holds.
    """
    readings = []
    for _ in range(5):
        before, of_day, after = time.monotonic(), time.time(), time.monotonic()
        readings.append((after - before, (before + after) / 2 - of_day))
    return min(readings)[1]


class EventFeed:
    """The daemon's events as they happen, over one connection: to ask for them would take time from clients."""

    def __init__(self, daemon: DaemonHandle) -> None:
        self._daemon = daemon
        self._events: list[Event] = []
        self._task: asyncio.Task[None]

    @contextlib.asynccontextmanager
    async def subscribe(self) -> AsyncIterator[None]:
        """From what happens now on."""
        known = max((event["id"] for event in await self._daemon.events()), default=0)
        self._task = asyncio.create_task(self._stream_loop(known))
        try:
            yield
        finally:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def mark(self) -> int:
        """To be handed to `since` later."""
        return len(self._events)

    def since(self, mark: int) -> list[Event]:
        return self._events[mark:]

    async def wait_for(self, description: str, mark: int, predicate: Callable[[list[Event]], bool]) -> None:
        """Wait until `true` of the events since `mark`. Raises ElasticError after `CHANGE_TIMEOUT_S`."""
        deadline = time.monotonic() + CHANGE_TIMEOUT_S
        while not predicate(self.since(mark)):
            if self._task.done():
                raise ElasticError(f"{description}: no more events come: {self._task.exception()!r}")
            if time.monotonic() > deadline:
                names = [event["event"] for event in self.since(mark)]
                raise ElasticError(f"{description}: not within {CHANGE_TIMEOUT_S:g} s; events since: {names}")
            await asyncio.sleep(EVENT_POLL_INTERVAL_S)

    async def _stream_loop(self, since: int) -> None:
        """Over the deaths of supervisors: each goes on with the events of the one before."""
        while self._daemon.process is None or self._daemon.process.poll() is None:
            with contextlib.suppress(httpx.TransportError):
                await self._stream_once(self._events[-1]["id"] if self._events else since)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _stream_once(self, since: int) -> None:
        control = self._daemon.control
        url, timeout = f"{control.base_url}/events?since={since}", httpx.Timeout(REQUEST_TIMEOUT_S, read=None)
        async with (
            control.async_client() as client,
            client.stream("GET", url, headers={"Accept": "text/event-stream"}, timeout=timeout) as answer,
        ):
            async for line in answer.aiter_lines():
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
    """Clients stream all the while; how that went is complete at the end."""
    feed, load = EventFeed(daemon), LoadGenerator(daemon.url, reference, outcome, logprobs)
    async with feed.subscribe(), load:
        yield DaemonUnderLoad(daemon, feed, ranks, load)


class DaemonUnderLoad:
    """`ranks`: how many serve at rest."""

    def __init__(self, daemon: DaemonHandle, feed: EventFeed, ranks: int, load: LoadGenerator) -> None:
        self.daemon, self.feed, self.ranks, self.load = daemon, feed, ranks, load
        self._mark = feed.mark()

    async def signal_rank(
        self, rank: int, signum: signal.Signals = signal.SIGKILL, permanent: bool = False
    ) -> GroupChange:
        """Send it to a rank, and wait until another process has taken its place; or, `permanent`, until it is out."""

        async def act() -> float:
            with open_rank_processes(await self.daemon.health(), [rank]) as victims:
                at = time.monotonic()
                victims[0].send_signal(signum)
            return at

        return await self.fail_rank(rank, act, f"{signum.name} of rank {rank}", permanent)

    async def fail_rank(
        self, rank: int, inject: Callable[[], Awaitable[float]], description: str, permanent: bool = False
    ) -> GroupChange:
        """`act` breaks the rank, and says when."""
        if not permanent:
            return await self.measure_change(ChangeKind.REJOIN, inject, description, rank_rejoined(rank))
        change = await self.measure_change(
            ChangeKind.LOSS, inject, description, rank_excluded(rank), ranks_after=self.ranks - 1
        )
        self.ranks -= 1
        return change

    async def fail_over_to_spare(self, rank: int) -> GroupChange:
        """The rank's GPU falls off the bus; wait until the rank serves on a spare one. Then replace the lost one."""
        gpu = await self.get_gpu(rank)
        act = self.simulator_action(lambda simulator: simulator.lose(gpu))
        change = await self.measure_change(ChangeKind.SPARE, act, f"rank {rank} on a spare GPU", rank_rejoined(rank))
        await self.simulator_action(lambda simulator: simulator.replace(gpu))()
        return change

    async def replace_gpu(self, rank: int) -> GroupChange:
        """The rank's GPU falls off the bus, there is no other, and after a while a new one appears."""
        gpu, mark = await self.get_gpu(rank), self.feed.mark()
        await self.simulator_action(lambda simulator: simulator.lose(gpu))()
        await self.feed.wait_for(f"exclusion of rank {rank}, whose GPU is lost", mark, rank_excluded(rank))
        act = self.simulator_action(lambda simulator: simulator.replace(gpu))
        what = f"rank {rank} on a new GPU"
        return await self.measure_change(
            ChangeKind.REPLACEMENT, act, what, rank_rejoined(rank), ranks_before=self.ranks - 1
        )

    def simulator_action(self, act: Callable[[Simulator], object]) -> Callable[[], Awaitable[float]]:
        """Does it to the simulated GPUs, and says when."""

        async def acting() -> float:
            with Simulator.open(self.daemon.control.runtime_dir) as simulator:
                at = time.monotonic()
                act(simulator)
            return at

        return acting

    async def scale(self, kind: ChangeKind, *sizes: int) -> GroupChange:
        """To each of `sizes` in turn, by order."""

        async def act() -> float:
            at = time.monotonic()
            for size in sizes:
                body = {"new_data_parallel_size": size, "drain_timeout": CHANGE_TIMEOUT_S}
                answer = await self.daemon.post("/scale_elastic_ep", body, CHANGE_TIMEOUT_S + REQUEST_TIMEOUT_S)
                if answer.status_code != 200:
                    raise ElasticError(f"scale to {size}: {answer.status_code}: {answer.text}")
            return at

        before, self.ranks = self.ranks, sizes[-1]
        return await self.measure_change(kind, act, f"scale to {sizes}", lambda _: True, before)

    async def measure_change(
        self,
        kind: ChangeKind,
        action: Callable[[], Awaitable[float]],
        description: str,
        is_done: Callable[[list[Event]], bool],
        ranks_before: int | None = None,
        ranks_after: int | None = None,
    ) -> GroupChange:
        """`act` does it and says when it began; `over` of the events since tells the end of it. `before`, `after`: how
        many ranks serve then, if not `ranks`."""
        await wait_until_serving(self.daemon, self.ranks if ranks_before is None else ranks_before)
        await asyncio.sleep(BASELINE_S)
        self._mark, clock_s = self.feed.mark(), clock_offset_s()
        async with scheduling_probe() as delays:
            at = await action()
            await self.feed.wait_for(description, self._mark, is_done)
            await wait_until_serving(self.daemon, self.ranks if ranks_after is None else ranks_after)
            await asyncio.sleep(SETTLE_S)
        return parse_change(kind, at, self.events(), clock_s, delays)

    def events(self) -> list[Event]:
        """Since the last change began."""
        return self.feed.since(self._mark)

    def summarize_trial(self, rank: int, change: GroupChange) -> dict[str, Any]:
        """What became of a rank that was struck in the last change, and what clients saw, as a row of figures."""
        traffic = self.load.timeline
        return {
            **vars(measure_impact(change, traffic)),
            **fault_timings(rank, change, self.events(), clock_offset_s(), traffic),
        }

    async def get_gpu(self, rank: int) -> str:
        """Once the watchdog knows all ranks. Raises ElasticError."""
        rows = (await self.wait_for_watchdog())["ranks"]
        return next(str(row["gpu"]) for row in rows if row["rank"] == rank)

    async def wait_for_watchdog(self, all_healthy: bool = False) -> dict[str, Any]:
        """Wait until the watchdog lives, knows all ranks, and waits for events of all their GPUs: the driver keeps none
        for later. `all_healthy`: instead of the last, until it has no complaint of any rank or GPU. Returns `/health`;
        raises ElasticError."""
        deadline, why = time.monotonic() + WATCHDOG_TIMEOUT_S, "no status"
        while time.monotonic() < deadline:
            with contextlib.suppress(NotRunning):
                status, health = read_status(self.daemon.control.runtime_dir), await self.daemon.health()
                findings = [rank["finding"] for rank in status["ranks"]]
                doubts = [gpu["uuid"] for gpu in status["gpus"] if gpu["verdict"] != "ok"]
                bound = {row["gpu"] for row in health["ranks"] if row["state"] in ("active", "suspect")}
                deaf = bound - set(status["driver"]["listening"])
                well = findings == ["ok"] * self.ranks and not doubts if all_healthy else not deaf
                if health["watchdog"]["state"] == "alive" and status["epoch"] == health["epoch"] and well:
                    return health
                why = f"epoch {status['epoch']} of {health['epoch']}, findings {findings}, in doubt {doubts}, {deaf}"
            await asyncio.sleep(POLL_INTERVAL_S)
        raise ElasticError(f"the watchdog does not see all well after {WATCHDOG_TIMEOUT_S:g} s: {why}")


async def wait_until_serving(daemon: DaemonHandle, ranks: int) -> None:
    """Wait until exactly so many serve. Raises ElasticError."""
    deadline = time.monotonic() + CHANGE_TIMEOUT_S
    while True:
        try:
            health = await daemon.health()
            why = f"{health['status']}, {health['reason']}, {health['doing']}"
            if health["status"] in ("ok", "degraded") and health["data_parallel_size"]["active"] == ranks:
                return
        except DaemonUnreachable as error:
            why = str(error)
        if time.monotonic() > deadline:
            raise ElasticError(f"{ranks} ranks do not serve after {CHANGE_TIMEOUT_S:g} s: {why}")
        await asyncio.sleep(POLL_INTERVAL_S)
