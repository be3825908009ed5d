"""The body of each drill part: its faults, measurements and targets."""

import asyncio
import contextlib
import os
import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from bench.faults.straggler import run_straggler_trial
from bench.gpu_drill.gpu_faults import START_TIMEOUT_S, page_fault_trigger, run_on_gpu
from bench.gpu_drill.results import PartResult, to_ms
from bench.gpu_drill.resume import resume_and_compare
from bench.gpu_drill.session import DaemonSession
from bench.gpu_drill.token_diff import TokenChange
from bench.lib import nvml
from bench.lib.cli import log_progress
from bench.lib.deployment import DaemonUnderLoad, clock_offset_s, find_process, get_master_pid
from bench.lib.group_changes import MARGIN_AFTER_S, ChangeKind, Event, measure_impact, rank_rejoined
from bench.lib.load_generator import Window
from bench.lib.report import at_least, at_most, exactly
from elastic_daemon.errors import ElasticError
from watchdog.errors import NotRunning
from watchdog.status import read_status

MAX_FIRST_TOKEN_S, MAX_JOIN_PAUSE_S, MAX_HANG_DETECTION_S, MAX_FAILOVER_S = 2.0, 2.0, 5.0, 3.0
MAX_VERDICT_S = 0.25
"""Counted from the faulting write, which the driver takes 0.15 s to report."""
MAX_LEAK_MIB = 64.0

MAX_STRAGGLER_DETECTION_S, MAX_STRAGGLER_CLEAR_S = 60.0, 30.0

BURNERS = 3
"""Processes of about 1 GiB each that time-slice with the rank, leaving it a quarter of its GPU."""
BURNER_SCRIPT = Path(__file__).with_name("burner.py")
BURN_S = START_TIMEOUT_S + MAX_STRAGGLER_DETECTION_S + 30.0

FAULT_WAIT_S = 8.0
IDLE_S = 3.0
REARRANGE_TIMEOUT_S = 60.0
POLL_INTERVAL_S = 2.0

RankFault = Callable[[DaemonSession, DaemonUnderLoad, int], Awaitable[dict[str, Any]]]
"""Causes a fault in a rank, waits until it has rejoined, and returns the trial's measurements."""


@contextlib.asynccontextmanager
async def checked_load(session: DaemonSession, result: PartResult) -> AsyncIterator[DaemonUnderLoad]:
    """Keep the daemon under load inside the context. Afterwards, check all streams and all expert slots."""
    bytes_before = await session.expert_bytes()
    new_loads, new_moves, new_captures = map(
        session.follow_log, ("experts_loaded", "experts_respread", "step_captured")
    )
    async with session.under_load() as (deployment, outcome):
        try:
            yield deployment
        finally:
            result.figures["streams"] = outcome.counts()  # preliminary, in case the part fails here
    wrong_slots, bytes_after = await session.count_wrong_slots(), await session.expert_bytes()
    result.figures |= {
        "streams": outcome.counts(),
        # A supervisor failover resets the counters.
        "bytes of experts by source": {name: max(0, n - bytes_before.get(name, 0)) for name, n in bytes_after.items()},
        "GB/s of a rank by source": load_speeds_by_source(new_loads(), new_moves()),
        "changes": outcome.changes_to_json(),
    }
    if shares := [trial["share"] for trial in result.trials if trial.get("share") is not None]:
        result.figures["least share of the speed while a rank loads"] = round(min(shares), 2)
    result.summarize_values("capture", [event["seconds"] for event in new_captures()])
    result.problems += map(str, outcome.changes[:3])
    if outcome.lost or outcome.refused:
        result.problems += outcome.examples[:3]
    result.bars += [
        at_least("streams", 1, outcome.streams),
        exactly("lost", 0, outcome.lost + outcome.refused),
        exactly("changed", 0, outcome.changed),
        exactly("wrong expert slots", 0, wrong_slots),
    ]


