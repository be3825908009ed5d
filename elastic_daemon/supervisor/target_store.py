"""The number of ranks that an operator has asked for, over restarts of the daemon."""

from __future__ import annotations

import socket
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import structlog

from elastic_daemon.host.rank_files import discard
from elastic_daemon.host.state_file import load, store
from elastic_daemon.settings.settings import Settings

log = structlog.get_logger(__name__)

FILE_NAME = "target.json"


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
        discard(path)
        return None
    return load(path, "target", partial(_parse, settings=settings))


def store_target(settings: Settings, target: int) -> None:
    """On disk when this returns. Raises OSError."""
    store(target_path(settings), target=target, host=socket.gethostname(), command=_command(settings))


def target_path(settings: Settings) -> Path:
    return settings.effective_state_dir / FILE_NAME


def start_target(settings: Settings, stored: int | None, min_ranks: int, max_ranks: int) -> StartTarget:
    """A stored target beats `--data-parallel-size`, unless it cannot be served any more."""
    asked = settings.data_parallel_size
    if stored is None:
        return StartTarget(asked, "target_reset" if settings.reset_target else None, {"target": asked})
    fields = {"stored": stored, "data_parallel_size": asked}
    if not min_ranks <= stored <= max_ranks:
        reason = f"it is not within {min_ranks} and {max_ranks}"
        return StartTarget(asked, "target_ignored", {"target": asked, **fields, "reason": reason})
    return StartTarget(stored, "target_restored", {"target": stored, **fields})


def _command(settings: Settings) -> list[object]:
    return [settings.model, settings.data_parallel_size]


def _parse(body: Mapping[str, Any], settings: Settings) -> int | None:
    target = body["target"]
    if type(target) is not int or target < 1:
        raise ValueError(f"target {target!r} is no number of ranks")
    # All jobs of a cluster may have one home. The name of the host alone does not tell: a container gets a new one.
    here, command = socket.gethostname(), _command(settings)
    if settings.state_dir is None and body.get("host", here) != here and body.get("command", command) != command:
        log.info("target_of_another_deployment", host=body["host"], stored=target)
        return None
    return target
