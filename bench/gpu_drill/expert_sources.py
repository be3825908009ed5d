"""The parts `sources` and `peers`: expert load speeds from host memory, the checkpoint and peers."""

import asyncio
import json
import math
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from bench.gpu_drill import scenarios
from bench.gpu_drill.results import PartResult
from bench.gpu_drill.session import DaemonSession, DrillConfig
from bench.lib.cli import log_progress
from bench.lib.deployment import kill_rank
from bench.lib.group_changes import ChangeKind
from bench.lib.report import at_least
from elastic_daemon.errors import ElasticError

MIN_BANDWIDTH_FRACTION = 0.7
"""The target, as a fraction of the raw bandwidth that `bench.gpu.paths` measures."""
SOURCES = ("host", "checkpoint")


async def run_sources(session: DaemonSession, result: PartResult, trials: int) -> None:
    """Kill two ranks per trial, the second after deleting the host copies. Then scale, which moves experts to peers."""
    config = session.config
    bandwidths, new_moves = await _measure_bandwidths(config, result), session.follow_log("experts_respread")
    async with scenarios.checked_load(session, result) as deployment:
        for rank, source in zip(scenarios.pick_victims(session, 2 * trials), SOURCES * trials, strict=True):
            await session.wait_for_host_copies()
            new_loads = session.follow_log("experts_loaded")
            change = await deployment.fail_rank(rank, partial(_kill, session, rank, source), f"SIGKILL of rank {rank}")
            trial = deployment.summarize_trial(rank, change)
            size, speed = aggregate_bandwidth(new_loads(), source, config.effective_ranks_per_gpu)
            result.trials.append({**trial, "source": source, "bytes": size, "gb_per_s": speed})
            log_progress(f"  rank {rank}: {size / 1e9:.2f} GB from {source} at {speed:.1f} GB/s")
        await deployment.scale(ChangeKind.SCALE_DOWN, config.ranks - 1)
        await deployment.scale(ChangeKind.SCALE_UP, config.ranks)
    result.summarize_timings()
    for source in SOURCES:
        kills = [trial for trial in result.trials if trial["source"] == source]
        speeds = result.figures[f"GB/s of a GPU from {source}"] = [kill["gb_per_s"] for kill in kills]
        _add_targets(result, source, min(kill["bytes"] for kill in kills), min(speeds), bandwidths)
    _check_peer_transfers(config, result, new_moves(), bandwidths)


async def _kill(session: DaemonSession, rank: int, source: str) -> float:
    if source == "checkpoint":  # only now, or the daemon could store new ones first
        session.delete_host_copies()
    return await kill_rank(session.daemon, rank)


async def run_peers(session: DaemonSession, result: PartResult, trials: int) -> None:
    """Measure transfers between peers by scaling. No process is killed, so this also works under MPS."""
    bandwidths, new_moves = await _measure_bandwidths(session.config, result), session.follow_log("experts_respread")
    await scenarios.run_scale(session, result, trials)
    _check_peer_transfers(session.config, result, new_moves(), bandwidths)


def _check_peer_transfers(
    config: DrillConfig, result: PartResult, moves: Sequence[Mapping[str, Any]], bandwidths: Mapping[str, float]
) -> None:
    size, speed = largest_transfer(moves, config.effective_ranks_per_gpu)
    result.figures |= {"bytes of the largest move between peers": size, "GB/s of a GPU from peer": speed}
    _add_targets(result, "peer", size, speed, bandwidths)


def _add_targets(result: PartResult, source: str, size: int, speed: float, bandwidths: Mapping[str, float]) -> None:
    result.bars.append(at_least(f"bytes from {source}", 1, size))
    if bandwidths:
        fraction = speed / bandwidths[source]
        result.bars.append(at_least(f"speed from {source} / raw bandwidth", MIN_BANDWIDTH_FRACTION, fraction))


def largest_transfer(moves: Sequence[Mapping[str, Any]], ranks_per_gpu: int) -> tuple[int, float]:
    """Return the bytes and GB/s per GPU of the largest respread in these log events, or the slowest among equals."""
    plans, sizes = defaultdict(list), Counter[int]()
    for move in moves:
        plans[move["serial"]].append({name: {"peer": move[name]} for name in ("gb_per_s", "seconds")})
        sizes[move["serial"]] += move["bytes"]
    max_size = max(sizes.values(), default=0)
    largest = (loads for serial, loads in plans.items() if sizes[serial] == max_size)
    return max_size, min((aggregate_bandwidth(loads, "peer", ranks_per_gpu)[1] for loads in largest), default=0.0)


def aggregate_bandwidth(loads: Sequence[Mapping[str, Any]], source: str, ranks_per_gpu: int) -> tuple[int, float]:
    """Return the bytes and the GB/s per GPU that came from `source`, given the ranks' log events of one recovery.

    The slowest rank sets the duration, because clients wait for it. Ranks on one GPU share its bandwidth.
    """
    sizes_gb = [load["gb_per_s"][source] * load["seconds"][source] for load in loads if load["gb_per_s"].get(source)]
    if not sizes_gb:
        return 0, 0.0
    slowest_s = max(load["seconds"].get(source, 0) for load in loads)  # including ranks that only send
    gpus = math.ceil(len(sizes_gb) / ranks_per_gpu)
    return round(sum(sizes_gb) * 1e9), round(sum(sizes_gb) / gpus / slowest_s, 2)


async def _measure_bandwidths(config: DrillConfig, result: PartResult) -> dict[str, float]:
    bandwidths = await _run_paths(config.model) if config.device == "cuda" and config.model is not None else {}
    result.figures["GB/s of the paths"] = bandwidths or "not measured without a GPU and --model"
    return bandwidths


async def _run_paths(model: str) -> dict[str, float]:
    """Run `bench.gpu.paths` while the daemon is idle, in a subprocess so that its GPU memory is freed afterwards."""
    with tempfile.NamedTemporaryFile(suffix=".json") as file:
        command = (sys.executable, "-m", "bench.gpu.paths", model, "--json", file.name)
        process = await asyncio.create_subprocess_exec(*command)
        try:
            status = await process.wait()
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        if status != 0:
            raise ElasticError(f"python -m bench.gpu.paths {model} exited with status {status}")
        return json.load(file)["gb_per_s"]
