"""The bodies of `/health` and `/placement`, as described in docs/api.md."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from itertools import chain
from typing import Any

import numpy as np

from elastic_daemon import __version__
from elastic_daemon.controller.membership import SERVING_STATES, Status
from elastic_daemon.controller.placement import Hosts, IntArray, NodeCopies, Placement
from elastic_daemon.controller.placement.model import count_held_slots, stack_expert_maps
from elastic_daemon.controller.protocol import HealthSnapshot, RankHealth, RecoveryReport

HEALTHY_STATUSES = (Status.OK, Status.DEGRADED, Status.RECOVERING)
"""The statuses for which `/health` returns 200. A load balancer must not drop a daemon that is recovering."""


@dataclass(frozen=True)
class WatchdogView:
    mode: str
    state: str
    pid: int | None
    reason: str | None  # why some ranks are not monitored; None if all are, or the watchdog is off


@dataclass(frozen=True)
class BuildView:
    """The versions of the code and the weights. A field is empty until it is known."""

    version: str = __version__
    engine_version: str = ""
    vllm_version: str = ""
    weights: str = ""
    commit: str = ""


@dataclass(frozen=True)
class HealthView:
    """The controller's health snapshot, together with the data that only the supervisor has."""

    snapshot: HealthSnapshot | None  # None until the engine is configured
    model: str
    target: int  # shown until there is a snapshot
    in_flight: int
    in_flight_by_rank: Mapping[int, int]
    pids: Mapping[tuple[int, int], tuple[int, ...]]  # by (rank, incarnation)
    wall_clock_offset: float  # converts the snapshot's monotonic times to wall-clock time
    hosts: Mapping[tuple[int, int], str] = field(default_factory=dict)  # by (rank, incarnation)
    url: str | None = None
    watchdog: WatchdogView = WatchdogView("off", "off", None, None)
    refusal_reason: str | None = None  # why the front end would reject a new request
    previous_reports: Mapping[str, Any] = field(default_factory=dict)  # from `/recoveries`, by JSON key
    startup_step: str = "importing the engine"  # shown until there is a snapshot
    build: BuildView = BuildView()
    checkpoint_errors: Mapping[str, str | None] = field(default_factory=dict)  # by node
    needs_restart: tuple[str, ...] = ()  # changed settings that the last reload could not apply
    warnings: tuple[str, ...] = ()  # how the served model or adapters differ from what the operator may expect
    relayed: int = 0  # the part of `in_flight` that gateways would save
    last_exit: Mapping[str, Any] | None = None  # of the previous daemon
    host_name: str = "localhost"  # of the head node, for readers on other machines

    @property
    def _snapshot(self) -> HealthSnapshot:
        return self.snapshot or _startup_snapshot(self.target, self.startup_step)

    @property
    def status(self) -> Status:
        return self._snapshot.status

    @property
    def http_status(self) -> int:
        return 200 if self.status in HEALTHY_STATUSES else 503

    @property
    def unready_reason(self) -> str | None:
        """The reason why a new request would be rejected, or None if it would be served, possibly after a hold."""
        snapshot = self._snapshot
        if snapshot.status not in HEALTHY_STATUSES:
            return snapshot.reason or snapshot.status.value
        return self.refusal_reason if snapshot.frontend_ready else "the front end is starting"

    def to_json(self) -> dict[str, Any]:
        snapshot = self._snapshot
        unchecked = ", ".join(str(rank.rank) for rank in snapshot.ranks if rank.integrity_error is not None)
        integrity_reason = unchecked and f"ranks without integrity checks, after a failed self-test: {unchecked}"
        errors = self.checkpoint_errors.items()
        checkpoint = "; ".join(f"node {node}: {error}" if node else error for node, error in errors if error)
        reasons = snapshot.reason, self.watchdog.reason, integrity_reason, checkpoint, *self.warnings
        return {
            "status": snapshot.status.value,
            "reason": "; ".join(filter(None, reasons)),
            "doing": snapshot.doing,
            "epoch": snapshot.epoch,
            "model": self.model,
            "url": self.url,
            **{name: value or None for name, value in asdict(self.build).items()},
            "checkpoint_error": checkpoint or None,
            "needs_restart": list(self.needs_restart),
            "data_parallel_size": {"target": snapshot.target, "active": snapshot.active},
            "expert_safety": snapshot.expert_safety,
            "survivable_losses": snapshot.survivable_losses,
            "in_flight": self.in_flight,
            "ranks": [self._rank_json(rank) for rank in snapshot.ranks],
            "capacity": {node or "localhost": ranks for node, ranks in snapshot.capacity.items()},
            "gpus_out": dict(snapshot.gpus_out),
            "gpus_suspect": dict(snapshot.gpus_suspect),
            "needs_reboot": {node or self.host_name: reason for node, reason in snapshot.needs_reboot.items()},
            "autoscale": asdict(snapshot.autoscale) if snapshot.autoscale else None,
            "watchdog": asdict(self.watchdog),
            **{key: self._report_json(key) for key in ("last_recovery", "last_shrink", "last_grow")},
            "last_fault": self.previous_reports.get("last_fault"),
            "last_exit": self.last_exit,
        }

    def _report_json(self, key: str) -> Any:
        """Prefer the stored form: it has the token counts, and includes the recoveries of earlier supervisors."""
        report, stored = getattr(self._snapshot, key), self.previous_reports.get(key)
        return stored if report is None or (stored and stored["epoch"] == report.epoch) else recovery_to_json(report)

    def _rank_json(self, rank: RankHealth) -> dict[str, Any]:
        return {
            "rank": rank.rank,
            "state": rank.state.value,
            "host": self.hosts.get((rank.rank, rank.incarnation), "localhost"),
            "gpu": rank.gpu,
            "gpus": list(rank.gpus),
            "pids": list(self.pids.get((rank.rank, rank.incarnation), ())),
            "since": iso_time(rank.since + self.wall_clock_offset),
            "reason": rank.reason,
            "in_flight": self.in_flight_by_rank.get(rank.rank, 0) if rank.state in SERVING_STATES else 0,
            "integrity": self._integrity_json(rank),
            "integrity_error": rank.integrity_error,
        }

    def _integrity_json(self, rank: RankHealth) -> dict[str, Any] | None:
        if rank.checked_at is None:
            return None
        return {"period_s": rank.check_period_s, "last_check": iso_time(rank.checked_at + self.wall_clock_offset)}


