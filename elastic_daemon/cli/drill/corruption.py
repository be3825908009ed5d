"""The sequence of `drill --fault corrupt`: reference run, damage under load, and the answers after the repair."""

import asyncio
import contextlib
import math
import random
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any

import httpx

from elastic_daemon.cli.drill.corruption_report import CorruptionResult, Finding, StreamCounts, is_warning
from elastic_daemon.cli.drill.daemon import DaemonHandle, KillTrigger, ProgressDisplay, start_daemon
from elastic_daemon.cli.drill.load import make_cacheable_prompts, make_prompts, run_stream, stream_client
from elastic_daemon.cli.drill.options import DrillOptions
from elastic_daemon.cli.drill.report import StreamResult, compare_runs, summarize_health
from elastic_daemon.cli.drill.sampling import Sampling
from elastic_daemon.errors import ConfigError, ElasticError
from elastic_daemon.wire.corruption_fault import Corruption, inject

FINDING_EVENT = "corruption_detected"
DETECTION_TIMEOUT_S = 120.0
REPAIR_TIMEOUT_S = 300.0
FAST_POLL_INTERVAL_S = 0.05
CACHED_TOKENS = 16
SCRAPE_WAIT_S = 70.0
"""Prometheus scrapes once a minute by default."""


class ContinuousLoad:
    """Clients that repeat their prompts, so that the load lasts however long the detection takes."""

    def __init__(self, client: httpx.AsyncClient, prompts: Sequence[str], tokens: int) -> None:
        self._client, self._prompts, self._tokens = client, prompts, tokens
        self._received = 0
        self._stopping = False
        self.streams: list[StreamResult] = []

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """On a normal exit, wait until each client has run one more whole stream."""
        clients = asyncio.gather(*map(self._repeat, self._prompts))
        try:
            yield
            self._stopping = True
            await clients
        finally:
            clients.cancel()
            await asyncio.gather(clients, return_exceptions=True)

    async def wait_for(self, trigger: KillTrigger) -> None:
        """A fraction refers to the tokens of each client's first stream. A failed stream ends the wait."""
        await asyncio.sleep(trigger.seconds or 0)
        while self._received < (trigger.fraction or 0) * len(self._prompts) * self._tokens:
            if any(stream.error for stream in self.streams):
                return
            await asyncio.sleep(FAST_POLL_INTERVAL_S)

    async def _repeat(self, prompt: str) -> None:
        while True:
            is_last = self._stopping
            self.streams.append(await run_stream(self._client, prompt, self._tokens, on_token=self._count))
            if is_last or ((error := self.streams[-1].error) is not None and not is_warning(error)):
                return

    def _count(self, _stream: int, tokens: int) -> None:
        self._received += tokens


