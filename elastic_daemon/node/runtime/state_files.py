"""JSON state files that survive a daemon restart: barred GPUs, their corruption, and the requested number of ranks.

Files are replaced atomically. A corrupt file is logged and moved aside, because losing state is better than not
serving. A supervisor that writes these files to a hung FUSE mount cannot be replaced.
"""

import json
import os
import socket
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import structlog

from elastic_daemon.controller.protocol import Incident
from elastic_daemon.node.runtime.rank_files import try_unlink
from elastic_daemon.settings.schema import AutoscaleMode, Settings
from watchdog.policy.state import move_corrupt_file, write_atomically
from watchdog.system.clock import describe_clock, measure_step_s, shift_from, to_monotonic, to_steady

log = structlog.get_logger(__name__)

STATE_VERSION = 1
BARRED_FILE_NAME = "barred-gpus.json"
INCIDENTS_FILE_NAME = "corruption.json"
TARGET_FILE_NAME = "target.json"


def load_state[T](path: Path, log_prefix: str, parse: Callable[[Mapping[str, Any]], T]) -> T | None:
    """Return the parsed file, or None if it is missing, unreadable or corrupt.

    `parse` rejects the content by raising ValueError, LookupError, TypeError or AttributeError.
    """
    try:
        body = json.loads(path.read_bytes())
        if body["version"] != STATE_VERSION:
            raise ValueError(f"version {body['version']!r} instead of {STATE_VERSION}")
        return parse(body)
    except FileNotFoundError:
        return None
    except OSError as error:
        log.warning(f"{log_prefix}_unreadable", file=str(path), error=error.strerror)
        return None
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        log.warning(f"{log_prefix}_corrupt", **move_corrupt_file(path, error))
        return None


def save_state(path: Path, *, durable: bool = True, **fields: Any) -> None:
    """Write a state file. Raise OSError."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    contents = json.dumps({"version": STATE_VERSION, **fields, "at": time.time()}).encode()
    write_atomically(path, contents, durable=durable)


def load_barred(settings: Settings) -> dict[str, str]:
    """Return the reason for each barred GPU, by UUID."""
    return load_state(barred_path(settings), "barred_gpus", _parse_barred) or {}


def save_barred(settings: Settings, barred: Mapping[str, str], previous: Mapping[str, str] | None = None) -> None:
    """Store the barred GPUs. With `previous`, apply only the changes, because other daemons may share the file."""
    path = barred_path(settings)
    if previous is not None and os.path.isfile(path):
        stored = load_state(path, "barred_gpus", _parse_barred)
        if stored is not None:
            kept = {gpu: reason for gpu, reason in stored.items() if gpu in barred or gpu not in previous}
            barred = kept | {gpu: reason for gpu, reason in barred.items() if previous.get(gpu) != reason}
    save_state(path, barred=dict(barred))


def barred_path(settings: Settings) -> Path:
    return settings.effective_state_dir / BARRED_FILE_NAME


def _parse_barred(body: Mapping[str, Any]) -> dict[str, str]:
    barred = body["barred"]
    if not all(isinstance(text, str) and text for pair in barred.items() for text in pair):
        raise ValueError("GPU UUIDs and reasons must be non-empty strings")
    return dict(barred)


def load_incidents(settings: Settings) -> tuple[Incident, ...]:
    def parse(body: Mapping[str, Any]) -> tuple[Incident, ...]:
        stored, shift = msgspec.convert(body["incidents"], tuple[Incident, ...]), shift_from(body.get("clock"))
        return tuple(replace(one, at=round(to_monotonic(one.at + shift), 3)) for one in stored)

    return load_state(incidents_path(settings), "incidents", parse) or ()


def save_incidents(settings: Settings, incidents: Collection[Incident], gpus: Collection[str | None]) -> None:
    """Replace the incidents of these `gpus`, because other daemons may share the file."""
    others = [one for one in load_incidents(settings) if one.gpu not in gpus]
    step_s = measure_step_s()
    stored = [asdict(replace(one, at=to_steady(one.at) + step_s)) for one in (*others, *incidents)]
    save_state(incidents_path(settings), incidents=stored, clock=describe_clock(step_s))


def incidents_path(settings: Settings) -> Path:
    return settings.effective_state_dir / INCIDENTS_FILE_NAME


@dataclass(frozen=True)
class StartTarget:
    """The number of ranks to start with, and the event that explains it if a stored target was involved."""

    target: int
    event: str | None
    fields: Mapping[str, Any]


def load_target(settings: Settings) -> int | None:
    """Return this deployment's stored target, if any. `--reset-target` deletes it instead."""
    path = target_path(settings)
    if settings.reset_target:
        try_unlink(path)
        return None
    return load_state(path, "target", partial(_parse_target, settings=settings))


def save_target(settings: Settings, target: int) -> None:
    save_state(target_path(settings), target=target, host=socket.gethostname(), command=_deployment_key(settings))


def target_path(settings: Settings) -> Path:
    return settings.effective_state_dir / TARGET_FILE_NAME


def choose_start_target(settings: Settings, stored: int | None, min_ranks: int, max_ranks: int) -> StartTarget:
    """Prefer the stored target to `--data-parallel-size`, unless it is out of range or the load sets the size."""
    configured = settings.data_parallel_size
    if stored is None:
        return StartTarget(configured, "target_reset" if settings.reset_target else None, {"target": configured})
    fields = {"stored": stored, "data_parallel_size": configured}
    if settings.autoscale is AutoscaleMode.ON:
        return StartTarget(
            configured, "target_ignored", {"target": configured, **fields, "reason": "autoscaling is on"}
        )
    if not min_ranks <= stored <= max_ranks:
        reason = f"the stored target is not between {min_ranks} and {max_ranks}"
        return StartTarget(configured, "target_ignored", {"target": configured, **fields, "reason": reason})
    return StartTarget(stored, "target_restored", {"target": stored, **fields})


def _deployment_key(settings: Settings) -> list[object]:
    return [settings.model, settings.data_parallel_size]


def _parse_target(body: Mapping[str, Any], settings: Settings) -> int | None:
    target = body["target"]
    if type(target) is not int or target < 1:
        raise ValueError(f"target {target!r} is not a positive integer")
    # A cluster's jobs may share a home directory. The hostname alone is not enough: each container gets a new one.
    host, command = socket.gethostname(), _deployment_key(settings)
    if settings.state_dir is None and body.get("host", host) != host and body.get("command", command) != command:
        log.info("target_of_another_deployment", host=body["host"], stored=target)
        return None
    if body.get("command", command)[-1] != settings.data_parallel_size:  # the operator has chosen another size since
        return None
    return target
