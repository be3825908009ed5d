"""The data behind `/recoveries` and `/placement`."""

import asyncio
import json
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any

from elastic_daemon.controller.health_report import PlacementView, recovery_to_json
from elastic_daemon.controller.protocol import RecoveryKind, RecoveryReport
from elastic_daemon.telemetry.events import LineStore
from elastic_daemon.telemetry.metrics import MOVED_TOKEN_LABELS

MAX_RECOVERIES = 64
GAP_REPORT_DELAY_S = 0.5
"""The most by which the front end reports a gap after its end."""


class RecoveryHistory:
    """The latest recovery reports, oldest first.

    Ranks count the tokens of a moved request when it continues, which is after the recovery if its rank was lost, and
    before it in a drain. The incarnation that the request left links the two.
    """

    def __init__(self, store: LineStore | None = None) -> None:
        """Load the reports in `store`, and add all later ones to it."""
        self._store = store
        stored = () if store is None else map(json.loads, store.lines())
        rows = {(row["epoch"], row["ended"]): row for row in stored}  # the last version of each
        self._rows: deque[dict[str, Any]] = deque(sorted(rows.values(), key=lambda row: row["epoch"]), MAX_RECOVERIES)
        self._row_by_incarnation: dict[int, dict[str, Any]] = {}
        self._early_tokens: defaultdict[int, Counter[str]] = defaultdict(Counter)  # by incarnation

    def record(self, report: RecoveryReport, active: int, ended_at: float, lost: Iterable[int] = ()) -> None:
        """Add a recovery that ended at the Unix time `ended_at`, with `active` ranks and without the `lost` ones."""
        ended = datetime.fromtimestamp(ended_at, UTC).isoformat(timespec="milliseconds")
        tokens = Counter(dict.fromkeys(MOVED_TOKEN_LABELS, 0))
        row = {**recovery_to_json(report), "tokens": tokens, "active": active, "ended": ended}
        self._rows.append(row := row | {"fault": report.has_fault, "longest_wait_s": row["seconds"].get("total", 0)})
        oldest = self._rows[0]["epoch"]
        self._row_by_incarnation = {key: old for key, old in self._row_by_incarnation.items() if old["epoch"] >= oldest}
        for incarnation in lost:
            self._row_by_incarnation[incarnation] = row
            tokens.update(self._early_tokens.pop(incarnation, ()))
        self._save(row)

    def add_tokens(self, incarnation: int, tokens: Mapping[str, int]) -> None:
        """Add the tokens of requests that left `incarnation` to the recovery that removed it, or will."""
        if (row := self._row_by_incarnation.get(incarnation)) is None:
            return self._early_tokens[incarnation].update(tokens)
        row["tokens"].update(tokens)
        self._save(row)

    def add_wait(self, seconds: float, now: float) -> None:
        """Add a client's gap between tokens to the first recovery in it. A moved request can wait beyond the next."""
        began = now - seconds - GAP_REPORT_DELAY_S
        row = next((row for row in self._rows if datetime.fromisoformat(row["ended"]).timestamp() >= began), None)
        if row is not None and seconds > row["longest_wait_s"]:
            row["longest_wait_s"] = round(seconds, 4)
            self._save(row)

    def discard_tokens(self, incarnations: Iterable[int]) -> None:
        """Forget the tokens of ranks that stay in the group, because their drain was canceled."""
        for incarnation in incarnations:
            self._early_tokens.pop(incarnation, None)

    def _save(self, row: Mapping[str, Any]) -> None:
        if self._store is not None:
            self._store.append(json.dumps(row).encode())

    @property
    def latest(self) -> dict[str, dict[str, Any]]:
        """The `last_recovery`, `last_shrink`, `last_grow` and `last_fault` of `/health`, as far as they exist."""
        latest = {}
        for row in self._rows:
            report = {
                name: value for name, value in row.items() if name not in ("active", "ended", "fault", "longest_wait_s")
            }
            if row["fault"]:
                latest["last_fault"] = report | {name: row[name] for name in ("ended", "longest_wait_s")}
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
