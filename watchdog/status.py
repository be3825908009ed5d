"""The status file: what the watchdog knows, for `elastic-watchdog status`, and its sign of life for the daemon.

`watchdog.json` in the runtime directory, mode 0600, is replaced twice a second by the same loop that judges. So its
modification time is the watchdog's heartbeat: if it is older than `STATUS_STALE_S`, the watchdog is dead or hangs.
`pid` says which process wrote it; the file is removed at an orderly end.
"""

from __future__ import annotations

import contextlib
import json
import math
import time
from pathlib import Path
from typing import Any

from watchdog.errors import NotRunning
from watchdog.policy.state import write_atomically

STATUS_FILE_NAME = "watchdog.json"
STATUS_WRITE_INTERVAL_S = 0.5
STATUS_STALE_S = 3.0
STATUS_VERSION = 1
WRITE_FAILED_HINT = "the watchdog could not write what it knows; its log says why (status_not_written)"


def status_path(runtime_dir: Path) -> Path:
    return runtime_dir / STATUS_FILE_NAME


def write_status(runtime_dir: Path, status: dict[str, Any]) -> None:
    write_atomically(
        status_path(runtime_dir),
        json.dumps({"version": STATUS_VERSION, **status}, separators=(",", ":")).encode(),
        durable=False,
    )


def touch_status(runtime_dir: Path) -> None:
    """The sign of life of a watchdog that cannot write what it knows. An empty file needs no room on a disk."""
    with contextlib.suppress(OSError):
        status_path(runtime_dir).touch(0o600)


def status_age_s(runtime_dir: Path) -> float:
    """Since a watchdog last gave a sign of life there; infinite where none has."""
    try:
        return time.time() - status_path(runtime_dir).stat().st_mtime
    except OSError:
        return math.inf


def read_status(runtime_dir: Path) -> dict[str, Any]:
    """The file's contents with `age_s`. Raises NotRunning when there is none."""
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
    """One sentence: what is watched, and what is wrong."""
    gpus, ranks = status["gpus"], status["ranks"]
    wrong = [f"GPU {gpu['uuid']}: {gpu['verdict']} ({gpu['reason']})" for gpu in gpus if gpu["verdict"] != "ok"]
    wrong += [f"rank {rank['rank']}: {rank['verdict']} ({rank['reason']})" for rank in ranks if rank["verdict"] != "ok"]
    if status["driver"]["trouble"]:
        wrong.append(f"driver: {status['driver']['trouble']}")
    if not status["daemon"]["reachable"]:
        wrong.append("daemon not reachable")
    if unsaved := status.get("state_not_saved"):
        wrong.append(f"state not saved: {unsaved}")
    if unread := status.get("page_not_read"):
        wrong.append(unread)
    watching = f"watching {len(gpus)} GPUs and {len(ranks)} ranks, {_format_group(status)}, mode {status['mode']}"
    return "; ".join((watching, *wrong))


def render_status(status: dict[str, Any]) -> str:
    """For people: each GPU with verdict and evidence, each rank with its heartbeat."""
    age = status["age_s"]
    stale = f"  STALE: not written for {age:.0f} s, the watchdog is dead or hangs" if age > STATUS_STALE_S else ""
    lines = [f"watchdog pid {status['pid']}, mode {status['mode']}, {_format_group(status)}{stale}"]
    if (old_s := time.time() - status.get("written", math.inf)) > age + STATUS_STALE_S:
        lines.append(f"OLD: this is how things were {old_s:.0f} s ago: {WRITE_FAILED_HINT}")
    if unsaved := status.get("state_not_saved"):
        lines.append(f"NOT SAVED: a restart would forget new failures and quarantine: {unsaved}")
    if unread := status.get("page_not_read"):
        lines.append(f"NOT WATCHED: {unread}")
    driver = status["driver"]
    lines.append(
        f"driver {driver['version'] or 'not yet known'}{', ' + driver['trouble'] if driver['trouble'] else ''}"
    )
    for name, pids in driver["stuck"].items():
        lines += [f"  process {pid} is stuck in the kernel ({name})" for pid in pids]
    if not status["daemon"]["reachable"]:
        lines.append(f"daemon not reachable: {status['daemon']['error']}")
    lines.append("")
    lines.append(f"{'GPU':>3}  {'UUID':40}  {'VERDICT':<12}  {'TEMP':>5}  {'EVENTS':<8}  RANKS  EVIDENCE")
    for gpu in status["gpus"]:
        lines += _format_gpu(gpu)
    if not status["gpus"]:
        lines.append("     none")
    if status["ranks"]:
        lines.append("")
        lines.append(f"{'RANK':>4}  {'INC.':>4}  {'HEARTBEAT':<12}  {'PHASE':<10}  {'STEP':>9}  {'SILENT':>8}  VERDICT")
        lines += [_format_rank(rank) for rank in status["ranks"]]
    return "\n".join(lines)


def _format_group(status: dict[str, Any]) -> str:
    """Epochs count from 1: in 0, ranks are bound and start, and are no group yet."""
    if status["epoch"]:
        return f"epoch {status['epoch']}"
    return f"no group yet ({len(status['ranks'])} ranks bound)" if status["ranks"] else "no ranks bound"


def _format_gpu(gpu: dict[str, Any]) -> list[str]:
    index = "-" if gpu["index"] is None else gpu["index"]
    celsius = "-" if gpu["celsius"] is None else f"{gpu['celsius']} C"
    ranks = ",".join(map(str, gpu["ranks"])) or "-"
    first = gpu["reason"] or "-"
    if gpu["held"]:
        first += f" [held: {gpu['held']}]"
    unheard = "LET GO" if gpu.get("let_go") else "NOT YET" if gpu["present"] else "-"
    events = "heard" if gpu["listening"] else unheard
    lines = [f"{index:>3}  {gpu['uuid']:40}  {gpu['verdict']:<12}  {celsius:>5}  {events:<8}  {ranks:<5}  {first}"]
    others = [one["signal"] for one in gpu["evidence"] if one["signal"] != gpu["signal"]]
    if others:
        lines.append(f"{'':>5}also: {', '.join(others)}")
    if used_by := gpu.get("used_by"):
        lines.append(f"{'':>5}in use by processes that are no ranks: pid {', '.join(map(str, used_by))}")
    return lines


def _format_rank(rank: dict[str, Any]) -> str:
    silent = "-" if rank["silent_s"] is None else f"{rank['silent_s']:.1f} s"
    step = "-" if rank["step"] is None else rank["step"]
    verdict = rank["verdict"] + (f": {rank['reason']}" if rank["reason"] else "")
    if rank["held"]:
        verdict += f" [held: {rank['held']}]"
    if rank["nccl_error"]:
        verdict += f" [its NCCL: {rank['nccl_error']}]"
    return (
        f"{rank['rank']:>4}  {rank['incarnation']:>4}  {rank['finding']:<12}  {rank['phase'] or '-':<10}  {step:>9}  "
        f"{silent:>8}  {verdict}"
    )