def load_speeds_by_source(
    loads: Sequence[Mapping[str, Any]], moves: Sequence[Mapping[str, Any]]
) -> dict[str, list[float]]:
    """Return the sorted GB/s of the logged expert loads and respreads, omitting sources that delivered nothing."""
    speeds = [*(load["gb_per_s"] for load in loads), *({"peer": move["gb_per_s"]} for move in moves)]
    sources = sorted({source for by_source in speeds for source, speed in by_source.items() if speed})
    return {name: sorted(by_source[name] for by_source in speeds if by_source.get(name)) for name in sources}


def pick_victims(session: DaemonSession, trials: int) -> list[int]:
    """Return the rank for each trial: the last rank, then rank 0, then the others, cyclically."""
    return [(trial - 1) % session.config.ranks for trial in range(trials)]


async def run_fault_trials(
    session: DaemonSession, result: PartResult, trials: int, fault: RankFault
) -> dict[str, float | None]:
    """Apply `fault` to one rank after another under load. Return the maximum of each timing, in seconds."""
    async with checked_load(session, result) as deployment:
        for rank in pick_victims(session, trials):
            result.trials.append(trial := await fault(session, deployment, rank))
            times = {name: value for name, value in trial.items() if name.endswith("_s")}
            log_progress(f"  rank {rank}: {times}")
    return result.summarize_timings()


async def kill_rank(_: DaemonSession, deployment: DaemonUnderLoad, rank: int) -> dict[str, Any]:
    return deployment.summarize_trial(rank, await deployment.signal_rank(rank))


def kill_between(check: Callable[[], Awaitable[None]]) -> RankFault:
    """Return a fault that runs `check` before and after each kill."""

    async def fault(session: DaemonSession, deployment: DaemonUnderLoad, rank: int) -> dict[str, Any]:
        await check()
        trial = await kill_rank(session, deployment, rank)
        await check()
        return trial

    return fault


async def stop_rank(_: DaemonSession, deployment: DaemonUnderLoad, rank: int) -> dict[str, Any]:
    await deployment.wait_for_watchdog(all_healthy=True)
    return deployment.summarize_trial(rank, await deployment.signal_rank(rank, signal.SIGSTOP))


async def fail_rank_gpu(session: DaemonSession, deployment: DaemonUnderLoad, rank: int) -> dict[str, Any]:
    """Cause an Xid on the rank's GPU, and wait until the rank serves on a spare."""
    await deployment.wait_for_watchdog(all_healthy=True)
    gpu = await deployment.get_gpu(rank)
    async with gpu_fault_trigger(session, gpu) as trigger:

        async def inject() -> float:
            started_at = time.monotonic()
            trigger()
            return started_at

        description = f"move of rank {rank} off {gpu}"
        change = await deployment.measure_change(ChangeKind.SPARE, inject, description, rank_rejoined(rank))
    return {**deployment.summarize_trial(rank, change), "gpu": gpu, "gpu_after": await deployment.get_gpu(rank)}


def gpu_fault_trigger(session: DaemonSession, gpu: str) -> contextlib.AbstractAsyncContextManager[Callable[[], None]]:
    return page_fault_trigger(gpu, session.runtime_dir if session.config.device == "cpu" else None)


async def run_kill(session: DaemonSession, result: PartResult, trials: int, fault: RankFault = kill_rank) -> None:
    worst = await run_fault_trials(session, result, trials, fault)
    result.bars.append(at_most("kill to first token, s", MAX_FIRST_TOKEN_S, worst["first_token"]))


async def run_rejoin(session: DaemonSession, result: PartResult, trials: int) -> None:
    worst = await run_fault_trials(session, result, trials, kill_rank)
    result.bars.append(at_most("pause at rejoin, s", MAX_JOIN_PAUSE_S, worst["join_pause"]))


async def run_hang(session: DaemonSession, result: PartResult, trials: int) -> None:
    worst = await run_fault_trials(session, result, trials, stop_rank)
    correct = sum(trial["named"] == [trial["rank"]] == trial["excluded"] for trial in result.trials)
    result.bars += [
        exactly("trials that identified and excluded only the hung rank", len(result.trials), correct),
        at_most("stop to exclusion, s", MAX_HANG_DETECTION_S, worst["detect"]),
    ]


