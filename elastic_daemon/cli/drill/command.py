"""`elastic-daemon drill`: kill a rank under load and compare what clients saw with an undisturbed run."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import random
import signal
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from elastic_daemon.cli.client import DaemonEndpoint
from elastic_daemon.cli.console import make_console
from elastic_daemon.cli.drill import logprob_checks
from elastic_daemon.cli.drill.daemon import (
    POLL_INTERVAL_S,
    DaemonHandle,
    FaultInjector,
    KillTrigger,
    ProgressDisplay,
    attach_or_start,
    open_rank_processes,
)
from elastic_daemon.cli.drill.load import make_prompts, run_streams, scheduling_probe
from elastic_daemon.cli.drill.logprob_checks import measure_token_flips
from elastic_daemon.cli.drill.report import (
    STATUS_GONE,
    DrillResult,
    RunStats,
    SchedulingDelay,
    StreamResult,
    compare_runs,
    render_result,
)
from elastic_daemon.errors import ConfigError, DaemonUnreachable, ElasticError

SETTLE_TIMEOUT_S = 30.0
WARM_UP_TOKENS = 16
HALFWAY = KillTrigger(fraction=0.5)

API_KEY_REQUIRED = "the daemon wants a key for requests: give one of its API keys in ELASTIC_API_KEY"


@dataclass(frozen=True)
class DrillOptions:
    """`kill`: the ranks, or empty for a random one. `ranks`: of a daemon that the drill starts itself."""

    target: DaemonEndpoint
    streams: int = 16
    tokens: int = 200
    kill: tuple[int, ...] = ()
    at: KillTrigger = HALFWAY
    ranks: int | None = None
    seed: int = 0

    @classmethod
    def parse(cls, arguments: argparse.Namespace) -> DrillOptions:
        """From the command line. Raises ConfigError."""
        for name in ("streams", "tokens", "ranks"):
            if (number := getattr(arguments, name)) is not None and number < 1:
                raise ConfigError(f"--{name}: expected at least 1, got {number}")
        if arguments.ranks is not None and arguments.url is not None:
            raise ConfigError("--ranks: is for a daemon that the drill starts, but --url names one that runs")
        return cls(
            target=DaemonEndpoint.from_arguments(arguments),
            streams=arguments.streams,
            tokens=arguments.tokens,
            kill=parse_ranks(arguments.kill) if arguments.kill is not None else (),
            at=KillTrigger.parse(arguments.at),
            ranks=arguments.ranks,
            seed=arguments.seed if arguments.seed is not None else random.randrange(10**6),
        )


def parse_ranks(text: str) -> tuple[int, ...]:
    """`2` or `0,3`. Raises ConfigError."""
    try:
        ranks = tuple(int(part) for part in text.split(","))
    except ValueError as error:
        raise ConfigError(f"--kill: expected ranks such as 2 or 0,3, got {text}") from error
    if len(set(ranks)) < len(ranks):
        raise ConfigError(f"--kill: names a rank twice: {text}")
    return ranks


def choose_ranks(health: dict[str, Any], wanted: tuple[int, ...], seed: int) -> tuple[int, ...]:
    """Who is to die. Raises ConfigError where that is nobody who serves, or more than the daemon can lose."""
    active = [row["rank"] for row in health["ranks"] if row["state"] == "active"]
    if missing := [rank for rank in wanted if rank not in active]:
        raise ConfigError(f"--kill: rank {missing[0]} is not active; active are {', '.join(map(str, active))}")
    chosen = wanted or (random.Random(seed).choice(active),)
    if len(chosen) > (most := health["survivable_losses"]):
        raise ConfigError(
            f"--kill: the daemon can lose {max(0, most)} more ranks and go on serving, not {len(chosen)}; "
            "serve with more ranks, or a larger --survive-losses"
        )
    return chosen


def check_warmup(warm_up: Sequence[StreamResult]) -> None:
    """Raises ElasticError where no stream ended well: nobody need die to find out why."""
    errors = [stream.error for stream in warm_up if stream.error is not None]
    if len(errors) < len(warm_up):
        return
    if errors[0].startswith("401"):
        raise ConfigError(API_KEY_REQUIRED)
    raise ElasticError(f"the daemon answers no request, before any rank is killed: {errors[0]}")


class RunMonitor:
    """Follows one run: what the clients have so far, and what the daemon says meanwhile."""

    def __init__(
        self,
        daemon: DaemonHandle,
        display: ProgressDisplay,
        name: str,
        options: DrillOptions,
        fault: FaultInjector | None,
    ) -> None:
        self._daemon, self._display, self._name, self._fault = daemon, display, name, fault
        self._tokens_per_stream = options.tokens
        self._tokens = [0] * options.streams
        self._last_token_at = [0.0] * options.streams
        self._longest_gap = 0.0
        self.reports: dict[int, dict[str, Any]] = {}

    def on_tokens(self, stream: int, count: int) -> None:
        now = time.monotonic()
        if self._tokens[stream]:
            self._longest_gap = max(self._longest_gap, now - self._last_token_at[stream])
        self._tokens[stream] += count
        self._last_token_at[stream] = now
        if self._fault is not None:
            self._fault.on_tokens(count)

    async def poll_health(self) -> None:
        while True:
            status = "does not answer"
            with contextlib.suppress(DaemonUnreachable):
                status = self.record_recoveries(await self._daemon.health())["status"]
            self._display.show(self._format_progress(status))
            await asyncio.sleep(POLL_INTERVAL_S)

    def record_recoveries(self, health: dict[str, Any]) -> dict[str, Any]:
        for report in (health.get("last_shrink"), health.get("last_recovery")):
            if report is not None:
                self.reports[report["epoch"]] = report
        return health

    def _format_progress(self, status: str) -> str:
        now = time.monotonic()
        running = [n for n, tokens in enumerate(self._tokens) if tokens < self._tokens_per_stream]
        silence = max((now - self._last_token_at[n] for n in running if self._tokens[n]), default=0.0)
        return (
            f"{self._name}: {len(self._tokens) - len(running)}/{len(self._tokens)} streams, "
            f"{sum(self._tokens)}/{self._tokens_per_stream * len(self._tokens)} tokens, "
            f"gap {silence:.2f} s, longest {self._longest_gap:.2f} s, {status}"
        )


async def run_drill(options: DrillOptions, display: ProgressDisplay) -> DrillResult:
    """The whole drill. Raises ElasticError where it cannot be held at all."""
    async with attach_or_start(options.target, options.ranks, display) as daemon:
        before = await daemon.wait_until_ready(display, SETTLE_TIMEOUT_S)
        if "ranks" not in before:
            raise ConfigError(API_KEY_REQUIRED)
        ranks = choose_ranks(before, options.kill, options.seed)
        prompts = make_prompts(options.streams)
        with open_rank_processes(before, ranks) as victims:
            tokens, tls = min(WARM_UP_TOKENS, options.tokens), daemon.control.tls
            check_warmup(await run_streams(daemon.url, prompts, tokens, tls=tls))
            display.show("decoding some tokens after a long prompt")
            decoded = await logprob_checks.record_baseline(daemon.url, prompts[0], tls)
            display.phase(f"undisturbed run: {options.streams} streams of {options.tokens} tokens")
            reference, reference_delays, _ = await _run_monitored(
                daemon, display, "undisturbed", options, prompts, None
            )
            display.phase(f"disturbed run: SIGKILL of rank {', '.join(map(str, ranks))} on the way")
            fault = FaultInjector(victims, options.at, options.streams * options.tokens)
            seen = max((event["id"] for event in await daemon.events()), default=0)
            streams, delays, watch = await _run_monitored(daemon, display, "disturbed", options, prompts, fault)
        after = await _wait_for_recovery(daemon, display, watch, before["epoch"], fault)
        events: list[dict[str, Any]] = []
        with contextlib.suppress(DaemonUnreachable):
            events = await daemon.events(seen)
        comparison = compare_runs(reference, streams)
        display.show("computing some tokens again")
        result = DrillResult(
            daemon=daemon.url,
            model=before["model"],
            started_here=daemon.process is not None,
            seed=options.seed,
            before=_summarize_health(before),
            after=_summarize_health(after),
            comparison=comparison,
            reference=RunStats.from_streams(reference, reference_delays),
            disturbed=RunStats.from_streams(streams, delays),
            strike=fault.report(streams, delays, events),
            recoveries=tuple(watch.reports[epoch] for epoch in sorted(watch.reports) if epoch > before["epoch"]),
            stream_errors={n: stream.error for n, stream in enumerate(streams) if stream.error is not None},
            draws=await measure_token_flips(daemon.url, reference, streams, comparison, tls),
            rounding_nats=None
            if decoded is None
            else await logprob_checks.measure_logprob_drift(daemon.url, decoded, tls),
        )
        daemon.keep_log = not result.passed
        return result


async def _run_monitored(
    daemon: DaemonHandle,
    display: ProgressDisplay,
    name: str,
    options: DrillOptions,
    prompts: Sequence[str],
    fault: FaultInjector | None,
) -> tuple[list[StreamResult], list[SchedulingDelay], RunMonitor]:
    watch = RunMonitor(daemon, display, name, options, fault)
    follower = asyncio.create_task(watch.poll_health())
    try:
        async with scheduling_probe() as delays:
            if fault is not None:
                fault.on_run_start()
            streams = await run_streams(daemon.url, prompts, options.tokens, watch.on_tokens, tls=daemon.control.tls)
    finally:
        follower.cancel()
        if fault is not None:
            fault.on_run_end()
    return streams, delays, watch


async def _wait_for_recovery(
    daemon: DaemonHandle, display: ProgressDisplay, monitor: RunMonitor, epoch: int, fault: FaultInjector
) -> dict[str, Any]:
    """Wait for the end of the recovery, for a limited time. Returns the last `/health`, or that there is none."""
    deadline = time.monotonic() + SETTLE_TIMEOUT_S
    while True:
        try:
            health = monitor.record_recoveries(await daemon.health())
        except DaemonUnreachable as error:
            health = {"status": STATUS_GONE, "reason": str(error)}
            if daemon.process is not None and daemon.process.poll() is not None:
                return health
        recovered = fault.killed_at is None or any(reported > epoch for reported in monitor.reports)
        if (recovered and health["status"] in ("ok", "degraded")) or time.monotonic() > deadline:
            return health
        display.show(f"waiting for the end of the recovery: {health['status']}")
        await asyncio.sleep(POLL_INTERVAL_S)


def _summarize_health(health: dict[str, Any]) -> dict[str, Any]:
    names = ("status", "reason", "epoch", "data_parallel_size", "expert_safety", "survivable_losses")
    return {name: health.get(name) for name in names}


def run_drill_command(arguments: argparse.Namespace) -> int:
    """The command. Returns 0 if nothing was lost or changed, else 1."""
    options = DrillOptions.parse(arguments)
    if options.target.url is not None and not urlsplit(options.target.url).scheme.startswith("http"):
        raise ConfigError(f"--url: expected one such as http://127.0.0.1:8000, got {options.target.url}")
    try:
        result = asyncio.run(_run_cancellable(options))
    except asyncio.CancelledError:
        raise ElasticError("stopped before the end") from None
    if arguments.json:
        print(json.dumps(result.to_json(), indent=2))
    else:
        make_console().print(render_result(result))
    return 0 if result.passed else 1


async def _run_cancellable(options: DrillOptions) -> DrillResult:
    """SIGTERM ends the drill as Ctrl-C does: its daemon is stopped first."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    with ProgressDisplay(make_console(stderr=True)) as display:
        return await run_drill(options, display)