def iso_time(unix_time: float) -> str:
    return datetime.fromtimestamp(unix_time, UTC).isoformat(timespec="milliseconds")


def _startup_snapshot(target: int, step: str) -> HealthSnapshot:
    return HealthSnapshot(
        status=Status.STARTING,
        reason=step,
        doing=step,
        epoch=0,
        target=target,
        active=0,
        expert_safety=None,
        survivable_losses=-1,
        ranks=(),
        last_recovery=None,
        last_shrink=None,
        last_grow=None,
        frontend_ready=False,
    )


def recovery_to_json(report: RecoveryReport) -> dict[str, Any]:
    return {
        "epoch": report.epoch,
        "kind": report.kind.value,
        "ranks": list(report.ranks),
        "cause": report.cause,
        "seconds": {phase: round(seconds, 6) for phase, seconds in report.seconds.items()},
        "requests": asdict(report.requests) if report.requests else None,
    }


@dataclass(frozen=True)
class PlacementView:
    """The current expert placement. Its JSON form has only counts, so it stays small for any model."""

    epoch: int
    placement: Placement
    ranks: tuple[int, ...]  # the placement's ranks that are still in the group, ascending
    host_copies: NodeCopies = field(default_factory=dict)
    nodes: Hosts = field(default_factory=dict)

    @property
    def layers(self) -> int:
        return self.placement.layers

    def is_same(self, other: PlacementView | None) -> bool:
        """Compare two views cheaply. Placements and copies are immutable, so they are compared by identity."""
        return (
            other is not None
            and self.placement is other.placement
            and (self.host_copies is other.host_copies or not (self.host_copies or other.host_copies))
            and (self.epoch, self.ranks) == (other.epoch, other.ranks)
        )

    def to_json(self, layer: int | None = None) -> dict[str, Any]:
        """Return the counts for one layer, or for all layers together."""
        held = self.presence()
        in_host = np.zeros((self.layers, self.placement.experts), dtype=bool)
        for copy in chain.from_iterable(self.host_copies.values()):
            in_host[copy] = True
        if layer is not None:
            held, in_host = held[layer : layer + 1], in_host[layer : layer + 1]
        holders = held.sum(axis=1)
        single = (holders == 1) & ~in_host
        return {
            "epoch": self.epoch,
            "layers": self.layers,
            "layer": layer,
            "experts": self.placement.experts,
            "slots_per_rank": self.placement.slots_per_rank,
            "ranks": list(self.ranks),
            "held": held.sum(axis=0, dtype=np.int64).tolist(),
            "fewest": holders.min(axis=0).tolist(),
            "copies": np.bincount(holders.ravel()).tolist(),
            "sole": (held & single[:, None, :]).sum(axis=(0, 2)).tolist(),
            "host_copies": int(in_host.sum()),
        }

    def table(self) -> IntArray:
        """Return the expert maps of `ranks`, [layers, N, S]."""
        return stack_expert_maps(self.placement)[:, np.isin(self.placement.ranks, self.ranks)]

    def presence(self) -> IntArray:
        """Return 1 where a rank holds an expert, and 0 elsewhere: [layers, ranks, experts]."""
        if not self.ranks:  # a `Placement` cannot be empty
            return np.zeros((self.layers, 0, self.placement.experts), dtype=np.int64)
        return np.minimum(count_held_slots(self.placement.restricted(self.ranks)), 1)