async def run_xid(session: DaemonSession, result: PartResult, trials: int) -> None:
    driver = nvml.query_driver()
    if driver is not None and len(driver.gpus) <= session.config.ranks:
        raise ElasticError(f"{session.config.ranks} ranks on {len(driver.gpus)} GPUs leave no spare GPU")
    worst = await run_fault_trials(session, result, trials, fail_rank_gpu)
    moved = [trial for trial in result.trials if trial["gpu_after"] != trial["gpu"]]
    correct = sum(trial["named_gpus"] == [trial["gpu"]] and trial["excluded"] == [trial["rank"]] for trial in moved)
    result.bars += [
        exactly("trials that identified only the faulty GPU and moved only its rank", len(result.trials), correct),
        at_most("Xid to verdict, s", MAX_VERDICT_S, worst["verdict"]),
        at_most("Xid to first token, s", MAX_FIRST_TOKEN_S, worst["first_token"]),
    ]


async def run_scale(session: DaemonSession, result: PartResult, trials: int) -> None:
    half, ranks = session.config.half_ranks, session.config.ranks
    async with checked_load(session, result) as deployment:
        for size, kind in ((half, ChangeKind.SCALE_DOWN), (ranks, ChangeKind.SCALE_UP)) * trials:
            impact = measure_impact(await deployment.scale(kind, size), deployment.load.timeline)
            result.trials.append({"to": size, **vars(impact)})
            log_progress(f"  to {size} ranks: {impact.took_s:.1f} s, longest wait {to_ms(impact.whole_pause_s)} ms")
    result.bars.append(at_most("pause at join, s", MAX_JOIN_PAUSE_S, result.summarize_timings()["join_pause"]))


def is_failover_complete(events: Sequence[Event]) -> bool:
    names = [event["event"] for event in events]
    return "supervisor_replaced" in names and "recovery_done" in names[names.index("supervisor_replaced") :]


async def _kill_supervisor(deployment: DaemonUnderLoad) -> Window:
    """Kill the supervisor and return the window until the group serves under the next one."""
    mark, offset_s, killed_at = deployment.feed.mark(), clock_offset_s(), time.monotonic()
    os.kill(find_process(deployment.daemon, "supervisor"), signal.SIGKILL)
    await deployment.feed.wait_for("supervisor failover", mark, is_failover_complete)
    done = [event["time"] for event in deployment.feed.since(mark) if event["event"] == "recovery_done"]
    return Window(killed_at, done[-1] + offset_s)


async def run_supervisor(session: DaemonSession, result: PartResult, trials: int) -> None:
    async with checked_load(session, result) as deployment:
        for _ in range(trials):
            window = await _kill_supervisor(deployment)
            await asyncio.sleep(IDLE_S)
            pause_s = deployment.load.timeline.max_gap(Window(window.since, window.until + MARGIN_AFTER_S))
            result.trials.append({"took_s": window.seconds, "whole_pause_s": pause_s})
            log_progress(f"  failover in {to_ms(window.seconds)} ms, longest wait {to_ms(pause_s)} ms")
    result.bars.append(at_most("supervisor failover, s", MAX_FAILOVER_S, result.summarize_timing("took")))
    result.summarize_timing("whole_pause")


async def run_eplb(session: DaemonSession, result: PartResult, trials: int) -> None:
    async def wait_for_balancing() -> None:
        # If the load is already balanced, it is only counted.
        new_moves, new_counts = session.follow_log("experts_rearranged"), session.follow_log("load_counted")
        deadline = time.monotonic() + REARRANGE_TIMEOUT_S
        while not new_moves() and not new_counts():
            if time.monotonic() > deadline:
                raise ElasticError(f"expert load balancing did not run within {REARRANGE_TIMEOUT_S:g} s under load")
            await asyncio.sleep(0.2)

    await run_kill(session, result, trials, kill_between(wait_for_balancing))
    events = session.logged_events("experts_rearranged")
    # Synchronous balancing reports moved experts, and asynchronous balancing reports bytes.
    moved = {name: sum(event.get(name, 0) for event in events) for name in ("moved", "bytes")}
    result.figures |= {"rearrangements": len(events), **{f"in all {name}": count for name, count in moved.items()}}
    result.bars.append(at_least("experts or bytes that rearrangements moved", 1, max(moved.values())))


