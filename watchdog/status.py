"""The status file `watchdog.json`, which `elastic-watchdog status` displays.

The monitor loop rewrites the file twice a second, so its modification time is also the watchdog's heartbeat: a file
older than `STATUS_STALE_S` means that the watchdog is dead or hung. A graceful shutdown removes the file.
"""

import contextlib
import json
import math
import os
from pathlib import Path
from typing import Any

from watchdog.errors import NotRunning
from watchdog.policy.state import write_atomically
from watchdog.system.clock import describe_clock, measure_step_s, shift_from, steady_time
from watchdog.system.terminal import escape_controls

STATUS_FILE_NAME = "watchdog.json"
STATUS_WRITE_INTERVAL_S = 0.5
STATUS_STALE_S = 3.0
STATUS_VERSION = 1
WRITE_FAILED_HINT = "the watchdog could not write its status; see status_not_written in its log"


def status_path(runtime_dir: Path) -> Path:
    return runtime_dir / STATUS_FILE_NAME


def write_status(runtime_dir: Path, status: dict[str, Any]) -> None:
    body = {"version": STATUS_VERSION, **status, "clock": describe_clock(measure_step_s())}
    contents = json.dumps(body, separators=(",", ":")).encode()
    write_atomically(status_path(runtime_dir), contents, durable=False)


def touch_status(runtime_dir: Path) -> None:
    """Update the heartbeat without writing the status. This works on a full disk, even if it creates the file."""
    with contextlib.suppress(OSError):
        (path := status_path(runtime_dir)).touch(0o600)
        os.utime(path, (steady_time() - _read_shift(path),) * 2)


def _read_shift(path: Path) -> float:
    """Return what converts the file's modification time to `steady_time`. Raise OSError."""
    try:
        return shift_from(json.loads(path.read_bytes())["clock"])
    except (ValueError, KeyError, TypeError):
        return shift_from(None)


def status_age_s(runtime_dir: Path) -> float:
    """Return the time since the last heartbeat, or infinity if there is no status file."""
    try:
        path = status_path(runtime_dir)
        return steady_time() - (path.stat().st_mtime + _read_shift(path))
    except OSError:
        return math.inf


def read_status(runtime_dir: Path) -> dict[str, Any]:
    """Return the status with an added `age_s`. Raise NotRunning if the file is missing or unreadable."""
    path = status_path(runtime_dir)
    try:
        age = status_age_s(runtime_dir)
        if not (contents := path.read_bytes()):
            raise NotRunning(f"{path} is empty: {WRITE_FAILED_HINT}")
        status: dict[str, Any] = json.loads(contents)
    except FileNotFoundError as error:
        raise NotRunning(f"no watchdog in {runtime_dir}: start one with `elastic-watchdog run`") from error
    except (OSError, ValueError) as error:
        raise NotRunning(f"{path}: {error}") from error
    return {**status, "age_s": round(max(0.0, age), 2)}


def summarize_status(status: dict[str, Any]) -> str:
    """Return a one-line summary of what is monitored and of all problems."""
    gpus, ranks = status["gpus"], status["ranks"]
    parts = [f"watching {len(gpus)} GPUs and {len(ranks)} ranks, {_format_group(status)}, mode {status['mode']}"]
    parts += [f"GPU {gpu['uuid']}: {gpu['verdict']} ({gpu['reason']})" for gpu in gpus if gpu["verdict"] != "ok"]
    parts += [f"rank {rank['rank']}: {rank['verdict']} ({rank['reason']})" for rank in ranks if rank["verdict"] != "ok"]
    if status["driver"]["trouble"]:
        parts.append(f"driver: {status['driver']['trouble']}")
    if not status["daemon"]["reachable"]:
        parts.append("daemon not reachable")
    if save_error := status.get("state_not_saved"):
        parts.append(f"state not saved: {save_error}")
    if page_error := status.get("page_not_read"):
        parts.append(page_error)
    return "; ".join(parts)


