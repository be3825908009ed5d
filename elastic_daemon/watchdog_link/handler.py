"""Where the watchdog and the daemon meet: bindings to give, verdicts to take in."""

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
from elastic_daemon.controller.gpu_pool import gpu_node
from elastic_daemon.controller.membership import ALIVE_STATES
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.telemetry.metrics import Metrics
from elastic_daemon.watchdog_link.gpus import GpuAllowList, GpuListing, ListedGpu
from watchdog.heartbeat.writer import page_path

MAX_SEEN_VERDICT_IDS = 4096
MAX_VERDICT_AGE_S = 60.0
"""An older time of judgement is no part of a recovery: clocks were set, or the verdict waited for somebody."""

EXIT_ATTRIBUTION_WINDOW_S = 60.0
"""For so long after the end of a rank, a verdict on its GPU explains that end. The next process starts much sooner."""

RankBindings = Mapping[p.Identity, tuple[tuple[str, ...], tuple[int, ...]]]
"""Who lives, on which GPUs, with which processes."""


class VerdictBody(BaseModel):
    """A verdict as it comes (docs/watchdog.md). `gpu`, or `rank` with `incarnation`."""

    model_config = ConfigDict(frozen=True, extra="ignore")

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
            raise ValueError("of_host is for a verdict on a gpu")
        return self

    @property
    def subject(self) -> str:
        return self.gpu if self.gpu is not None else f"rank {self.rank}, incarnation {self.incarnation}"

    @property
    def description(self) -> str:
        """For people: 'xid 79: GPU has fallen off the bus'."""
        said = ": ".join(part for part in ((self.signal or "").replace(":", " "), self.reason) if part)
        return f"{said or self.verdict.value}{f' [{self.held}]' if self.held else ''}"


class GpuBody(BaseModel):
    """One GPU as the watchdog knows it (docs/watchdog.md)."""

    model_config = ConfigDict(frozen=True, extra="ignore")

    uuid: str = Field(min_length=1, max_length=200)
    index: int | None = Field(None, ge=0)
    slot: str | None = Field(None, min_length=1, max_length=100)
    fit: bool
    reason: str = Field("", max_length=2000)
    verdict: p.VerdictKind


class GpusBody(BaseModel):
    """All GPUs that are there."""

    model_config = ConfigDict(frozen=True, extra="ignore")

    gpus: tuple[GpuBody, ...] = Field(max_length=1024)

    @model_validator(mode="after")
    def _check_unique_uuids(self) -> GpusBody:
        if len({gpu.uuid for gpu in self.gpus}) < len(self.gpus):
            raise ValueError("a uuid comes twice")
        return self


class StandstillBody(BaseModel):
    """Of the whole group (docs/watchdog.md)."""

    model_config = ConfigDict(frozen=True, extra="ignore")

    epoch: int
    reason: str = Field(min_length=1, max_length=2000)
    patience_s: float = Field(default=0.0, ge=0, allow_inf_nan=False)


