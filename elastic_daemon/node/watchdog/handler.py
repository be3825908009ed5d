"""The request bodies and handlers for the watchdog protocol (docs/watchdog.md)."""

from __future__ import annotations

import secrets
import time
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from pydantic import BaseModel, ConfigDict, Field, model_validator

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import gpu_node
from elastic_daemon.controller.membership import ALIVE_STATES
from elastic_daemon.node.watchdog.gpus import GpuAllowList, GpuListing, ListedGpu
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.telemetry.metrics import Metrics
from watchdog.heartbeat.writer import page_path

_NOT_CONFIGURED = "the daemon is not configured yet; retry later"
MAX_SEEN_VERDICT_IDS = 4096
MAX_VERDICT_AGE_S = 60.0  # a greater age is not part of the recovery time: the clock was set, or delivery was delayed
EXIT_ATTRIBUTION_WINDOW_S = 60.0  # a verdict on a GPU explains the rank exits on it within this time

RankBindings = Mapping[p.Identity, tuple[tuple[str, ...], tuple[int, ...]]]  # the GPUs and pids of each live rank


class _Body(BaseModel):
    model_config = ConfigDict(frozen=True, extra="ignore")


class VerdictBody(_Body):
    """A verdict on a `gpu`, or on a `rank` and `incarnation`."""

    id: str = Field(min_length=1, max_length=200)
    gpu: str | None = Field(None, min_length=1, max_length=200)
    rank: int | None = None
    incarnation: int | None = None
    epoch: int
    verdict: p.VerdictKind
    signal: str | None = Field(None, max_length=100)
    reason: str = Field("", max_length=2000)
    act: bool
    of_host: bool | None = None
    held: str | None = Field(None, max_length=1000)
    at: float
    evidence: tuple[dict[str, Any], ...] = ()

    @model_validator(mode="after")
    def _check_single_target(self) -> VerdictBody:
        if (self.gpu is None) == (self.rank is None) or (self.rank is None) != (self.incarnation is None):
            raise ValueError("expected either gpu, or rank and incarnation")
        if self.of_host and self.gpu is None:
            raise ValueError("of_host requires gpu")
        return self

    @property
    def subject(self) -> str:
        return self.gpu if self.gpu is not None else f"rank {self.rank}, incarnation {self.incarnation}"

    @property
    def description(self) -> str:
        """A summary such as "xid 79: GPU has fallen off the bus"."""
        text = ": ".join(filter(None, ((self.signal or "").replace(":", " "), self.reason))) or self.verdict.value
        return f"{text} [{self.held}]" if self.held else text


class GpuBody(_Body):
    uuid: str = Field(min_length=1, max_length=200)
    index: int | None = Field(None, ge=0)
    slot: str | None = Field(None, min_length=1, max_length=100)
    fit: bool
    reason: str = Field("", max_length=2000)
    verdict: p.VerdictKind


class GpusBody(_Body):
    gpus: tuple[GpuBody, ...] = Field(max_length=1024)

    @model_validator(mode="after")
    def _check_unique_uuids(self) -> GpusBody:
        if len({gpu.uuid for gpu in self.gpus}) < len(self.gpus):
            raise ValueError("a uuid is listed twice")
        return self


class StandstillBody(_Body):
    epoch: int
    reason: str = Field(min_length=1, max_length=2000)
    patience_s: float = Field(default=0.0, ge=0, allow_inf_nan=False)


class ReportRejected(Exception):
    """A report is refused with the HTTP `status`."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class SupervisorInterface(Protocol):
    events: EventLog
    metrics: Metrics

    def snapshot(self) -> p.HealthSnapshot | None: ...

    @property
    def rank_pids(self) -> Mapping[p.Identity, tuple[int, ...]]: ...

    @property
    def min_ranks(self) -> int: ...

    def dispatch_event(self, event: p.Event) -> None: ...

    def clear_suspicion(self, incarnation: int) -> None:
        """Stop suspecting this rank's requests of having crashed it, because its GPU explains the exit."""


@dataclass(frozen=True)
class HandlerSnapshot:
    released: Mapping[str, float]
    slots: Mapping[str, str]


