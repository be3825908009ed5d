"""The number of ranks that an operator has asked for, over restarts of the daemon.

GPUs on which ranks kept failing to start, over restarts of the daemon: only an operator forgives them.

Small JSON files in the state directory: what must outlive a restart of the daemon.

One is replaced as a whole: whoever reads it after a crash finds the old or the new one. One that cannot be read is put
aside, with a line in the log: forgetting is better than not serving.
"""

from __future__ import annotations

import json
import os
import socket
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import structlog

from elastic_daemon.process.rank_files import try_unlink
from elastic_daemon.settings.schema import Settings
from watchdog.policy.state import move_corrupt_file, write_atomically

T = TypeVar("T")

log = structlog.get_logger(__name__)

STATE_VERSION = 1


def load_state(path: Path, log_prefix: str, parse: Callable[[Mapping[str, Any]], T]) -> T | None:
    """None: there is none, or none that can be read. `what`: its name in the log.

    `parse` may raise ValueError, KeyError, TypeError and AttributeError.
    """
    try:
        return parse(_parse_versioned(path.read_bytes()))
    except FileNotFoundError:
        return None
    except OSError as error:
        log.warning(f"{log_prefix}_unreadable", file=str(path), error=error.strerror)
        return None
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        log.warning(f"{log_prefix}_corrupt", **move_corrupt_file(path, error))
        return None


def save_state(path: Path, **fields: Any) -> None:
    """On disk when this returns. Raises OSError."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_atomically(path, json.dumps({"version": STATE_VERSION, **fields, "at": time.time()}).encode())


def _parse_versioned(text: bytes) -> Mapping[str, Any]:
    body = json.loads(text)
    if body["version"] != STATE_VERSION:
        raise ValueError(f"version {body['version']!r} instead of {STATE_VERSION}")
    return body


BARRED_FILE_NAME = "barred-gpus.json"


def load_barred(settings: Settings) -> dict[str, str]:
    """UUID -> why, as it was stored last; empty where nothing readable was."""
    return load_state(barred_path(settings), "barred_gpus", _parse_barred) or {}


def save_barred(settings: Settings, barred: Mapping[str, str], previous: Mapping[str, str] | None = None) -> None:
    """On disk when this returns. Raises OSError.

    `before`: only what differs from that is changed, for other daemons may share the file.
    """
    path = barred_path(settings)
    if (
        previous is not None
        and os.path.isfile(path)
        and (there := load_state(path, "barred_gpus", _parse_barred)) is not None
    ):
        kept = {gpu: why for gpu, why in there.items() if gpu in barred or gpu not in previous}
        barred = kept | {gpu: why for gpu, why in barred.items() if previous.get(gpu) != why}
    save_state(path, barred=dict(barred))


def barred_path(settings: Settings) -> Path:
    return settings.effective_state_dir / BARRED_FILE_NAME


def _parse_barred(body: Mapping[str, Any]) -> dict[str, str]:
    barred = body["barred"]
    if not all(isinstance(text, str) and text for pair in barred.items() for text in pair):
        raise ValueError("GPUs and reasons are texts")
    return dict(barred)


TARGET_FILE_NAME = "target.json"


@dataclass(frozen=True)
class StartTarget:
    """How many ranks to start with; `event` and `fields` say why where an operator's order plays a part in it."""

    target: int
    event: str | None
    fields: Mapping[str, Any]


def load_target(settings: Settings) -> int | None:
    """What was stored last. None: nothing, or nothing readable or of this deployment, or `--reset-target` has just
    discarded it."""
    path = target_path(settings)
    if settings.reset_target:
        try_unlink(path)
        return None
    return load_state(path, "target", partial(_parse_target, settings=settings))


def save_target(settings: Settings, target: int) -> None:
    """On disk when this returns. Raises OSError."""
    save_state(target_path(settings), target=target, host=socket.gethostname(), command=_deployment_key(settings))


def target_path(settings: Settings) -> Path:
    return settings.effective_state_dir / TARGET_FILE_NAME


def choose_start_target(settings: Settings, stored: int | None, min_ranks: int, max_ranks: int) -> StartTarget:
    """A stored target beats `--data-parallel-size`, unless it cannot be served any more."""
    asked = settings.data_parallel_size
    if stored is None:
        return StartTarget(asked, "target_reset" if settings.reset_target else None, {"target": asked})
    fields = {"stored": stored, "data_parallel_size": asked}
    if not min_ranks <= stored <= max_ranks:
        reason = f"it is not within {min_ranks} and {max_ranks}"
        return StartTarget(asked, "target_ignored", {"target": asked, **fields, "reason": reason})
    return StartTarget(stored, "target_restored", {"target": stored, **fields})


def _deployment_key(settings: Settings) -> list[object]:
    return [settings.model, settings.data_parallel_size]


def _parse_target(body: Mapping[str, Any], settings: Settings) -> int | None:
    target = body["target"]
    if type(target) is not int or target < 1:
        raise ValueError(f"target {target!r} is no number of ranks")
    # All jobs of a cluster may have one home. The name of the host alone does not tell: a container gets a new one.
    here, command = socket.gethostname(), _deployment_key(settings)
    if settings.state_dir is None and body.get("host", here) != here and body.get("command", command) != command:
        log.info("target_of_another_deployment", host=body["host"], stored=target)
        return None
    return target
