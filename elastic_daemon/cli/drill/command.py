"""The sequence of a drill: warm-up, reference run, run with a kill, and comparison."""

import argparse
import asyncio
import contextlib
import json
import random
import signal
import time
from collections.abc import Sequence
from typing import Any

from elastic_daemon.cli.console import make_console
from elastic_daemon.cli.drill.corruption import run_corruption_drill
from elastic_daemon.cli.drill.corruption_report import CorruptionResult, render_corruption_result
from elastic_daemon.cli.drill.daemon import (
    POLL_INTERVAL_S,
    DaemonHandle,
    FaultInjector,
    ProgressDisplay,
    TemporaryDaemonError,
    attach_or_start,
    is_local_rank,
    open_rank_processes,
)
from elastic_daemon.cli.drill.load import make_prompts, run_streams, scheduling_probe
from elastic_daemon.cli.drill.logprob_checks import measure_logprob_drift, measure_token_flips, record_baseline
from elastic_daemon.cli.drill.options import DrillOptions
from elastic_daemon.cli.drill.report import (
    STATUS_GONE,
    DrillResult,
    RunStats,
    SchedulingDelay,
    StreamResult,
    compare_runs,
    render_result,
    summarize_health,
)
from elastic_daemon.errors import ConfigError, DaemonUnreachable, ElasticError
from watchdog.system.terminal import print_error

SETTLE_TIMEOUT_S = 30.0
WARM_UP_TOKENS = 16

API_KEY_REQUIRED = "the daemon requires an API key: set ELASTIC_API_KEY"


def choose_ranks(health: dict[str, Any], requested: tuple[int, ...], seed: int) -> tuple[int, ...]:
    """Return the ranks to kill. Raises ConfigError if one is not active, or if the daemon cannot survive the loss."""
    active = [row["rank"] for row in health["ranks"] if row["state"] == "active"]
    if missing := [rank for rank in requested if rank not in active]:
        raise ConfigError(f"--kill: rank {missing[0]} is not active; active ranks: {', '.join(map(str, active))}")
    local = [row["rank"] for row in health["ranks"] if row["rank"] in active and is_local_rank(row)]
    chosen = requested or (random.Random(seed).choice(local or active),)  # with none, opening it reports why
    if len(chosen) > (survivable := health["survivable_losses"]):
        raise ConfigError(
            f"--kill: the daemon can survive the loss of {max(0, survivable)} more ranks, not {len(chosen)}; "
            "serve with more ranks or a larger --survive-losses"
        )
    return chosen


def check_warmup(warm_up: Sequence[StreamResult]) -> None:
    """Raise ElasticError if every warm-up stream failed, so that no rank is killed for nothing."""
    errors = [stream.error for stream in warm_up if stream.error is not None]
    if len(errors) < len(warm_up):
        return
    if errors[0].startswith("401"):
        raise ConfigError(API_KEY_REQUIRED)
    raise ElasticError(f"all warm-up requests failed, so no rank was killed: {errors[0]}")


class RunMonitor:
    """Runs all streams once, shows their progress, and collects the daemon's recovery reports by epoch."""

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

    async def run(self, prompts: Sequence[str]) -> tuple[list[StreamResult], list[SchedulingDelay]]:
        poller = asyncio.create_task(self._poll_health())
        try:
            async with scheduling_probe() as delays:
                if self._fault is not None:
                    self._fault.on_run_start()
                url, tls = self._daemon.url, self._daemon.control.tls
                return await run_streams(url, prompts, self._tokens_per_stream, self._on_tokens, tls=tls), delays
        finally:
            poller.cancel()
            if self._fault is not None:
                self._fault.on_run_end()

    def _on_tokens(self, stream: int, count: int) -> None:
        now = time.monotonic()
        if self._tokens[stream]:
            self._longest_gap = max(self._longest_gap, now - self._last_token_at[stream])
        self._tokens[stream] += count
        self._last_token_at[stream] = now
        if self._fault is not None:
            self._fault.on_tokens(count)

    async def _poll_health(self) -> None:
        while True:
            status = "unreachable"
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
        running = [stream for stream, tokens in enumerate(self._tokens) if tokens < self._tokens_per_stream]
        gap = max((now - self._last_token_at[stream] for stream in running if self._tokens[stream]), default=0.0)
        return (
            f"{self._name}: {len(self._tokens) - len(running)}/{len(self._tokens)} streams, "
            f"{sum(self._tokens)}/{self._tokens_per_stream * len(self._tokens)} tokens, "
            f"gap {gap:.2f} s, longest {self._longest_gap:.2f} s, {status}"
        )