async def run_checkpoint(session: DaemonSession, result: PartResult, trials: int) -> None:
    await run_kill(session, result, trials)
    size = result.figures["bytes of experts by source"].get("checkpoint", 0)
    result.bars.append(at_least("bytes of experts from the checkpoint", 1, size))


async def run_offload(session: DaemonSession, result: PartResult, trials: int) -> None:
    """Before and after each kill, resend prompts whose KV blocks have been evicted from the device."""
    resumed: list[TokenChange | None] = []

    async def resend() -> None:
        requests = (resume_and_compare(session, stream, midpoint_only=True) for stream in session.reference)
        resumed.extend(change for changes in await asyncio.gather(*requests) for change in changes)

    loaded_before = await session.loaded_tokens()
    await run_kill(session, result, trials, kill_between(resend))
    changes = sorted({str(change) for change in resumed if change is not None})
    result.problems += changes[:3]
    result.bars += [
        at_least("resent prompts", 1, len(resumed)),
        exactly("resent prompts with different tokens", 0, len(changes)),
        at_least("tokens loaded from host memory", 1, await session.loaded_tokens() - loaded_before),
    ]


async def run_ties(session: DaemonSession, result: PartResult, _: int) -> None:
    resumed = [change for stream in session.reference for change in await resume_and_compare(session, stream)]
    changed = [str(change) for change in resumed if change is not None]
    distinct = sorted(set(changed))
    result.figures |= {"taken up": len(resumed), "with another token": len(changed), "places": distinct}
    result.bars.append(at_least("resumed streams", 1, len(resumed)))
    log_progress(f"  {len(changed)} of {len(resumed)} resumed streams changed: {distinct[:5]}")


async def run_leak(session: DaemonSession, result: PartResult, trials: int) -> None:
    unit = "GPU MiB" if nvml.query_driver() is not None else "PSS MiB (no GPU)"
    gpus = {str(row["gpu"]) for row in (await session.daemon.health())["ranks"]}
    memory: list[float] = []
    failed = 0
    for rank in (None, *pick_victims(session, trials)):
        if rank is not None:
            async with session.under_load() as (deployment, outcome):
                result.trials.append(await kill_rank(session, deployment, rank))
            failed += outcome.failed
            result.problems += map(str, outcome.changes)
        await asyncio.sleep(IDLE_S)
        memory.append(round(nvml.used_memory_mib(gpus, get_master_pid(session.daemon)), 1))
        log_progress(f"  {unit}: {memory[-1]:.0f}")
    result.summarize_timings()
    result.figures[unit] = memory
    result.bars += [
        exactly("lost or changed", 0, failed),
        at_most("growth after the first cycle, MiB", MAX_LEAK_MIB, memory[-1] - memory[1]),
    ]


async def run_nvml(session: DaemonSession, result: PartResult, _: int) -> None:
    await _check_gpu_binding(session, result)
    verdicts: Counter[str] = Counter()
    status: dict[str, Any] = {"gpus": []}
    async with checked_load(session, result) as deployment:
        log_progress(f"  monitoring for {session.config.watch_minutes:g} minutes")
        deadline = time.monotonic() + session.config.watch_minutes * 60
        while (remaining_s := deadline - time.monotonic()) > 0:
            with contextlib.suppress(NotRunning):
                status = read_status(session.runtime_dir)
                rows = [*status["gpus"], *status["ranks"]]
                verdicts.update(f"{row['verdict']}: {row['reason']}" for row in rows if row["verdict"] != "ok")
            await asyncio.sleep(min(remaining_s, POLL_INTERVAL_S))
        alarms = [e for e in deployment.feed.since(0) if e["event"] in ("verdict", "rank_excluded", "watchdog_down")]
    result.figures["verdicts"] = dict(verdicts) or "none but ok"
    result.problems += [str(event)[:300] for event in alarms[:2]] if status["gpus"] else ["the watchdog found no GPU"]
    for gpu in status["gpus"][:1]:
        signals = sorted(name for name, value in gpu["reading"].items() if value is not None)
        result.figures |= {
            "signals answered": signals,
            "not supported": gpu["unsupported"],
            "events heard": gpu["listening"],
        }
    result.bars += [
        exactly("polled verdicts other than ok", 0, sum(verdicts.values())),
        exactly("verdict events, exclusions and watchdog failures", 0, len(alarms)),
    ]
    await _check_foreign_xid(session, result)


