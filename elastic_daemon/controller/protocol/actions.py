"""Actions: the controller's output, which the supervisor executes. Some go to a rank unchanged."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from elastic_daemon.controller.membership import Status
from elastic_daemon.controller.placement import Placement, SlotLoad
from elastic_daemon.controller.protocol.base import ControllerSnapshot, Identity, StepSpans, Tokens, WeightFile
from elastic_daemon.controller.protocol.reports import OperationReport, RecoveryReport


@dataclass(frozen=True)
class SaveSnapshot:
    """Save the snapshot for the next supervisor. This action precedes all that depend on it."""

    snapshot: ControllerSnapshot


@dataclass(frozen=True)
class StartRank:
    """Start a rank's process."""

    rank: int
    incarnation: int
    members: tuple[int, ...]  # the planned group, which determines the rank's initial experts
    slots: int
    gpus: tuple[str, ...] = ()  # one UUID per TP shard; empty if the GPUs are unknown
    is_light: bool = False  # it may read only a few experts, because its peers can send the rest
    weights: tuple[WeightFile, ...] = field(default=(), repr=False)  # that the group serves, once that is known

    @property
    def gpu(self) -> str | None:
        """The GPU of the engine core."""
        return next(iter(self.gpus), None)


@dataclass(frozen=True)
class KillRank:
    """Kill a rank without waiting for its exit: the controller already considers it dead."""

    rank: int
    incarnation: int
    reason: str
    dump_stacks: bool = True
    corrupted: bool = False  # its GPU is at fault, so none of its requests is a suspect


@dataclass(frozen=True)
class Fence:
    """Abort all work from epochs before `epoch`, and park."""

    rank: int
    epoch: int


@dataclass(frozen=True)
class ConnectPair:
    """While parked in `epoch`, form a group of the two ranks of `pair`, over the collectives' transport, and close it.

    Give up after `timeout_s`. The reply has the same `serial`.
    """

    rank: int
    epoch: int
    serial: int
    pair: tuple[int, int]
    timeout_s: float


@dataclass(frozen=True)
class ProbeLinks:
    """Have each of these nodes probe the others."""

    serial: int
    nodes: tuple[str, ...]


@dataclass(frozen=True)
class RankParked:
    """Tell the front end that this member leaves alive, so that it suspects none of its requests."""

    incarnation: int


@dataclass(frozen=True)
class Regroup:
    """Load missing experts, and connect the group of `members`.

    `placement` is the result, and `loads` lists the slots that this rank must load. `hosts` has each member's node
    number, or is empty on a single node. `tokens` is from the last `LoadCounted`, and selects the serving replicas.
    When `cache_generation` changes, the rank drops everything that it has cached, and recomputes its requests.
    Requests that are admitted after a span of `doubted_steps` get no KV block from it.
    """

    rank: int
    epoch: int
    members: tuple[int, ...]
    placement: Placement
    loads: tuple[SlotLoad, ...]
    hosts: tuple[int, ...] = ()
    tokens: Tokens | None = None
    cache_generation: int = 0
    doubted_steps: StepSpans = ()


@dataclass(frozen=True)
class Quiesce:
    """Stop after the same step as the other members, and wait for the fence."""

    rank: int
    epoch: int


@dataclass(frozen=True)
class Resume:
    """Continue stepping: all members have regrouped."""

    rank: int
    epoch: int


@dataclass(frozen=True)
class Respread:
    """Move experts to `placement` while serving. Sent to every member.

    `serial` identifies the move. `balancing` is true if its only purpose is load balancing.
    """

    rank: int
    epoch: int
    serial: int
    placement: Placement
    balancing: bool = False


@dataclass(frozen=True)
class StoreExperts:
    """Copy `experts`, given as (layer, slot, expert), to host memory while serving."""

    rank: int
    epoch: int
    experts: tuple[tuple[int, int, int], ...]


@dataclass(frozen=True)
class CheckIntegrity:
    """Run a whole integrity check now, between steps. `RankChecked` has the same `serial`. A fence cancels it."""

    rank: int
    epoch: int
    serial: int


@dataclass(frozen=True)
class CheckFinished:
    """Answers `CheckRequested` up to `serial`: a check of all members that started later found no corruption."""

    serial: int


@dataclass(frozen=True)
class StartFrontend:
    """Start the front end's process."""


