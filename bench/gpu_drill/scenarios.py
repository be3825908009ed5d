"""What each part does, and what it makes of it."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from bench.gpu_drill.gpu_faults import START_TIMEOUT_S, page_fault_trigger, run_on_gpu
from bench.gpu_drill.results import PartResult, to_ms
from bench.gpu_drill.resume import resume_and_compare
from bench.gpu_drill.session import DaemonSession
from bench.gpu_drill.token_diff import TokenChange
from bench.lib import nvml
from bench.lib.cli import log_progress
from bench.lib.deployment import DaemonUnderLoad
from bench.lib.group_changes import MARGIN_AFTER_S, ChangeKind, measure_impact, rank_rejoined
from bench.lib.load_generator import Window
from bench.lib.report import Threshold
from bench.straggler import run_straggler_trial as slow_trial
from bench.supervisor_restart import kill_supervisor
from elastic_daemon.errors import ElasticError
from watchdog.errors import NotRunning
from watchdog.status import read_status

MAX_FIRST_TOKEN_S, MAX_JOIN_PAUSE_S, MAX_HANG_DETECTION_S, MAX_FAILOVER_S = 2.0, 2.0, 5.0, 3.0
MAX_VERDICT_S = 0.25
"""From the wrong write: a driver takes 0.15 s to tell of it."""
MAX_LEAK_MIB = 64.0

MAX_STRAGGLER_DETECTION_S, MAX_STRAGGLER_CLEAR_S = 60.0, 30.0

BURNERS = 3
"""Processes that take turns with the rank, each about 1 GiB. So it has a quarter of its GPU while it computes."""
BURNER_SCRIPT = Path(__file__).with_name("burner.py")
BURN_S = START_TIMEOUT_S + MAX_STRAGGLER_DETECTION_S + 30.0

FAULT_WAIT_S = 8.0
IDLE_S = 3.0
REARRANGE_TIMEOUT_S = 60.0
POLL_INTERVAL_S = 2.0

RankFault = Callable[[DaemonSession, DaemonUnderLoad, int], Awaitable[dict[str, Any]]]
"""Breaks a rank, waits until it is back, and says how that went."""


@contextlib.asynccontextmanager
async def checked_load(session: DaemonSession, findings: PartResult) -> AsyncIterator[DaemonUnderLoad]:
    """Under load; then all streams are judged, and all experts looked at."""
    before, loads = await session.expert_bytes(), len(session.logged_events("experts_loaded"))
    moves, captures = len(session.logged_events("experts_respread")), len(session.logged_events("step_captured"))
    async with session.under_load() as (deployment, judged):
        try:
            yield deployment
        finally:
            findings.figures["streams"] = judged.counts()  # all that is known where the part ends here
    wrong, taken_in = await session.count_wrong_slots(), await session.expert_bytes()
    findings.figures |= {
        "streams": judged.counts(),
        # With another supervisor they are counted anew.
        "bytes of experts by source": {name: max(0, now - before.get(name, 0)) for name, now in taken_in.items()},
        "GB/s of a rank by source": load_speeds_by_source(
            session.logged_events("experts_loaded")[loads:], session.logged_events("experts_respread")[moves:]
        ),
        "changes": judged.changes_to_json(),
    }
    if shares := [trial["share"] for trial in findings.trials if trial.get("share") is not None]:
        findings.figures["least share of the speed while a rank loads"] = round(min(shares), 2)
    findings.summarize_values("capture", [one["seconds"] for one in session.logged_events("step_captured")[captures:]])
    findings.problems += [
        *map(str, judged.changes[:3]),
        *(judged.examples[:3] if judged.lost or judged.refused else []),
    ]
    findings.bars += [
        Threshold("streams", ">=", 1, judged.streams),
        Threshold("lost", "==", 0, judged.lost + judged.refused),
        Threshold("changed", "==", 0, judged.changed),
        Threshold("wrong expert slots", "==", 0, wrong),
    ]


def load_speeds_by_source(
    loads: Sequence[Mapping[str, Any]], moves: Sequence[Mapping[str, Any]]
) -> dict[str, list[float]]:
    """Of each load of experts in a recovery, and each move between steps, slowest first. A source that gave nothing,
    as host memory whose copies are gone, has no speed."""
    told = [*(load["gb_per_s"] for load in loads), *({"peer": move["gb_per_s"]} for move in moves)]
    sources = sorted({source for one in told for source, speed in one.items() if speed})
    return {name: sorted(one[name] for one in told if one.get(name)) for name in sources}


def pick_victims(session: DaemonSession, trials: int) -> list[int]:
    """Rank 0 is the second of them, and any other than the first."""
    ranks = session.config.ranks
    order = [ranks - 1, 0, *range(1, ranks - 1)] if ranks > 1 else [0]
    return [order[number % len(order)] for number in range(trials)]


async def run_fault_trials(
    session: DaemonSession, findings: PartResult, trials: int, fault: RankFault
) -> dict[str, float | None]:
    """One rank after the other, under load. Returns the worst of each time, in seconds."""
    async with checked_load(session, findings) as deployment:
        for rank in pick_victims(session, trials):
            findings.trials.append(trial := await fault(session, deployment, rank))
            times = {name: value for name, value in trial.items() if name.endswith("_s")}
            log_progress(f"  {fault.__name__} rank {rank}: {times}")
    return findings.summarize_timings()


async def kill_rank(_: DaemonSession, deployment: DaemonUnderLoad, rank: int) -> dict[str, Any]:
    return deployment.summarize_trial(rank, await deployment.signal_rank(rank))


async def stop_rank(_: DaemonSession, deployment: DaemonUnderLoad, rank: int) -> dict[str, Any]:
    await deployment.wait_for_watchdog(all_healthy=True)
    return deployment.summarize_trial(rank, await deployment.signal_rank(rank, signal.SIGSTOP))


async def fail_rank_gpu(session: DaemonSession, deployment: DaemonUnderLoad, rank: int) -> dict[str, Any]:
    """Its GPU reports an error, and the rank goes on on another one."""
    await deployment.wait_for_watchdog(all_healthy=True)
    gpu = await deployment.get_gpu(rank)
    async with gpu_fault_trigger(session, gpu) as break_it:

        async def act() -> float:
            at = time.monotonic()
            break_it()
            return at

        change = await deployment.measure_change(
            ChangeKind.SPARE, act, f"return of rank {rank}, off {gpu}", rank_rejoined(rank)
        )
    trial = deployment.summarize_trial(rank, change)
    return {**trial, "gpu": gpu, "gpu_after": await deployment.get_gpu(rank)}


def gpu_fault_trigger(session: DaemonSession, gpu: str) -> contextlib.AbstractAsyncContextManager[Callable[[], None]]:
    return page_fault_trigger(gpu, session.runtime_dir if session.config.device == "cpu" else None)


async def run_kill(session: DaemonSession, findings: PartResult, trials: int, fault: RankFault = kill_rank) -> None:
    worst = await run_fault_trials(session, findings, trials, fault)
    findings.bars.append(Threshold("kill to first token, s", "<=", MAX_FIRST_TOKEN_S, worst["first_token"]))


async def run_rejoin(session: DaemonSession, findings: PartResult, trials: int) -> None:
    worst = await run_fault_trials(session, findings, trials, kill_rank)
    findings.bars.append(Threshold("pause at rejoin, s", "<=", MAX_JOIN_PAUSE_S, worst["join_pause"]))


async def run_hang(session: DaemonSession, findings: PartResult, trials: int) -> None:
    worst = await run_fault_trials(session, findings, trials, stop_rank)
    named = sum(trial["named"] == [trial["rank"]] == trial["excluded"] for trial in findings.trials)
    findings.bars += [
        Threshold("hung rank alone named and excluded", "==", len(findings.trials), named),
        Threshold("stop to exclusion, s", "<=", MAX_HANG_DETECTION_S, worst["detect"]),
    ]


async def run_xid(session: DaemonSession, findings: PartResult, trials: int) -> None:
    """The signals file of this part makes an error of a program one of the GPU."""
    real = nvml.query_driver()
    if real is not None and len(real.gpus) <= session.config.ranks:
        raise ElasticError(f"{session.config.ranks} ranks on {len(real.gpus)} GPUs: there is no spare one")
    worst = await run_fault_trials(session, findings, trials, fail_rank_gpu)
    right = [
        trial["named_gpus"] == [trial["gpu"]] and trial["excluded"] == [trial["rank"]]
        for trial in findings.trials
        if trial["gpu_after"] != trial["gpu"]
    ]
    findings.bars += [
        Threshold("the GPU alone named, its rank alone moved to another", "==", len(findings.trials), sum(right)),
        Threshold("Xid to verdict, s", "<=", MAX_VERDICT_S, worst["verdict"]),
        Threshold("Xid to first token, s", "<=", MAX_FIRST_TOKEN_S, worst["first_token"]),
    ]


async def run_scale(session: DaemonSession, findings: PartResult, trials: int) -> None:
    half, ranks = session.config.half_ranks, session.config.ranks
    async with checked_load(session, findings) as deployment:
        for size, kind in ((half, ChangeKind.SCALE_DOWN), (ranks, ChangeKind.SCALE_UP)) * trials:
            trial = vars(measure_impact(await deployment.scale(kind, size), deployment.load.timeline))
            findings.trials.append({"to": size, **trial})
            log_progress(f"  to {size} ranks: {trial['took_s']:.1f} s, longest wait {to_ms(trial['whole_pause_s'])} ms")
    findings.bars.append(
        Threshold("pause at join, s", "<=", MAX_JOIN_PAUSE_S, findings.summarize_timings()["join_pause"])
    )


async def run_supervisor(session: DaemonSession, findings: PartResult, trials: int) -> None:
    async with checked_load(session, findings) as deployment:
        for _ in range(trials):
            window = await kill_supervisor(deployment)
            await asyncio.sleep(IDLE_S)
            pause_s = deployment.load.timeline.max_gap(Window(window.since, window.until + MARGIN_AFTER_S))
            findings.trials.append({"took_s": window.seconds, "whole_pause_s": pause_s})
            log_progress(f"  another supervisor after {to_ms(window.seconds)} ms, longest wait {to_ms(pause_s)} ms")
    findings.bars.append(
        Threshold("until another one has taken over, s", "<=", MAX_FAILOVER_S, findings.summarize_timing("took"))
    )
    findings.summarize_timing("whole_pause")


async def run_eplb(session: DaemonSession, findings: PartResult, trials: int) -> None:
    """Kills while experts are rearranged every few steps."""

    def done() -> list[dict[str, Any]]:
        return session.logged_events("experts_rearranged")  # as one rank after the other tells of them

    def turns() -> int:
        return len(done()) + len(session.logged_events("load_counted"))  # it may be balanced already

    async def once_more() -> None:
        before, deadline = turns(), time.monotonic() + REARRANGE_TIMEOUT_S
        while turns() <= before:
            if time.monotonic() > deadline:
                raise ElasticError(f"no rearrangement of experts within {REARRANGE_TIMEOUT_S:g} s of load")
            await asyncio.sleep(0.2)

    async def killed_between(session: DaemonSession, deployment: DaemonUnderLoad, rank: int) -> dict[str, Any]:
        await once_more()
        trial = await kill_rank(session, deployment, rank)
        await once_more()
        return trial

    await run_kill(session, findings, trials, killed_between)
    # Synchronous balancing counts experts, balancing in the background bytes.
    moved = {name: sum(event.get(name, 0) for event in done()) for name in ("moved", "bytes")}
    findings.figures |= {"rearrangements": len(done()), **{f"in all {name}": count for name, count in moved.items()}}
    findings.bars.append(Threshold("experts or bytes that rearrangements moved", ">=", 1, max(moved.values())))


async def run_checkpoint(session: DaemonSession, findings: PartResult, trials: int) -> None:
    """Kills of ranks that alone have some of the experts."""
    await run_kill(session, findings, trials)
    read = findings.figures["bytes of experts by source"].get("checkpoint", 0)
    findings.bars.append(Threshold("bytes of experts from the checkpoint", ">=", 1, read))


async def run_offload(session: DaemonSession, findings: PartResult, trials: int) -> None:
    """Kills, and before and after each prompts that come back when their blocks have left the device."""
    found: list[TokenChange | None] = []

    async def ask_again() -> None:
        for changes in await asyncio.gather(
            *(resume_and_compare(session, stream, midpoint_only=True) for stream in session.reference)
        ):
            found.extend(changes)

    async def killed_between(session: DaemonSession, deployment: DaemonUnderLoad, rank: int) -> dict[str, Any]:
        await ask_again()
        trial = await kill_rank(session, deployment, rank)
        await ask_again()
        return trial

    before = await session.loaded_tokens()
    await run_kill(session, findings, trials, killed_between)
    changes = sorted({str(change) for change in found if change is not None})
    findings.problems += changes[:3]
    findings.bars += [
        Threshold("prompts that came back", ">=", 1, len(found)),
        Threshold("of them with other tokens", "==", 0, len(changes)),
        Threshold("tokens loaded from host memory", ">=", 1, await session.loaded_tokens() - before),
    ]


async def run_ties(session: DaemonSession, findings: PartResult, _: int) -> None:
    """How often a stream changes that is taken up elsewhere, without any fault."""
    found = [one for stream in session.reference for one in await resume_and_compare(session, stream)]
    changes = sorted({str(change) for change in found if change is not None})
    others = sum(change is not None for change in found)
    findings.figures |= {"taken up": len(found), "with another token": others, "places": changes}
    findings.bars.append(Threshold("streams taken up from their middle", ">=", 1, len(found)))
    log_progress(
        f"  {others} of {len(found)} streams that were taken up from their middle have another token: {changes[:5]}"
    )


async def run_leak(session: DaemonSession, findings: PartResult, trials: int) -> None:
    unit = "GPU MiB" if nvml.query_driver() is not None else "PSS MiB (no GPU)"
    gpus = {str(row["gpu"]) for row in (await session.daemon.health())["ranks"]}
    memory: list[float] = []
    wrong = 0
    for rank in (None, *pick_victims(session, trials)):
        if rank is not None:
            async with session.under_load() as (deployment, judged):
                findings.trials.append(await kill_rank(session, deployment, rank))
            wrong += judged.lost + judged.refused + judged.changed
            findings.problems += map(str, judged.changes)
        await asyncio.sleep(IDLE_S)
        memory.append(round(nvml.used_memory_mib(gpus, session.pid), 1))
        log_progress(f"  {unit}: {memory[-1]:.0f}")
    findings.summarize_timings()
    findings.figures[unit] = memory
    findings.bars += [
        Threshold("lost or changed", "==", 0, wrong),
        Threshold("growth after the first cycle, MiB", "<=", MAX_LEAK_MIB, memory[-1] - memory[1]),
    ]


async def run_nvml(session: DaemonSession, findings: PartResult, _: int) -> None:
    await _check_gpu_binding(session, findings)
    verdicts: Counter[str] = Counter()
    status: dict[str, Any] = {"gpus": []}
    async with checked_load(session, findings) as deployment:
        log_progress(f"  watched for {session.config.watch_minutes:g} minutes")
        until = time.monotonic() + session.config.watch_minutes * 60
        while (left := until - time.monotonic()) > 0:
            with contextlib.suppress(NotRunning):
                status = read_status(session.runtime_dir)
                rows = [*status["gpus"], *status["ranks"]]
                verdicts.update(f"{one['verdict']}: {one['reason']}" for one in rows if one["verdict"] != "ok")
            await asyncio.sleep(min(left, POLL_INTERVAL_S))
        acted = [
            one for one in deployment.feed.since(0) if one["event"] in ("verdict", "rank_excluded", "watchdog_down")
        ]
    findings.figures["verdicts"] = dict(verdicts) or "none but ok"
    findings.problems += [str(event)[:300] for event in acted[:2]] if status["gpus"] else ["the watchdog saw no GPU"]
    for gpu in status["gpus"][:1]:
        findings.figures["signals answered"] = sorted(name for name, one in gpu["reading"].items() if one is not None)
        findings.figures |= {"not supported": gpu["unsupported"], "events heard": gpu["listening"]}
    findings.bars += [
        Threshold("looks with a verdict", "==", 0, sum(verdicts.values())),
        Threshold("verdicts sent, exclusions, deaths of the watchdog", "==", 0, len(acted)),
    ]
    await _check_foreign_xid(session, findings)


async def _check_foreign_xid(session: DaemonSession, findings: PartResult) -> None:
    """Of one that is not ours, on the GPU of a rank that goes on working: heard, and nothing is done."""
    gpu = (await session.daemon.health())["ranks"][0]["gpu"]
    async with session.under_load() as (deployment, judged), gpu_fault_trigger(session, gpu) as break_it:
        break_it()
        await asyncio.sleep(FAULT_WAIT_S)
        acted = [one for one in deployment.feed.since(0) if one["event"] == "rank_excluded" or one.get("act")]
    heard = [event["number"] for event in session.logged_events("driver_event") if event["gpu"] == gpu]
    findings.figures |= {"errors of another program heard": heard, "streams beside them": judged.counts()}
    findings.problems += [*map(str, judged.changes[:3]), *(str(event)[:300] for event in acted[:2])]
    findings.bars += [
        Threshold("errors of another program heard", ">=", 1, len(heard)),
        Threshold("acts on them", "==", 0, len(acted)),
        Threshold("streams beside them lost or changed", "==", 0, judged.lost + judged.refused + judged.changed),
    ]


async def _check_gpu_binding(session: DaemonSession, findings: PartResult) -> None:
    """Ranks are on the GPUs that the driver knows, and their processes are those that it sees."""
    rows, real = (await session.daemon.health())["ranks"], nvml.query_driver()
    findings.figures["GPUs of ranks"] = ", ".join(sorted({str(row["gpu"]) for row in rows}))
    if real is None:
        return
    pids = [pid for row in rows for pid in row["pids"]]
    findings.figures["processes"] = said = nvml.compare_pids(pids, [pid for gpu in real.gpus for pid in gpu.pids])
    bound = sum(row["gpu"] in {gpu.uuid for gpu in real.gpus} for row in rows)
    findings.bars += [
        Threshold("ranks bound to a GPU of the driver", "==", len(rows), bound),
        Threshold("processes of the driver contradict ours", "==", False, said.startswith("DISAGREES")),
    ]


async def run_straggler(session: DaemonSession, findings: PartResult, trials: int) -> None:
    """Other processes compute on the GPU of one rank, which is to be named for as long, and kept."""
    gpus = {row["rank"]: row["gpu"] for row in (await session.daemon.health())["ranks"]}
    if session.config.device != "cuda" or None in gpus.values() or len(set(gpus.values())) < len(gpus):
        findings.refused = (
            "each rank needs a GPU of its own (--ranks-per-gpu 1): ranks that take turns on one are not compared; "
            "CPU ranks: python -m bench.straggler"
        )
        return
    if "--no-enforce-eager" in session.config.serve_args:
        findings.refused = "with CUDA graphs too few steps are timed for its bars: leave out --no-enforce-eager"
        return
    async with checked_load(session, findings) as deployment:
        for rank in pick_victims(session, trials):
            await deployment.wait_for_watchdog(all_healthy=True)
            burning = run_on_gpu(gpus[rank], BURNER_SCRIPT, str(BURN_S), ready_line="burning", count=BURNERS)
            findings.trials.append(
                vars(await slow_trial(session.runtime_dir, rank, burning, MAX_STRAGGLER_DETECTION_S))
            )
            log_progress(f"  {BURNERS} burners: {findings.trials[-1]}")
        excluded = sum(event["event"] == "rank_excluded" for event in deployment.feed.since(0))
    alone = sum(trial["named"] == (trial["rank"],) for trial in findings.trials)
    cleared = all(trial["cleared_s"] is not None for trial in findings.trials)
    findings.summarize_timing("named")
    findings.bars += [
        Threshold("the slow rank alone was named", "==", trials, alone),
        Threshold(
            "end of burn to no name, s",
            "<=",
            MAX_STRAGGLER_CLEAR_S,
            findings.summarize_timing("cleared") if cleared else None,
        ),
        Threshold("exclusions", "==", 0, excluded),
    ]