async def run_drill(options: DrillOptions, display: ProgressDisplay) -> DrillResult:
    """Run the drill. Raises ElasticError if it cannot be carried out."""
    async with attach_or_start(options.endpoint, options.ranks, display, options.integrity_checks) as daemon:
        before = await daemon.wait_until_ready(display, SETTLE_TIMEOUT_S)
        if "ranks" not in before:
            raise ConfigError(API_KEY_REQUIRED)
        ranks = choose_ranks(before, options.kill, options.seed)
        prompts = make_prompts(options.streams)
        with open_rank_processes(before, ranks) as victims:
            tokens, tls = min(WARM_UP_TOKENS, options.tokens), daemon.control.tls
            check_warmup(await run_streams(daemon.url, prompts, tokens, tls=tls))
            display.show("recording logprobs after a long prompt")
            baseline = await record_baseline(daemon.url, prompts[0], tls)
            display.phase(f"undisturbed run: {options.streams} streams of {options.tokens} tokens")
            reference, reference_delays = await RunMonitor(daemon, display, "undisturbed", options, None).run(prompts)
            display.phase(f"disturbed run: SIGKILL of rank {', '.join(map(str, ranks))}")
            fault = FaultInjector(victims, options.at, options.streams * options.tokens)
            last_event_id = max((event["id"] for event in await daemon.events()), default=0)
            monitor = RunMonitor(daemon, display, "disturbed", options, fault)
            streams, delays = await monitor.run(prompts)
        after = await _wait_for_recovery(daemon, display, monitor, before["epoch"], fault)
        events: list[dict[str, Any]] = []
        with contextlib.suppress(DaemonUnreachable):
            events = await daemon.events(last_event_id)
        comparison = compare_runs(reference, streams)
        display.show("recomputing logprobs")
        result = DrillResult(
            daemon=daemon.url,
            model=before["model"],
            started_here=daemon.process is not None,
            seed=options.seed,
            before=summarize_health(before),
            after=summarize_health(after),
            comparison=comparison,
            reference=RunStats.from_streams(reference, reference_delays),
            disturbed=RunStats.from_streams(streams, delays),
            strike=fault.report(streams, delays, events),
            recoveries=tuple(monitor.reports[epoch] for epoch in sorted(monitor.reports) if epoch > before["epoch"]),
            stream_errors={index: stream.error for index, stream in enumerate(streams) if stream.error is not None},
            draws=await measure_token_flips(daemon.url, reference, streams, comparison, tls),
            rounding_nats=await measure_logprob_drift(daemon.url, baseline, tls) if baseline else None,
        )
        daemon.keep_log = not result.passed
        return result


async def _wait_for_recovery(
    daemon: DaemonHandle, display: ProgressDisplay, monitor: RunMonitor, epoch: int, fault: FaultInjector
) -> dict[str, Any]:
    """Wait up to `SETTLE_TIMEOUT_S` for the recovery. Return the last `/health`, or the status `gone`."""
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
        display.show(f"waiting for the recovery to finish: {health['status']}")
        await asyncio.sleep(POLL_INTERVAL_S)


def run_drill_command(args: argparse.Namespace) -> int:
    """Run the drill and print its result. Return 0 if it passed, else 1."""
    options = DrillOptions.parse(args)
    try:
        result = asyncio.run(_run_cancellable(options))
    except asyncio.CancelledError:
        raise ElasticError("the drill was interrupted") from None
    except TemporaryDaemonError as error:
        for line in f"elastic-daemon: {error}".rstrip("\n").split("\n"):
            print_error(line)
        return error.exit_code
    if args.json:
        print(json.dumps(result.to_json(), indent=2))
    elif isinstance(result, CorruptionResult):
        make_console().print(render_corruption_result(result))
    else:
        make_console().print(render_result(result))
    return 0 if result.passed else 1


async def _run_cancellable(options: DrillOptions) -> DrillResult | CorruptionResult:
    """Cancel the drill on SIGTERM, as on Ctrl-C, so that a temporary daemon is stopped."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    with ProgressDisplay(make_console(stderr=True)) as display:
        if options.corruption is not None:
            return await run_corruption_drill(options, options.corruption, display)
        return await run_drill(options, display)