@dataclass(frozen=True)
class KillFrontend:
    """Kill a front end that did not become ready in time. Repeated until its exit is reported."""

    reason: str


@dataclass(frozen=True)
class MembershipSnapshot:
    """The front end's view of the group."""

    epoch: int
    status: Status
    reason: str
    active: tuple[Identity, ...]
    excluded: tuple[Identity, ...]  # lost so far in this recovery
    hold: bool = True  # while not serving, hold requests instead of failing them with a 503
    draining: tuple[Identity, ...] = ()  # active ranks whose requests must move, and that get no new ones
    finishing: bool = False  # the daemon is stopping, and the group still computes the remaining requests
    left_s: float | None = None  # during a shutdown, the time that the remaining requests have
    patience_s: float = 0.0  # how long requests may stay on draining ranks while the others have no capacity
    pool_nodes: Mapping[int, str] = field(default_factory=dict)  # each incarnation's node; empty without the KV pool
    cache_generation: int = 0  # increases when corruption is found, which invalidates all cached KV blocks
    distrusted_since: float = 0.0  # the monotonic time from which that corruption may have changed tokens
    weights: str = ""  # the digest of the served weights, once the first group has formed
    is_starting: bool = False  # there is no group, but enough ranks are ready or in their first attempt to start

    @property
    def serving(self) -> bool:
        """True if accepted requests may be sent to ranks."""
        return self.finishing or self.status in (Status.OK, Status.DEGRADED)


@dataclass(frozen=True)
class Publish:
    """Send the membership to the front end.

    If the status is `ok` or `degraded`, the front end replays the requests of inactive ranks, releases held requests,
    and responds with `FrontendSynced`. It also sends `FrontendMoved` once the `draining` ranks have no requests.
    Otherwise it holds new requests (or fails them, without `hold`), and discards the output of `excluded` ranks.

    With `left_s`, it rejects new requests, and sends `DrainComplete` after the last one has finished. While
    `finishing`, it serves all accepted requests, including those that have no rank yet.
    """

    membership: MembershipSnapshot


@dataclass(frozen=True)
class RecordEvent:
    """Write an event to `/events` and the log."""

    name: str
    fields: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class PlanSpread:
    """Plan a respread in the background, because that is slow with hundreds of ranks."""

    number: int  # returned in `SpreadPlanned`
    placement: Placement
    host_copies: frozenset[tuple[int, int]]  # (layer, expert)
    hosts: Mapping[int, str] | None  # each rank's node; None on a single node
    tokens: Tokens | None = None  # see `LoadCounted`
    excesses: tuple[float, ...] | None = None  # see `LoadCounted`


@dataclass(frozen=True)
class RecoveryDone:
    report: RecoveryReport


@dataclass(frozen=True)
class OperationChanged:
    report: OperationReport


@dataclass(frozen=True)
class StoreTarget:
    """Persist the number of ranks that an operator has requested."""

    target: int


@dataclass(frozen=True)
class StoreBarred:
    """Persist all barred GPUs, with the reasons."""

    barred: Mapping[str, str]


@dataclass(frozen=True)
class LeaveRefused:
    """Tell a stopping agent not to wait: the group needs its ranks, and no other node can replace them."""

    node: str
    reason: str


@dataclass(frozen=True)
class ReplaceNode:
    """Evict the pod of a worker node that has lost `gpus`, and respond with `NodeReplacement`."""

    node: str
    gpus: tuple[str, ...]
    reason: str


@dataclass(frozen=True)
class StopAll:
    """Terminate the front end and all ranks."""


@dataclass(frozen=True)
class Exit:
    """Exit with one of the statuses in `shutdown.py`. This is always the last action."""

    code: int
    reason: str


RankAction = Quiesce | Fence | Regroup | Resume | Respread | StoreExperts | CheckIntegrity | ConnectPair
"""These go to a rank unchanged."""

Action = (
    SaveSnapshot
    | StartRank
    | ProbeLinks
    | RankParked
    | KillRank
    | RankAction
    | CheckFinished
    | PlanSpread
    | StartFrontend
    | KillFrontend
    | Publish
    | RecordEvent
    | RecoveryDone
    | OperationChanged
    | StoreBarred
    | StoreTarget
    | LeaveRefused
    | ReplaceNode
    | StopAll
    | Exit
)
