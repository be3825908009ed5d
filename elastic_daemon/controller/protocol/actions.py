"""What the controller asks for; ranks are told some of it as it is: `elastic_daemon/wire/rank_messages.py`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from elastic_daemon.controller.membership import Status
from elastic_daemon.controller.protocol.base import Identity, Tokens
from elastic_daemon.controller.protocol.reports import OperationReport, RecoveryReport
from elastic_daemon.controller.protocol.snapshot import ControllerSnapshot
from elastic_daemon.placement import Placement, SlotLoad


@dataclass(frozen=True)
class SaveSnapshot:
    """Keep this for the next controller, before anything else is done: comes first, whenever it has changed."""

    legacy: ControllerSnapshot


@dataclass(frozen=True)
class StartRank:
    """`members`: who is planned to be in the group, for the initial placement of this rank's experts.

    `gpus`: the UUIDs of its GPUs, one for each of its processes; none where GPUs are not known.
    """

    rank: int
    incarnation: int
    members: tuple[int, ...]
    slots: int
    gpus: tuple[str, ...] = ()

    @property
    def gpu(self) -> str | None:
        """That of its engine core."""
        return next(iter(self.gpus), None)


@dataclass(frozen=True)
class KillRank:
    """Kill without waiting: the controller already counts it as dead. `doubtful`: its stacks are worth a look first."""

    rank: int
    incarnation: int
    reason: str
    doubtful: bool = True


@dataclass(frozen=True)
class Fence:
    """Stop: what belongs to an epoch before this one is void."""

    wire_tag = "Fence"
    rank: int
    epoch: int


@dataclass(frozen=True)
class Regroup:
    """Build the group of this epoch, and load what is missing.

    `placement`: what each of the `members` holds then; `loads`: the slots that this rank has to load, and from where.
    `hosts`: a number for that of each member; empty: there is one. `tokens`: of the last `LoadCounted`, by which
    copies are chosen to serve.
    """

    wire_tag = "Regroup"
    rank: int
    epoch: int
    members: tuple[int, ...]
    placement: Placement
    loads: tuple[SlotLoad, ...]
    hosts: tuple[int, ...] = ()
    tokens: Tokens | None = None


@dataclass(frozen=True)
class Quiesce:
    """Stop together with the other members, between two steps of `epoch`, and wait for the fence."""

    wire_tag = "Quiesce"
    rank: int
    epoch: int


@dataclass(frozen=True)
class Resume:
    """Step: all members have regrouped."""

    wire_tag = "Resume"
    rank: int
    epoch: int


@dataclass(frozen=True)
class Respread:
    """Move experts, while the group serves, until it holds them as in `placement`. Sent to every member.

    `serial`: the number of this move. `balancing`: it is for the load alone.
    """

    wire_tag = "Respread"
    rank: int
    epoch: int
    serial: int
    placement: Placement
    balancing: bool = False


@dataclass(frozen=True)
class StoreExperts:
    """Copy these `experts`, (layer, slot, expert), from this rank's slots to host memory, while it serves."""

    wire_tag = "StoreExperts"
    rank: int
    epoch: int
    experts: tuple[tuple[int, int, int], ...]


@dataclass(frozen=True)
class StartFrontend:
    pass


@dataclass(frozen=True)
class KillFrontend:
    """It did not become ready in time. Repeated until its exit is reported."""

    reason: str


@dataclass(frozen=True)
class MembershipSnapshot:
    """The membership, as the front end needs it."""

    epoch: int
    status: Status
    reason: str
    active: tuple[Identity, ...]
    excluded: tuple[Identity, ...]  # so far in this recovery
    hold: bool = True  # while not serving: hold requests; False once the hold timeout has passed: refuse them (503)
    draining: tuple[Identity, ...] = ()  # of the active ones: move their requests to the others, send them none
    finishing: bool = False  # the daemon stops, and the group steps on
    left_s: float | None = None  # the daemon stops: how long the requests that the front end has may still take
    patience_s: float = 0.0  # for so long answers may go on where they are, on `draining`, while others have no room

    @property
    def serving(self) -> bool:
        """Whether the requests that the front end has may go to ranks."""
        return self.finishing or self.status in (Status.OK, Status.DEGRADED)


@dataclass(frozen=True)
class Publish:
    """For the front end.

    ok, degraded: put the requests of ranks that are not in `active` onto ones that are, open, then answer
    FrontendSynced(epoch); with `draining`, also FrontendMoved when nothing is left on those. Anything else: hold what
    comes in, or without `hold` end it, and deliver nothing more from `excluded`.

    With `left_s`: take nothing new, and say DrainComplete when the last request has ended. While `finishing`, those
    that it has are served as under ok, also those that no rank has yet.
    """

    membership: MembershipSnapshot


@dataclass(frozen=True)
class RecordEvent:
    """For `/events` and the log."""

    name: str
    fields: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class PlanSpread:
    """Work out where copies of experts should be, beside all else: with hundreds of ranks it takes long. Answered by
    `SpreadPlanned` with the same `number`.

    `host_copies`: (layer, expert) in host memory. `hosts`: of each rank, None: there is one. `tokens` and
    `excesses`: as in `LoadCounted`, if they are known.
    """

    number: int
    placement: Placement
    host_copies: frozenset[tuple[int, int]]
    hosts: Mapping[int, str] | None
    tokens: Tokens | None = None
    excesses: tuple[float, ...] | None = None


@dataclass(frozen=True)
class RecoveryDone:
    report: RecoveryReport


@dataclass(frozen=True)
class OperationChanged:
    report: OperationReport


@dataclass(frozen=True)
class StoreTarget:
    """Remember over restarts that an operator wants so many ranks."""

    target: int


@dataclass(frozen=True)
class StoreBarred:
    """Remember over restarts which GPUs are barred, and why: all of them."""

    barred: Mapping[str, str]


@dataclass(frozen=True)
class StopAll:
    """End the front end and every rank process, whatever they are doing."""


@dataclass(frozen=True)
class Exit:
    """The last action ever: 0 stopped, 3 start-up impossible, 4 the front end keeps dying."""

    code: int
    reason: str


Action = (
    SaveSnapshot
    | StartRank
    | KillRank
    | Quiesce
    | Fence
    | Regroup
    | Resume
    | Respread
    | StoreExperts
    | PlanSpread
    | StartFrontend
    | KillFrontend
    | Publish
    | RecordEvent
    | RecoveryDone
    | OperationChanged
    | StoreBarred
    | StoreTarget
    | StopAll
    | Exit
)
