"""`/placement`: which rank holds which experts, as counts: small however large the model is. Pure.

`/health`: the controller's snapshot together with what only the supervisor knows. Pure.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import numpy as np

from elastic_daemon.controller.membership import SERVING_STATES, Status
from elastic_daemon.controller.protocol import HealthSnapshot, RankHealth, RecoveryReport
from elastic_daemon.placement import IntArray, Placement
from elastic_daemon.placement.model import count_held_slots

HEALTHY_STATUSES = (Status.OK, Status.DEGRADED, Status.RECOVERING)
"""Statuses that `/health` answers with 200: a load balancer must not give up on a recovery."""


@dataclass(frozen=True)
class WatchdogView:
    """`trouble`: why nobody watches now, or which ranks are not watched. None while all are, or nobody is to."""

    mode: str
    state: str
    pid: int | None
    reason: str | None


@dataclass(frozen=True)
class HealthView:
    """`wall_clock_offset`: what to add to the monotonic times of `snapshot` to get wall-clock seconds.

    `snapshot` is None before the engine is configured, `target` what it will have. `url`: where requests are served.
    `refusing`: why the front end would refuse a request that came now, None if it would not. `earlier`: the last
    reports of supervisors before this one, by their names in the body. `preparing`: what is done before there is a
    snapshot.
    """

    snapshot: HealthSnapshot | None
    model: str
    target: int
    in_flight: int
    in_flight_by_rank: Mapping[int, int]
    pids: Mapping[tuple[int, int], tuple[int, ...]]
    wall_clock_offset: float
    hosts: Mapping[tuple[int, int], str] = field(default_factory=dict)
    url: str | None = None
    watchdog: WatchdogView = WatchdogView("off", "off", None, None)
    refusal_reason: str | None = None
    previous_reports: Mapping[str, Any] = field(default_factory=dict)
    startup_step: str = "importing the engine"

    @property
    def status(self) -> Status:
        return self.snapshot.status if self.snapshot is not None else Status.STARTING

    @property
    def http_status(self) -> int:
        return 200 if self.status in HEALTHY_STATUSES else 503

    @property
    def unready_reason(self) -> str | None:
        """Why a request that comes now would not be served. None: it would, if need be after a recovery that holds it.

        Served means before its deadline: who would be refused at the door, for the queue is long, would not be.
        """
        snapshot = self.snapshot if self.snapshot is not None else _startup_snapshot(self.target, self.startup_step)
        if snapshot.status not in HEALTHY_STATUSES:
            return snapshot.reason or snapshot.status.value
        return self.refusal_reason if snapshot.frontend_ready else "the front end is starting"

    def to_json(self) -> dict[str, Any]:
        """The body of section "health" in docs/api.md."""
        snapshot = self.snapshot if self.snapshot is not None else _startup_snapshot(self.target, self.startup_step)
        return {
            "status": snapshot.status.value,
            "reason": "; ".join(part for part in (snapshot.reason, self.watchdog.reason) if part),
            "doing": snapshot.doing,
            "epoch": snapshot.epoch,
            "model": self.model,
            "url": self.url,
            "data_parallel_size": {"target": snapshot.target, "active": snapshot.active},
            "expert_safety": snapshot.expert_safety,
            "survivable_losses": snapshot.survivable_losses,
            "in_flight": self.in_flight,
            "ranks": [self._rank_json(rank) for rank in snapshot.ranks],
            "watchdog": {
                "mode": self.watchdog.mode,
                "state": self.watchdog.state,
                "pid": self.watchdog.pid,
                "reason": self.watchdog.reason,
            },
            **{
                name: recovery_to_json(report) if report is not None else self.previous_reports.get(name)
                for name, report in (
                    ("last_recovery", snapshot.last_recovery),
                    ("last_shrink", snapshot.last_shrink),
                    ("last_grow", snapshot.last_grow),
                )
            },
        }

    def _rank_json(self, rank: RankHealth) -> dict[str, Any]:
        since = datetime.fromtimestamp(rank.since + self.wall_clock_offset, UTC)
        return {
            "rank": rank.rank,
            "state": rank.state.value,
            "host": self.hosts.get((rank.rank, rank.incarnation), "localhost"),
            "gpu": rank.gpu,
            "gpus": list(rank.gpus),
            "pids": list(self.pids.get((rank.rank, rank.incarnation), ())),
            "since": since.isoformat(timespec="milliseconds"),
            "reason": rank.reason,
            "in_flight": self.in_flight_by_rank.get(rank.rank, 0) if rank.state in SERVING_STATES else 0,
        }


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
    counts = report.requests
    requests = (
        None
        if counts is None
        else {"kept": counts.kept, "replayed": counts.replayed, "restarted": counts.restarted, "lost": counts.lost}
    )
    return {
        "epoch": report.epoch,
        "kind": report.kind.value,
        "ranks": list(report.ranks),
        "cause": report.cause,
        "seconds": {phase: round(spent, 6) for phase, spent in report.seconds.items()},
        "requests": requests,
    }


@dataclass(frozen=True)
class PlacementView:
    """What the controller knows. `ranks`: those of `placement` that are still in the group, ascending.

    `host_copies`: (layer, expert) pairs that also have a copy in host memory.
    """

    epoch: int
    placement: Placement
    ranks: tuple[int, ...]
    host_copies: Collection[tuple[int, int]] = frozenset()

    @property
    def layers(self) -> int:
        return self.placement.layers

    def is_same(self, other: PlacementView | None) -> bool:
        """Whether both tell the same. A placement never changes: another one is another object."""
        return (
            other is not None
            and self.placement is other.placement
            and (self.epoch, self.ranks, len(self.host_copies)) == (other.epoch, other.ranks, len(other.host_copies))
        )

    def redundant_host_copies(self) -> list[tuple[int, int]]:
        """Those in host memory that no single loss would need."""
        holders = self._presence().sum(axis=1)
        return [copy for copy in self.host_copies if holders[copy] > 1]

    def to_json(self, layer: int | None = None) -> dict[str, Any]:
        """The body of section "placement" in docs/api.md: of all layers together, or of one."""
        held = self._presence()
        held_somewhere = held if layer is None else held[layer : layer + 1]
        holders = held_somewhere.sum(axis=1)
        in_host = np.zeros(holders.shape, dtype=bool)
        for at, expert in self.host_copies:
            if layer is None or at == layer:
                in_host[at if layer is None else 0, expert] = True
        alone = (holders == 1) & ~in_host
        return {
            "epoch": self.epoch,
            "layers": self.layers,
            "layer": layer,
            "experts": self.placement.experts,
            "slots_per_rank": self.placement.slots_per_rank,
            "ranks": list(self.ranks),
            "held": held_somewhere.sum(axis=0, dtype=np.int64).tolist(),
            "fewest": holders.min(axis=0).tolist(),
            "copies": np.bincount(holders.ravel()).tolist(),
            "sole": (held_somewhere & alone[:, None, :]).sum(axis=(0, 2)).tolist(),
            "host_copies": int(in_host.sum()),
        }

    def _presence(self) -> IntArray:
        """Whether each rank holds each expert, 0 or 1, [layers, ranks, experts]."""
        if not self.ranks:  # there is no placement of none
            return np.zeros((self.layers, 0, self.placement.experts), dtype=np.int64)
        return np.minimum(count_held_slots(self.placement.restricted(self.ranks)), 1)