class ReportRejected(Exception):
    """Answered with `status`."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class SupervisorInterface(Protocol):
    """What the desk needs of the supervisor."""

    events: EventLog
    metrics: Metrics

    def snapshot(self) -> p.HealthSnapshot | None: ...

    @property
    def rank_pids(self) -> Mapping[p.Identity, tuple[int, ...]]: ...

    @property
    def min_ranks(self) -> int: ...

    def dispatch_event(self, event: p.Event) -> None: ...

    def clear_suspicion(self, incarnation: int) -> None:
        """Its GPU explains the end of this rank, so that none of its requests is a suspect."""


@dataclass(frozen=True)
class HandlerSnapshot:
    """`released`: GPUs that operators have released, and when. `slots`: where GPUs are."""

    released: Mapping[str, float]
    slots: Mapping[str, str]


class BaseWatchdogHandler:
    """What every host tells its watchdog, and makes of the GPUs that it hears of. `allowed`: which are ours."""

    def __init__(self, allowed: GpuAllowList, events: EventLog) -> None:
        self._allowed = allowed
        self._events = events
        self._instance_id = secrets.token_hex(8)
        self._released: dict[str, float] = {}  # when, in seconds since 1970
        self._slots: dict[str, str] = {}
        self._flagged: list[str | p.Identity] = []  # by the watchdog of this host

    def initialize(self, listing: GpuListing) -> tuple[str, ...] | None:
        """With what the driver has listed at the start. Returns as `AllowList.begin`."""
        self._record_slots(listing.gpus)
        if listing.unreadable:
            self._events.record("gpus_unread", {"gpus": listing.unreadable})
        return self._allowed.initialize(listing.gpus)

    def release_gpu(self, uuid: str) -> None:
        """An operator takes a GPU out of quarantine: all that happened to it so far is forgiven. The watchdog learns of
        it with the next bindings, and again after its own restart; what it forgave already it does not forgive twice.
        """
        self._released[uuid] = time.time()

    def _track_verdict(self, verdict: VerdictBody) -> None:
        """So that the next watchdog can take back what this one says."""
        target = verdict.gpu or (verdict.rank or 0, verdict.incarnation or 0)
        self._flagged = [one for one in self._flagged if one != target]
        if verdict.verdict is not p.VerdictKind.OK:
            self._flagged.append(target)

    def _record_slots(self, gpus: Iterable[ListedGpu]) -> None:
        """Where GPUs are. A watchdog that starts while one hangs cannot ask for it."""
        self._slots.update((gpu.uuid, gpu.slot) for gpu in gpus if gpu.uuid is not None and gpu.slot is not None)

    def _filter_allowed(self, body: GpusBody) -> tuple[p.GpuSeen, ...]:
        listed = {
            gpu.uuid: ListedGpu(gpu.index if gpu.index is not None else -1, gpu.uuid, gpu.slot) for gpu in body.gpus
        }
        self._record_slots(listed.values())
        ours = {gpu.uuid for gpu in self._allowed.filter(listed.values())}
        for uuid, gpu in listed.items():
            if uuid not in ours and self._allowed.record_foreign(gpu):
                self._events.record("gpu_not_ours", {"gpu": uuid, "slot": gpu.slot})
        return tuple(p.GpuSeen(gpu.uuid, gpu.fit, gpu.reason) for gpu in body.gpus if gpu.uuid in ours)

    def _build_bindings(
        self, ranks: RankBindings, epoch: int, min_ranks: int, runtime_dir: Path | None
    ) -> dict[str, Any]:
        """`pages`: the runtime directory, if the watchdog is to judge the heartbeats there."""
        rows = []
        for (rank, incarnation), (gpus, pids) in ranks.items():
            here = [{"gpu": gpu, "slot": self._slots.get(gpu)} for gpu in dict.fromkeys(gpus) if not gpu_node(gpu)]
            rows.append(
                {
                    "rank": rank,
                    "incarnation": incarnation,
                    **(here[0] if here else {"gpu": None, "slot": None}),
                    "gpus": here,
                    "pids": list(pids),
                    "heartbeat": None if runtime_dir is None else str(page_path(runtime_dir, incarnation)),
                }
            )
        self._flagged = [one for one in self._flagged if isinstance(one, str) or one in ranks]
        return {
            "instance": self._instance_id,
            "epoch": epoch,
            "min_ranks": min_ranks,
            "ranks": rows,
            "released": dict(self._released),
            **({"doubted": list(self._flagged)} if self._flagged else {}),
        }


class SupervisorWatchdogHandler(BaseWatchdogHandler):
    def __init__(self, supervisor: SupervisorInterface, runtime_dir: Path, allowed: GpuAllowList | None = None) -> None:
        """`allowed`: which GPUs are ours; all without it."""
        super().__init__(allowed or GpuAllowList(None), supervisor.events)
        self._supervisor = supervisor
        self._runtime_dir = runtime_dir
        self._seen_ids: deque[str] = deque(maxlen=MAX_SEEN_VERDICT_IDS)
        self._exits: list[tuple[float, int, tuple[str, ...]]] = []  # when, which incarnation, on which GPUs

    @property
    def saved_state(self) -> HandlerSnapshot:
        return HandlerSnapshot(dict(self._released), dict(self._slots))

    @saved_state.setter
    def saved_state(self, memory: HandlerSnapshot) -> None:
        self._released.update(memory.released)
        self._slots.update(memory.slots)

    def bindings(self) -> dict[str, Any]:
        """The body of `GET /watchdog/bindings`."""
        snapshot = self._supervisor.snapshot()
        pids = self._supervisor.rank_pids
        ranks = () if snapshot is None else snapshot.ranks
        alive = {(rank.rank, rank.incarnation): rank.gpus for rank in ranks if rank.state in ALIVE_STATES}
        bound = {who: (gpus, pids.get(who, ())) for who, gpus in alive.items()}
        epoch = 0 if snapshot is None else snapshot.epoch
        return self._build_bindings(bound, epoch, self._supervisor.min_ranks, self._runtime_dir)

    def release_gpu(self, uuid: str) -> None:
        super().release_gpu(uuid)
        self._supervisor.events.record("gpu_released", {"gpu": uuid})
        self._supervisor.dispatch_event(p.GpuReleased(uuid))

    def on_gpus(self, body: GpusBody) -> None:
        """Tell the controller which GPUs of ours there are. Raises Refused."""
        if self._supervisor.snapshot() is None:
            raise ReportRejected(503, "the daemon is not configured yet: say it again")
        self._supervisor.dispatch_event(p.GpusSeen(self._filter_allowed(body)))

    def on_rank_exit(self, incarnation: int, gpus: tuple[str, ...]) -> None:
        """A rank on these GPUs has ended or failed just now. The watchdog may yet find out why."""
        self._exits = [*self._recent_exits(), (time.monotonic(), incarnation, gpus)]

    def _recent_exits(self) -> list[tuple[float, int, tuple[str, ...]]]:
        since = time.monotonic() - EXIT_ATTRIBUTION_WINDOW_S
        return [end for end in self._exits if end[0] >= since]

    def on_verdict(self, verdict: VerdictBody, *, from_agent: bool = False) -> None:
        """Take one in, once. What is to be done is under way when this returns. Raises Refused.

        `from_agent`: it is from the watchdog of another host, and that of this one is not to take it back.
        """
        if verdict.id in self._seen_ids:
            return
        snapshot = self._supervisor.snapshot()
        epoch = 0 if snapshot is None else snapshot.epoch
        if verdict.epoch != epoch:
            raise ReportRejected(
                409, f"the verdict is of epoch {verdict.epoch}, the daemon is in {epoch}: read the bindings"
            )
        acts = verdict.act and verdict.verdict.acts
        if acts and snapshot is None:
            raise ReportRejected(503, "the daemon is not configured yet: say it again")
        ranks = self._affected_ranks(verdict, snapshot)
        self._seen_ids.append(verdict.id)
        self._record_verdict(verdict)
        if not from_agent:
            self._track_verdict(verdict)
        judged = time.monotonic() - min(max(0.0, time.time() - verdict.at), MAX_VERDICT_AGE_S)
        told = p.TelemetryVerdict(
            verdict.subject, ranks, verdict.verdict, verdict.act, verdict.description, judged, bool(verdict.of_host)
        )
        if told.about_gpu and snapshot is not None:
            # Not `ranks`: a crash, and the next start too, may have been quicker than the watchdog.
            ended = {incarnation for _, incarnation, gpus in self._recent_exits() if verdict.gpu in gpus}
            newest = {rank.incarnation for rank in snapshot.ranks if verdict.gpu in rank.gpus}
            for incarnation in sorted(ended | newest):
                self._supervisor.clear_suspicion(incarnation)
        self._supervisor.dispatch_event(told)

    def on_standstill(self, body: StandstillBody) -> None:
        self._supervisor.dispatch_event(p.Standstill(body.epoch, body.reason, body.patience_s))

    def _affected_ranks(self, verdict: VerdictBody, snapshot: p.HealthSnapshot | None) -> tuple[p.Identity, ...]:
        """Whom it is about: nobody where a GPU has no rank on it. Raises Refused for a rank that is not there."""
        there = [] if snapshot is None else [rank for rank in snapshot.ranks if rank.state in ALIVE_STATES]
        if verdict.gpu is not None:
            return tuple((rank.rank, rank.incarnation) for rank in there if verdict.gpu in rank.gpus)
        for rank in there:
            if (rank.rank, rank.incarnation) == (verdict.rank, verdict.incarnation):
                return ((rank.rank, rank.incarnation),)
        raise ReportRejected(404, f"rank {verdict.rank} has no incarnation {verdict.incarnation} that lives")

    def _record_verdict(self, verdict: VerdictBody) -> None:
        self._supervisor.metrics.record_verdict(verdict.signal or "none", verdict.verdict.value)
        fields = verdict.model_dump(mode="json", exclude_none=True, exclude={"id", "epoch", "at"})
        self._supervisor.events.record("verdict", {"epoch": verdict.epoch, **fields})