class BaseWatchdogHandler:
    """The handling of bindings and GPU lists that the supervisor and the agents share."""

    def __init__(self, allowed: GpuAllowList, events: EventLog) -> None:
        self._allowed = allowed
        self._events = events
        self._instance_id = secrets.token_hex(8)
        self._released: dict[str, float] = {}  # wall-clock time of each GPU's last release
        self._slots: dict[str, str] = {}  # PCI addresses, which a new watchdog cannot query from a hung GPU
        self._flagged: list[str | p.Identity] = []  # targets whose last verdict from this node's watchdog was not `ok`

    def initialize(self, listing: GpuListing) -> tuple[str, ...] | None:
        """Record the GPUs found at startup, and return the result of `GpuAllowList.initialize`."""
        self._record_slots(listing.gpus)
        if listing.unreadable:
            self._events.record("gpus_unread", {"gpus": listing.unreadable})
        return self._allowed.initialize(listing.gpus)

    def release_gpu(self, uuid: str) -> None:
        """Record an operator's release. The watchdog reads it from the bindings and clears the history up to now."""
        self._released[uuid] = time.time()

    def _track_verdict(self, verdict: VerdictBody) -> None:
        """Remember verdicts other than `ok`, so that a restarted watchdog can retract them."""
        target = verdict.gpu or (verdict.rank or 0, verdict.incarnation or 0)
        self._flagged = [other for other in self._flagged if other != target]
        if verdict.verdict is not p.VerdictKind.OK:
            self._flagged.append(target)

    def _record_slots(self, gpus: Iterable[ListedGpu]) -> None:
        self._slots.update((gpu.uuid, gpu.slot) for gpu in gpus if gpu.uuid is not None and gpu.slot is not None)

    def _filter_allowed(self, body: GpusBody) -> tuple[p.GpuSeen, ...]:
        listed = [ListedGpu(-1 if gpu.index is None else gpu.index, gpu.uuid, gpu.slot) for gpu in body.gpus]
        self._record_slots(listed)
        allowed = {gpu.uuid for gpu in self._allowed.filter(listed)}
        for gpu in listed:
            if gpu.uuid not in allowed and self._allowed.record_foreign(gpu):
                self._events.record("gpu_not_ours", {"gpu": gpu.uuid, "slot": gpu.slot})
        return tuple(p.GpuSeen(gpu.uuid, gpu.fit, gpu.reason) for gpu in body.gpus if gpu.uuid in allowed)

    def _build_bindings(
        self, ranks: RankBindings, epoch: int, min_ranks: int, runtime_dir: Path | None
    ) -> dict[str, Any]:
        """Build the body of `GET /watchdog/bindings`. Without `runtime_dir`, it names no heartbeat pages."""
        rows = []
        for (rank, incarnation), (gpus, pids) in ranks.items():
            local = [{"gpu": gpu, "slot": self._slots.get(gpu)} for gpu in dict.fromkeys(gpus) if not gpu_node(gpu)]
            rows.append(
                {
                    "rank": rank,
                    "incarnation": incarnation,
                    **(local[0] if local else {"gpu": None, "slot": None}),
                    "gpus": local,
                    "pids": list(pids),
                    "heartbeat": None if runtime_dir is None else str(page_path(runtime_dir, incarnation)),
                }
            )
        self._flagged = [target for target in self._flagged if isinstance(target, str) or target in ranks]
        return {
            "instance": self._instance_id,
            "epoch": epoch,
            "min_ranks": min_ranks,
            "ranks": rows,
            "released": dict(self._released),
            **({"doubted": list(self._flagged)} if self._flagged else {}),
        }