async def _check_foreign_xid(session: DaemonSession, result: PartResult) -> None:
    """Check that another program's Xid on a rank's GPU is logged but causes no action."""
    gpu = (await session.daemon.health())["ranks"][0]["gpu"]
    async with session.under_load() as (deployment, outcome), gpu_fault_trigger(session, gpu) as trigger:
        trigger()
        await asyncio.sleep(FAULT_WAIT_S)
        actions = [event for event in deployment.feed.since(0) if event["event"] == "rank_excluded" or event.get("act")]
    xids = [event["number"] for event in session.logged_events("driver_event") if event["gpu"] == gpu]
    result.figures |= {"errors of another program heard": xids, "streams beside them": outcome.counts()}
    result.problems += [*map(str, outcome.changes[:3]), *(str(event)[:300] for event in actions[:2])]
    result.bars += [
        at_least("logged Xids of another program", 1, len(xids)),
        exactly("actions on those Xids", 0, len(actions)),
        exactly("streams lost or changed during those Xids", 0, outcome.failed),
    ]


async def _check_gpu_binding(session: DaemonSession, result: PartResult) -> None:
    """Check the ranks' GPUs and pids against the driver's."""
    rows, driver = (await session.daemon.health())["ranks"], nvml.query_driver()
    result.figures["GPUs of ranks"] = ", ".join(sorted({str(row["gpu"]) for row in rows}))
    if driver is None:
        return
    rank_pids = [pid for row in rows for pid in row["pids"]]
    comparison = nvml.compare_pids(rank_pids, [pid for gpu in driver.gpus for pid in gpu.pids])
    result.figures["processes"] = comparison
    bound = sum(row["gpu"] in {gpu.uuid for gpu in driver.gpus} for row in rows)
    result.bars += [
        exactly("ranks bound to a GPU that the driver lists", len(rows), bound),
        exactly("the driver's pids contradict the ranks'", False, comparison.startswith("DISAGREES")),
    ]


async def run_straggler(session: DaemonSession, result: PartResult, trials: int) -> None:
    gpus = {row["rank"]: row["gpu"] for row in (await session.daemon.health())["ranks"]}
    if session.config.device != "cuda" or None in gpus.values() or len(set(gpus.values())) < len(gpus):
        result.refused = (
            "each rank needs its own GPU (--ranks-per-gpu 1), because ranks that share one are not compared. "
            "For CPU ranks, use python -m bench.faults straggler"
        )
        return
    if "--no-enforce-eager" in session.config.serve_args:
        result.refused = "with CUDA graphs, too few steps are timed to meet the targets; remove --no-enforce-eager"
        return
    async with checked_load(session, result) as deployment:
        for rank in pick_victims(session, trials):
            await deployment.wait_for_watchdog(all_healthy=True)
            burners = run_on_gpu(gpus[rank], BURNER_SCRIPT, str(BURN_S), ready_line="burning", count=BURNERS)
            trial = await run_straggler_trial(session.runtime_dir, rank, burners, MAX_STRAGGLER_DETECTION_S)
            result.trials.append(vars(trial))
            log_progress(f"  {BURNERS} burners: {result.trials[-1]}")
        exclusions = sum(event["event"] == "rank_excluded" for event in deployment.feed.since(0))
    correct = sum(trial["named"] == (trial["rank"],) for trial in result.trials)
    result.summarize_timing("named")
    all_cleared = all(trial["cleared_s"] is not None for trial in result.trials)
    cleared_s = result.summarize_timing("cleared") if all_cleared else None
    result.bars += [
        exactly("trials that reported only the slow rank", trials, correct),
        at_most("end of the slowdown to a cleared report, s", MAX_STRAGGLER_CLEAR_S, cleared_s),
        exactly("exclusions", 0, exclusions),
    ]