def render_status(status: dict[str, Any]) -> str:
    """Format the status as text, with one table of GPUs and one of ranks."""
    age = status["age_s"]
    stale = f"  STALE: not written for {age:.0f} s, the watchdog is dead or hung" if age > STATUS_STALE_S else ""
    lines = [f"watchdog pid {status['pid']}, mode {status['mode']}, {_format_group(status)}{stale}"]
    written_at = status.get("written", math.inf) + shift_from(status.get("clock"))
    if (content_age_s := steady_time() - written_at) > age + STATUS_STALE_S:
        lines.append(f"OLD: this status is from {content_age_s:.0f} s ago: {WRITE_FAILED_HINT}")
    if save_error := status.get("state_not_saved"):
        lines.append(f"NOT SAVED: a restart would lose new failures and quarantines: {save_error}")
    if page_error := status.get("page_not_read"):
        lines.append(f"NOT WATCHED: {page_error}")
    driver = status["driver"]
    if has_gpus := status.get("has_gpus", True):
        lines.append(", ".join(filter(None, (f"driver {driver['version'] or 'not yet known'}", driver["trouble"]))))
    else:
        lines.append("this node has no GPUs: run this on the worker node that `elastic-daemon status` names for a rank")
    for name, pids in driver["stuck"].items():
        lines += [f"  process {pid} is stuck in the kernel ({name})" for pid in pids]
    if not status["daemon"]["reachable"]:
        lines.append(f"daemon not reachable: {status['daemon']['error']}")
    if has_gpus:
        lines += ["", f"{'GPU':>3}  {'UUID':40}  {'VERDICT':<12}  {'TEMP':>5}  {'EVENTS':<8}  RANKS  EVIDENCE"]
        lines += [line for gpu in status["gpus"] for line in _format_gpu(gpu)] or ["     none"]
    if status["ranks"]:
        lines += ["", f"RANK  INC.  {'HEARTBEAT':<12}  {'PHASE':<10}  {'STEP':>9}  {'SILENT':>8}  VERDICT"]
        lines += [_format_rank(rank) for rank in status["ranks"]]
    return "\n".join(map(escape_controls, lines))


def _format_group(status: dict[str, Any]) -> str:
    if status["epoch"]:  # in epoch 0, the ranks are still starting
        return f"epoch {status['epoch']}"
    return f"no group yet ({len(status['ranks'])} ranks bound)" if status["ranks"] else "no ranks bound"


def _format_gpu(gpu: dict[str, Any]) -> list[str]:
    index = "-" if gpu["index"] is None else gpu["index"]
    celsius = "-" if gpu["celsius"] is None else f"{gpu['celsius']} C"
    ranks = ",".join(map(str, gpu["ranks"])) or "-"
    reason = (gpu["reason"] or "-") + (f" [held: {gpu['held']}]" if gpu["held"] else "")
    events = "watched" if gpu["listening"] else "LET GO" if gpu.get("let_go") else "NOT YET" if gpu["present"] else "-"
    lines = [f"{index:>3}  {gpu['uuid']:40}  {gpu['verdict']:<12}  {celsius:>5}  {events:<8}  {ranks:<5}  {reason}"]
    if other_signals := [item["signal"] for item in gpu["evidence"] if item["signal"] != gpu["signal"]]:
        lines.append(f"     also: {', '.join(other_signals)}")
    if remedy := gpu.get("remedy"):
        lines.append(f"     {remedy}")
    if used_by := gpu.get("used_by"):
        lines.append(f"     in use by other processes: pid {', '.join(map(str, used_by))}")
    return lines


def _format_rank(rank: dict[str, Any]) -> str:
    silent = "-" if rank["silent_s"] is None else f"{rank['silent_s']:.1f} s"
    step = "-" if rank["step"] is None else rank["step"]
    verdict = rank["verdict"] + (f": {rank['reason']}" if rank["reason"] else "")
    if rank["held"]:
        verdict += f" [held: {rank['held']}]"
    if rank["nccl_error"]:
        verdict += f" [NCCL: {rank['nccl_error']}]"
    return (
        f"{rank['rank']:>4}  {rank['incarnation']:>4}  {rank['finding']:<12}  {rank['phase'] or '-':<10}  {step:>9}  "
        f"{silent:>8}  {verdict}"
    )