class SupervisorWatchdogHandler(BaseWatchdogHandler):
    """Validates the watchdog's reports and passes them to the controller."""

    def __init__(self, supervisor: SupervisorInterface, runtime_dir: Path, allowed: GpuAllowList | None = None) -> None:
        super().__init__(allowed or GpuAllowList(None), supervisor.events)
        self._supervisor = supervisor
        self._runtime_dir = runtime_dir
        self._seen_ids: deque[str] = deque(maxlen=MAX_SEEN_VERDICT_IDS)
        self._exits: list[tuple[float, int, tuple[str, ...]]] = []  # time, incarnation and GPUs

    @property
    def saved_state(self) -> HandlerSnapshot:
        return HandlerSnapshot(dict(self._released), dict(self._slots))

    @saved_state.setter
    def saved_state(self, snapshot: HandlerSnapshot) -> None:
        self._released.update(snapshot.released)
        self._slots.update(snapshot.slots)

    def bindings(self) -> dict[str, Any]:
        snapshot = self._supervisor.snapshot()
        pids = self._supervisor.rank_pids
        bound = {identity: (gpus, pids.get(identity, ())) for identity, gpus in _live_ranks(snapshot).items()}
        epoch = 0 if snapshot is None else snapshot.epoch
        return self._build_bindings(bound, epoch, self._supervisor.min_ranks, self._runtime_dir)

    def release_gpu(self, uuid: str) -> None:
        super().release_gpu(uuid)
        self._supervisor.events.record("gpu_released", {"gpu": uuid})
        self._supervisor.dispatch_event(p.GpuReleased(uuid))

    def on_gpus(self, body: GpusBody) -> None:
        if self._supervisor.snapshot() is None:
            raise ReportRejected(503, _NOT_CONFIGURED)
        self._supervisor.dispatch_event(p.GpusSeen(self._filter_allowed(body)))

    def on_rank_exit(self, incarnation: int, gpus: tuple[str, ...]) -> None:
        """Remember a rank's exit or failure, which a later verdict on one of its GPUs may explain."""
        self._exits = [*self._recent_exits(), (time.monotonic(), incarnation, gpus)]

    def _recent_exits(self) -> list[tuple[float, int, tuple[str, ...]]]:
        since = time.monotonic() - EXIT_ATTRIBUTION_WINDOW_S
        return [entry for entry in self._exits if entry[0] >= since]

    def on_verdict(self, verdict: VerdictBody, *, from_agent: bool = False) -> None:
        """Dispatch a verdict once per ID, or raise ReportRejected.

        A verdict `from_agent` belongs to another node's watchdog, so this node's watchdog must not retract it.
        """
        if verdict.id in self._seen_ids:
            return
        snapshot = self._supervisor.snapshot()
        epoch = 0 if snapshot is None else snapshot.epoch
        if verdict.epoch != epoch:
            raise ReportRejected(409, f"the verdict is for epoch {verdict.epoch}, not {epoch}; read the bindings again")
        if verdict.act and verdict.verdict.acts and snapshot is None:
            raise ReportRejected(503, _NOT_CONFIGURED)
        ranks = tuple(
            identity
            for identity, gpus in _live_ranks(snapshot).items()
            if verdict.gpu in gpus or identity == (verdict.rank, verdict.incarnation)
        )
        if verdict.gpu is None and not ranks:
            raise ReportRejected(404, f"rank {verdict.rank} has no live incarnation {verdict.incarnation}")
        self._seen_ids.append(verdict.id)
        self._record_verdict(verdict)
        if not from_agent:
            self._track_verdict(verdict)
        issued_at = time.monotonic() - min(max(0.0, time.time() - verdict.at), MAX_VERDICT_AGE_S)
        event = p.TelemetryVerdict(
            verdict.subject, ranks, verdict.verdict, verdict.act, verdict.description, issued_at, bool(verdict.of_host)
        )
        if event.about_gpu and snapshot is not None:
            # `ranks` is not enough: the crash, and even the restart, may have come before the verdict.
            exited = {incarnation for _, incarnation, gpus in self._recent_exits() if verdict.gpu in gpus}
            current = {rank.incarnation for rank in snapshot.ranks if verdict.gpu in rank.gpus}
            for incarnation in sorted(exited | current):
                self._supervisor.clear_suspicion(incarnation)
        self._supervisor.dispatch_event(event)

    def on_standstill(self, body: StandstillBody) -> None:
        self._supervisor.dispatch_event(p.Standstill(body.epoch, body.reason, body.patience_s))

    def _record_verdict(self, verdict: VerdictBody) -> None:
        self._supervisor.metrics.record_verdict(verdict.signal or "none", verdict.verdict.value)
        fields = verdict.model_dump(mode="json", exclude_none=True, exclude={"id", "epoch", "at"})
        self._supervisor.events.record("verdict", {"epoch": verdict.epoch, **fields})


def _live_ranks(snapshot: p.HealthSnapshot | None) -> dict[p.Identity, tuple[str, ...]]:
    """Return the GPUs of each live rank."""
    ranks = () if snapshot is None else snapshot.ranks
    return {(rank.rank, rank.incarnation): rank.gpus for rank in ranks if rank.state in ALIVE_STATES}
