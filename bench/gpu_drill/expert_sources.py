"""Parts `sources` and `peers`: how fast experts come from host memory, the checkpoint and peers, beside what each path
can do."""

from __future__ import annotations

import asyncio
import json
import math
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from bench.gpu_drill import scenarios
from bench.gpu_drill.results import PartResult
from bench.gpu_drill.session import DaemonSession
from bench.lib.cli import log_progress
from bench.lib.group_changes import ChangeKind
from bench.lib.report import Threshold
from elastic_daemon.errors import ElasticError

MIN_BANDWIDTH_FRACTION = 0.7
"""Of what a path can do."""
SOURCES = ("host", "checkpoint")


async def run_sources(session: DaemonSession, findings: PartResult, trials: int) -> None:
    """Each trial has two kills. Before the second one the copies in host memory are deleted. At the end a rank
    leaves by order, and comes back: only then do peers hand over experts."""
    setting = session.config
    paths, earlier = await _prepare(session, findings)
    async with scenarios.checked_load(session, findings) as deployment:
        for rank, source in zip(scenarios.pick_victims(session, 2 * trials), SOURCES * trials, strict=True):
            await session.wait_for_host_copies()
            if source == "checkpoint":
                session.delete_host_copies()
            before = len(session.logged_events("experts_loaded"))
            trial = await scenarios.kill_rank(session, deployment, rank)
            size, speed = aggregate_bandwidth(
                session.logged_events("experts_loaded")[before:], source, setting.effective_ranks_per_gpu
            )
            findings.trials.append({**trial, "source": source, "bytes": size, "gb_per_s": speed})
            log_progress(f"  rank {rank}: {size / 1e9:.2f} GB from {source} at {speed:.1f} GB/s")
        await deployment.scale(ChangeKind.SCALE_DOWN, setting.ranks - 1)
        await deployment.scale(ChangeKind.SCALE_UP, setting.ranks)
    findings.summarize_timings()
    for source in SOURCES:
        kills = [trial for trial in findings.trials if trial["source"] == source]
        speeds = findings.figures[f"GB/s of a GPU from {source}"] = [kill["gb_per_s"] for kill in kills]
        findings.bars.append(
            Threshold(f"bytes from {source} in each such kill", ">=", 1, min(kill["bytes"] for kill in kills))
        )
        if paths:
            findings.bars.append(
                Threshold(f"share of the path from {source}", ">=", MIN_BANDWIDTH_FRACTION, min(speeds) / paths[source])
            )
    _check_peer_bandwidth(session, findings, paths, earlier)


async def run_peers(session: DaemonSession, findings: PartResult, trials: int) -> None:
    """Nobody is killed, so that it runs under MPS too."""
    paths, earlier = await _prepare(session, findings)
    await scenarios.run_scale(session, findings, trials)
    _check_peer_bandwidth(session, findings, paths, earlier)


async def _prepare(session: DaemonSession, findings: PartResult) -> tuple[dict[str, float], int]:
    """What the paths can do, and how many moves between peers have been logged before."""
    setting = session.config
    paths = (
        await _measure_path_bandwidths(setting.model) if setting.device == "cuda" and setting.model is not None else {}
    )
    findings.figures["GB/s of the paths"] = paths or "not measured without a GPU and --model"
    return paths, len(session.logged_events("experts_respread"))


def _check_peer_bandwidth(
    session: DaemonSession, findings: PartResult, paths: Mapping[str, float], earlier: int
) -> None:
    size, speed = largest_transfer(
        session.logged_events("experts_respread")[earlier:], session.config.effective_ranks_per_gpu
    )
    findings.figures |= {"bytes of the largest move between peers": size, "GB/s of a GPU from peer": speed}
    findings.bars.append(Threshold("bytes from peers", ">=", 1, size))
    if paths:
        findings.bars.append(
            Threshold("share of the path from peer", ">=", MIN_BANDWIDTH_FRACTION, speed / paths["peer"])
        )


def largest_transfer(moves: Sequence[Mapping[str, Any]], ranks_per_gpu: int) -> tuple[int, float]:
    """As `together`, of the plan that moved most between steps; the slowest, if several moved as much. `moves`: what
    ranks have logged of all plans."""
    plans, sizes = defaultdict(list), Counter[int]()
    for move in moves:
        plans[move["serial"]].append({name: {"peer": move[name]} for name in ("gb_per_s", "seconds")})
        sizes[move["serial"]] += move["bytes"]
    most = max(sizes.values(), default=0)
    speeds = (
        aggregate_bandwidth(loads, "peer", ranks_per_gpu)[1] for serial, loads in plans.items() if sizes[serial] == most
    )
    return most, min(speeds, default=0.0)


def aggregate_bandwidth(loads: Sequence[Mapping[str, Any]], source: str, ranks_per_gpu: int) -> tuple[int, float]:
    """Bytes and GB/s that came from `source` in one recovery. `loads`: what its ranks have logged.

    Clients wait for the slowest rank. Those on one GPU, `sharing` of them, have one path for all their bytes.
    """
    taken = [(load["gb_per_s"][source], load["seconds"][source]) for load in loads if load["gb_per_s"].get(source)]
    if not taken:
        return 0, 0.0
    gb = sum(speed * seconds for speed, seconds in taken)
    slowest_s = max(load["seconds"].get(source, 0) for load in loads)  # also one that only sends
    gpus = math.ceil(len(taken) / ranks_per_gpu)
    return round(gb * 1e9), round(gb / gpus / slowest_s, 2)


async def _measure_path_bandwidths(model: str) -> dict[str, float]:
    """Measured while the daemon is idle, by a process whose memory is free afterwards. Raises ElasticError."""
    with tempfile.NamedTemporaryFile(suffix=".json") as result:
        command = (sys.executable, "-m", "bench.gpu.paths", model, "--json", result.name)
        process = await asyncio.create_subprocess_exec(*command)
        try:
            status = await process.wait()
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        if status != 0:
            raise ElasticError(f"python -m bench.gpu.paths {model} ended with exit status {status}")
        speeds: dict[str, float] = json.loads(await asyncio.to_thread(Path(result.name).read_text))["gb_per_s"]
        return speeds
