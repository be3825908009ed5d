"""What the controller hears.

Whatever a rank says carries its incarnation, and its epoch where it belongs to one: the controller drops what an old
process or an old epoch says.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from elastic_daemon.controller.protocol.base import ExpertMap, Identity, Layout, Tokens
from elastic_daemon.placement import Placement


@dataclass(frozen=True)
class RankReading:
    """It reads weights or compiles kernels, at its start or for a regroup, and has got on lately. Said every five
    seconds at the most."""

    wire_tag = "RankReading"
    rank: int
    incarnation: int


@dataclass(frozen=True)
class RankLoaded:
    """It has read its weights, and prepares its device: what it hangs in from here on is no storage."""

    wire_tag = "RankLoaded"
    rank: int
    incarnation: int


@dataclass(frozen=True)
class RankReady:
    """Constructed alone, weights loaded, parked.

    `layers`: how many have experts. `column`: the experts that its slots hold. `gpu`: the UUID of the GPU that it found
    itself on, None on CPU. `layout`: how it exchanges tokens, and how its experts lie if they ever move; None where
    one process has them all for good.
    """

    wire_tag = "RankReady"
    rank: int
    incarnation: int
    layers: int
    column: ExpertMap
    gpu: str | None = None
    layout: Layout | None = None


@dataclass(frozen=True)
class RankExited:
    """Its process is dead, or dying and beyond recall; the operating system says so.

    `by_device`: how it ended speaks against its GPU.
    """

    rank: int
    incarnation: int
    status: str
    by_device: bool = False


@dataclass(frozen=True)
class HostLost:
    """A host is dead, or cut off, and all of its `ranks` with it."""

    ranks: tuple[Identity, ...]
    status: str


@dataclass(frozen=True)
class RankFailed:
    """It cannot go on, says why (`error`), and waits to be killed; or it could not even be forked.

    `by_device`: the error speaks against its GPU, and not against files, memory or whatever else it needs.
    `refused`: it is about what the daemon was told to serve, and every rank will say the same. `shard`: number of the
    process that has met it.
    """

    wire_tag = "RankFailed"
    rank: int
    incarnation: int
    error: str
    by_device: bool
    refused: bool = False
    shard: int = 0


@dataclass(frozen=True)
class RankFault:
    """A collective failed in it, with this `error`, and it parked itself; no process died as far as it knows."""

    wire_tag = "RankFault"
    rank: int
    incarnation: int
    epoch: int
    error: str


@dataclass(frozen=True)
class RankQuiesced:
    """Its last step of this epoch has ended, and so has that of all other members: the fence voids nothing."""

    wire_tag = "RankQuiesced"
    rank: int
    incarnation: int
    epoch: int


@dataclass(frozen=True)
class RankBusy:
    """It may need so many `seconds` before it answers this epoch's fence: for a long prompt, to compile or to load."""

    wire_tag = "RankBusy"
    rank: int
    incarnation: int
    epoch: int
    seconds: float


@dataclass(frozen=True)
class RankFenced:
    """Out of its collectives, stepping no more, until it is told to regroup. `column`: what its slots really hold."""

    wire_tag = "RankFenced"
    rank: int
    incarnation: int
    epoch: int
    column: ExpertMap


@dataclass(frozen=True)
class RankRegrouped:
    """Group built, experts in place; waits for Resume. `seconds` has the keys 'group' and 'repair'.

    `loaded`: source (`host`, `checkpoint`) -> bytes and seconds, of the experts that were loaded for it. `unusable`:
    (layer, expert) of copies in host memory that were missing or damaged; those came from the checkpoint.
    """

    wire_tag = "RankRegrouped"
    rank: int
    incarnation: int
    epoch: int
    seconds: Mapping[str, float]
    loaded: Mapping[str, tuple[int, float]] = field(default_factory=dict)
    unusable: tuple[tuple[int, int], ...] = ()


@dataclass(frozen=True)
class RegroupFailed:
    """A member did not come; `error` says more."""

    wire_tag = "RegroupFailed"
    rank: int
    incarnation: int
    epoch: int
    error: str


@dataclass(frozen=True)
class RankRespread:
    """Its part of respread `serial` is done, while it served: `column` is what it holds now.

    `seconds`: for which steps had to wait. `bytes`: received.
    """

    wire_tag = "RankRespread"
    rank: int
    incarnation: int
    epoch: int
    serial: int
    column: ExpertMap
    seconds: float
    bytes: int


@dataclass(frozen=True)
class RankStored:
    """Copies of `experts`, (layer, expert), are complete in host memory, where they outlive this rank.

    `seconds` and `bytes`: what that took. One `StoreExperts` may be answered in several parts.
    """

    wire_tag = "RankStored"
    rank: int
    incarnation: int
    epoch: int
    experts: tuple[tuple[int, int], ...]
    seconds: float
    bytes: int


@dataclass(frozen=True)
class LoadCounted:
    """It is time to balance, says the first member. `tokens`: of each expert in each layer, lately and in the whole
    group. `excesses`: the share by which the hottest rank of each layer is over the mean with them; None where ranks
    balance by themselves."""

    wire_tag = "LoadCounted"
    rank: int
    incarnation: int
    epoch: int
    tokens: Tokens
    excesses: tuple[float, ...] | None


@dataclass(frozen=True)
class ExpertMapChanged:
    """Load balancing has moved experts within a step: `column` is what this rank holds now."""

    wire_tag = "ExpertMapChanged"
    rank: int
    incarnation: int
    epoch: int
    column: ExpertMap


@dataclass(frozen=True)
class FrontendReady:
    """It accepts connections."""

    wire_tag = "FrontendReady"


