"""The data behind `/recoveries` and `/placement`."""

from __future__ import annotations

import asyncio
import json
from collections import deque
from datetime import UTC, datetime
from typing import Any

from elastic_daemon.controller.health_report import PlacementView, recovery_to_json
from elastic_daemon.controller.protocol import RecoveryKind, RecoveryReport
from elastic_daemon.telemetry.events import LineStore

MAX_RECOVERIES = 64


class RecoveryHistory:
    """The latest recovery reports, oldest first."""

    def __init__(self) -> None:
        self._rows: deque[dict[str, Any]] = deque(maxlen=MAX_RECOVERIES)
        self._store: LineStore | None = None

    def attach_store(self, store: LineStore) -> None:
        """Load the stored reports, and store all later ones."""
        self._rows.extend(map(json.loads, store.lines()))
        self._store = store

    def record(self, report: RecoveryReport, active: int, ended_at: float) -> None:
        """Add a recovery that ended with `active` ranks at the Unix time `ended_at`."""
        ended = datetime.fromtimestamp(ended_at, UTC).isoformat(timespec="milliseconds")
        self._rows.append(row := {**recovery_to_json(report), "active": active, "ended": ended})
        if self._store is not None:
            self._store.append(json.dumps(row).encode())

    @property
    def latest(self) -> dict[str, dict[str, Any]]:
        """The `last_recovery`, `last_shrink` and `last_grow` fields of `/health`, as far as they exist."""
        latest = {}
        for row in self._rows:
            report = {name: value for name, value in row.items() if name not in ("active", "ended")}
            latest["last_recovery"] = report
            if row["kind"] in (RecoveryKind.SHRINK, RecoveryKind.GROW):
                latest[f"last_{row['kind']}"] = report
        return latest

    def to_json(self) -> list[dict[str, Any]]:
        return list(self._rows)


class PlacementCache:
    """Caches the encoded responses until the placement changes, which is rare."""

    def __init__(self) -> None:
        self._view: PlacementView | None = None
        self._bodies: dict[int | None, bytes] = {}

    async def get(self, view: PlacementView, layer: int | None) -> bytes:
        if not view.is_same(self._view):
            self._view, self._bodies = view, {}
        bodies = self._bodies
        if layer not in bodies:
            # For a large model, encoding would block the control loop for too long.
            bodies[layer] = await asyncio.to_thread(_encode_placement, view, layer)
        return bodies[layer]


def _encode_placement(view: PlacementView, layer: int | None) -> bytes:
    return json.dumps(view.to_json(layer), separators=(",", ":")).encode()
