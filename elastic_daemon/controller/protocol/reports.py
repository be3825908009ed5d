"""The controller's reports on recoveries, operations and health."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from elastic_daemon.controller.membership import RankState, Status


class RecoveryKind(StrEnum):
    START = "start"
    SHRINK = "shrink"
    GROW = "grow"
    REGROUP = "regroup"  # the same members, after a fault without a process exit


@dataclass(frozen=True)
class RequestCounts:
    kept: int
    replayed: int
    restarted: int
    lost: int


@dataclass(frozen=True)
class RecoveryReport:
    """The summary of a finished recovery."""

    epoch: int
    kind: RecoveryKind
    ranks: tuple[int, ...]  # the lost ranks, or for a grow those that joined
    cause: str
    seconds: Mapping[str, float]  # for each `RecoveryPhase`, and their sum as "total"
    requests: RequestCounts | None  # None if no front end reported them
    planned: bool = False  # a scale-down alone caused it
    has_fault: bool = True  # false if only scaling, a drain or a new supervisor caused it


class OperationKind(StrEnum):
    SCALE = "scale"
    DRAIN = "drain"
    EXCLUDE = "exclude"
    RELEASE = "release"


class OperationState(StrEnum):
    RUNNING = "running"
    DONE = "done"
    INVALID = "invalid"  # the request cannot be satisfied; nothing was changed
    BUSY = "busy"  # another operation is running, or no GPU is free; nothing was changed
    TIMED_OUT = "timed out"  # any changes were undone
    ROLLED_BACK = "rolled back"  # it failed, and its changes were undone

    @property
    def ended(self) -> bool:
        return self is not OperationState.RUNNING


@dataclass(frozen=True)
class OperationReport:
    """The progress or result of an operation."""

    operation: str
    kind: OperationKind
    state: OperationState
    phase: str
    message: str  # the result, or the reason for a rejection
    target: int  # the number of wanted ranks after the operation
    previous: int  # and before it
    ranks: tuple[int, ...]  # the ranks that join or leave
    started: float
    ended: float | None = None
    busy_with: str | None = None  # the id of the blocking operation


@dataclass(frozen=True)
class RankHealth:
    rank: int
    state: RankState
    since: float
    reason: str | None
    incarnation: int
    gpus: tuple[str, ...] = ()  # one UUID per TP shard; empty if the GPUs are unknown
    check_period_s: float | None = None  # of its integrity checks; None before the first one
    checked_at: float | None = None  # when the last clean one ended
    integrity_error: str | None = None  # why it runs without the checks, although they are on

    @property
    def gpu(self) -> str | None:
        """The GPU of the engine core."""
        return next(iter(self.gpus), None)


@dataclass(frozen=True)
class AutoscaleReport:
    """The autoscaler's state: the object `autoscale` in `/health`."""

    mode: str
    enabled: bool  # false while an operator has paused it
    demand_ranks: float | None  # None without a recent sample
    recommended_ranks: int
    recommended_hosts: int  # worker nodes, without the head node
    ranks: int  # serving
    min_ranks: int
    max_ranks: int
    gpu_hours_saved: float  # compared with `max_ranks`
    reason: str  # for the recommendation, or why it is not applied


@dataclass(frozen=True)
class HealthSnapshot:
    """The controller's part of `/health`. The supervisor adds pids, request counts and wall-clock times."""

    status: Status
    reason: str
    doing: str  # one sentence on the current activity and what it waits for
    epoch: int
    target: int
    active: int
    expert_safety: int | None  # -1 if an expert is not in memory; None before the first placement
    survivable_losses: int  # -1 if there are too few slots already
    ranks: tuple[RankHealth, ...]
    last_recovery: RecoveryReport | None
    last_shrink: RecoveryReport | None
    last_grow: RecoveryReport | None
    frontend_ready: bool  # a front end accepts requests, if only to hold them
    capacity: Mapping[str, int] = field(default_factory=dict)  # by node: the ranks that its usable GPUs can hold
    autoscale: AutoscaleReport | None = None  # None if autoscaling is off
    cache_generation: int = 0
    gpus_out: Mapping[str, str] = field(default_factory=dict)  # with the reasons
    gpus_suspect: Mapping[str, str] = field(default_factory=dict)
    needs_reboot: Mapping[str, str] = field(default_factory=dict)  # by node, with the reasons