@dataclass(frozen=True)
class FrontendExited:
    """Reported before the next front end is started, so there is only ever one to speak of."""

    status: str


@dataclass(frozen=True)
class FrontendSynced:
    """Every request has found its place in this epoch. Said once for each.

    `kept`: requests of ranks that live. Of those that others take over, `replayed` had delivered tokens, `restarted`
    none. `lost`: those that were ended with an error since the last one. `delivered`: tokens it has delivered in all
    its life.
    """

    wire_tag = "FrontendSynced"
    epoch: int
    kept: int
    replayed: int
    restarted: int
    lost: int
    delivered: int


@dataclass(frozen=True)
class FrontendMoved:
    """No request is on the `draining` incarnations any more, and none will come."""

    wire_tag = "FrontendMoved"
    epoch: int
    draining: tuple[int, ...]


class VerdictKind(StrEnum):
    """The watchdog's verdicts, the lightest first."""

    OK = "ok"
    SUSPECT = "suspect"
    RESTART_RANK = "restart-rank"
    DRAIN = "drain"
    EXCLUDE = "exclude"

    @property
    def acts(self) -> bool:
        return self not in (VerdictKind.OK, VerdictKind.SUSPECT)


@dataclass(frozen=True)
class Standstill:
    """The watchdog has seen the group of `epoch` stand still for too long, and can blame no rank.

    `patience_s`: for so much longer all ranks may be slow, or out of reach of each other, and none is given up.
    """

    epoch: int
    reason: str
    patience_s: float = 0.0


@dataclass(frozen=True)
class TelemetryVerdict:
    """What the watchdog says about a GPU or a rank (`subject`), and so about `ranks`.

    It replaces what was said about the same subject before. Nothing is done about it unless `act`. `at`: when it was
    judged. `of_host`: all ranks on the host of that GPU are to go, or none.
    """

    subject: str
    ranks: tuple[Identity, ...]
    verdict: VerdictKind
    act: bool
    reason: str
    at: float
    of_host: bool = False

    @property
    def about_gpu(self) -> bool:
        """The GPU is bad, whichever process runs on it."""
        return self.verdict in (VerdictKind.DRAIN, VerdictKind.EXCLUDE)


@dataclass(frozen=True)
class GpuSeen:
    """`fit`: nothing is known against running a rank on it; else `reason` says what."""

    uuid: str
    fit: bool
    reason: str = ""


@dataclass(frozen=True)
class GpusSeen:
    """All GPUs that the watchdog knows. One that is not among them is not there."""

    gpus: tuple[GpuSeen, ...]


@dataclass(frozen=True)
class GpuReleased:
    """An operator lets this GPU be used again."""

    uuid: str


@dataclass(frozen=True)
class CopiesDropped:
    """The copies in host memory of these (layer, expert) were deleted, since memory is short."""

    experts: tuple[tuple[int, int], ...]
    bytes: int


@dataclass(frozen=True)
class RuntimeDirLost:
    """What was in the runtime directory is gone, copies of experts too; all else has been made anew.

    `trouble`: why operators do not find this daemon where they look for it; None: they do.
    """

    trouble: str | None


@dataclass(frozen=True)
class ScaleCommand:
    """Serve with `target` ranks. `retire`: who is to leave, None: whoever can best be spared.

    `timeout_s` bounds the whole operation. `patient`: it doubles for as long as new ranks get on with their start.
    """

    operation: str
    target: int
    retire: tuple[int, ...] | None
    timeout_s: float
    patient: bool = False


class RankAction(StrEnum):
    """What an operator can ask for one rank."""

    DRAIN = "drain"  # move its requests and experts away, then let it go
    EXCLUDE = "exclude"  # give it up at once
    RELEASE = "release"  # it may come back


@dataclass(frozen=True)
class RankCommand:
    operation: str
    rank: int
    deed: RankAction
    timeout_s: float


@dataclass(frozen=True)
class AutomationSwitched:
    """Off: nothing is restored and no verdict acted on; the death of a process is still recovered from."""

    enabled: bool


@dataclass(frozen=True)
class StopRequested:
    """`cause`: who wants it, where that is not an operator."""

    timeout_s: float
    cause: str | None = None


@dataclass(frozen=True)
class DrainComplete:
    pass


@dataclass(frozen=True)
class SpreadPlanned:
    """`placement`: where experts should be. `loads`: how many have to move for it."""

    number: int
    placement: Placement
    loads: int


@dataclass(frozen=True)
class Tick:
    """Time has passed. Deadlines expire on this event only."""


@dataclass(frozen=True)
class Stalled:
    """The supervisor itself stood still for so long. It heard nobody, and may have left unsaid what it had decided."""

    seconds: float


RankEvent = (
    RankReading
    | RankLoaded
    | RankReady
    | RankExited
    | RankFailed
    | RankFault
    | RankQuiesced
    | RankBusy
    | RankFenced
    | RankRegrouped
    | RegroupFailed
    | RankRespread
    | RankStored
    | LoadCounted
    | ExpertMapChanged
)
FrontendEvent = FrontendReady | FrontendExited | FrontendSynced | FrontendMoved
OperatorEvent = StopRequested | DrainComplete | ScaleCommand | RankCommand | AutomationSwitched
WatchdogEvent = TelemetryVerdict | Standstill | GpusSeen | GpuReleased
Event = (
    RankEvent
    | FrontendEvent
    | OperatorEvent
    | WatchdogEvent
    | HostLost
    | CopiesDropped
    | RuntimeDirLost
    | SpreadPlanned
    | Tick
    | Stalled
)