async def run_corruption_drill(
    options: DrillOptions, corruption: Corruption, display: ProgressDisplay
) -> CorruptionResult:
    """Run the drill in a temporary daemon. Raises ElasticError if it cannot be carried out."""
    endpoint, flags = options.endpoint, ("--integrity-checks", "on", "--port", str(options.port or 0))
    async with (
        start_daemon(
            options.ranks, display, flags, tls=endpoint.tls, fallback_dir=endpoint.runtime_dir, corruptible=True
        ) as daemon,
        stream_client(daemon.url, endpoint.tls) as client,
    ):
        before = await daemon.health()
        rank = choose_rank(_active_ranks(before), options)
        prompts, cacheable = make_prompts(options.streams), make_cacheable_prompts(len(_active_ranks(before)))
        display.phase(f"undisturbed run: {options.streams} streams of {options.tokens} tokens")
        reference = await _run_reference(client, prompts, options.tokens)
        reference |= await _run_reference(client, cacheable, CACHED_TOKENS)

        display.phase(f"disturbed run: corrupting rank {rank}")
        load = ContinuousLoad(client, prompts, options.tokens)
        async with load.running():
            await load.wait_for(options.at)
            damaged_at = time.monotonic()
            injection = await asyncio.to_thread(inject, daemon.control.runtime_dir.parent, rank, corruption)
            clock_offset = time.monotonic() - time.time()
            caching = asyncio.create_task(_run_salted(client, cacheable, CACHED_TOKENS, "damaged"))
            display.show("waiting for the daemon to find the damage")
            event = await _wait_for_finding(daemon)
            display.show("waiting for the repair")
            (first,) = await _run_salted(client, cacheable[:1], CACHED_TOKENS, "repaired")
            load.streams += await caching
        after = await daemon.wait_until_ready(display, REPAIR_TIMEOUT_S)

        detected_at = event["time"] + clock_offset if event else math.inf
        is_right_again = event is not None and compare_runs([reference[first.prompt]], [first]).same
        events = [event for event in await daemon.events() if event["event"] == FINDING_EVENT]
        result = CorruptionResult(
            model=before["model"],
            seed=options.seed,
            rank=rank,
            damage=corruption.damage,
            tensors=injection.tensors,
            findings=tuple(Finding.from_event(event, injection.time) for event in events),
            right_again_s=first.arrivals[0] - damaged_at if is_right_again else None,
            clients=StreamCounts.compare(load.streams, reference, damaged_at, detected_at),
            cached=StreamCounts.compare(await _repeat_on_ranks(daemon, cacheable, _active_ranks(after)), reference),
            recoveries=tuple(report for report in await daemon.get("/recoveries") if report["epoch"] > before["epoch"]),
            after=summarize_health(after),
        )
        daemon.keep_log = not result.passed
        if options.port is not None:
            display.phase(f"serving {daemon.url}/metrics for another {SCRAPE_WAIT_S:g} s")
            await asyncio.sleep(SCRAPE_WAIT_S)
        return result


def choose_rank(active: Sequence[int], options: DrillOptions) -> int:
    """Return the rank to damage, which the group need not be able to spare. Raises ConfigError."""
    rank = options.kill[0] if options.kill else random.Random(options.seed).choice(active)
    if rank not in active:
        raise ConfigError(f"--kill: rank {rank} is not active; active ranks: {', '.join(map(str, active))}")
    return rank


def _active_ranks(health: Mapping[str, Any]) -> list[int]:
    return [row["rank"] for row in health["ranks"] if row["state"] in ("active", "suspect")]


async def _run_salted(client: httpx.AsyncClient, prompts: Sequence[str], tokens: int, salt: str) -> list[StreamResult]:
    """Stream prompts that share cached blocks only with those of the same `salt`."""
    sampling = Sampling("greedy", {"cache_salt": salt})
    return await asyncio.gather(*(run_stream(client, prompt, tokens, sampling=sampling) for prompt in prompts))


async def _run_reference(client: httpx.AsyncClient, prompts: Sequence[str], tokens: int) -> dict[str, StreamResult]:
    streams = await _run_salted(client, prompts, tokens, "reference")
    if errors := [stream.error for stream in streams if stream.error is not None]:
        raise ElasticError(f"{len(errors)} streams failed in the undisturbed run, so nothing was damaged: {errors[0]}")
    return {stream.prompt: stream for stream in streams}


async def _wait_for_finding(daemon: DaemonHandle) -> dict[str, Any] | None:
    deadline, last_id = time.monotonic() + DETECTION_TIMEOUT_S, 0
    while time.monotonic() < deadline:
        for event in await daemon.events(last_id):
            if event["event"] == FINDING_EVENT:
                return event
            last_id = event["id"]
        await asyncio.sleep(FAST_POLL_INTERVAL_S)
    return None


async def _repeat_on_ranks(daemon: DaemonHandle, prompts: Sequence[str], ranks: Sequence[int]) -> list[StreamResult]:
    """Send the prompts to each rank in turn, because routing might avoid the one that has cached them."""
    streams = []
    async with stream_client(daemon.url, daemon.control.tls) as client:
        for rank in ranks:
            client.headers["X-data-parallel-rank"] = str(rank)
            streams += await _run_salted(client, prompts, CACHED_TOKENS, "damaged")
    return streams
