"""Events: the controller's input. Many come from a rank or the front end unchanged.

Rank events carry an incarnation, and an epoch where one applies, so that the controller can discard stale ones.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from elastic_daemon.controller.placement import Placement
from elastic_daemon.controller.protocol.base import ExpertMap, Identity, Layout, Tokens, WeightFile


@dataclass(frozen=True)
class RankReading:
    """The rank has made progress reading weights or compiling, at startup or in a regroup. Sent at most every 5 s."""

    rank: int
    incarnation: int


@dataclass(frozen=True)
class RankLoaded:
    """The rank has read its weights and is preparing its device, so storage cannot explain a later hang."""

    rank: int
    incarnation: int


@dataclass(frozen=True)
class RankReady:
    """The rank has loaded its weights and is parked outside the group.

    `layers` is the number of MoE layers, `expert_map` the local expert map, and `gpu` its GPU's UUID (None on CPU).
    `layout` identifies its token format and weight layout, and is None if one process always holds all experts.
    `integrity_error` is why its integrity checks failed their self-test; it then never sends `RankChecked`.
    `is_light` means that it has read only a few experts. It has read `checkpoint_bytes` in all, and `seconds` has the
    duration of each phase of its start. `weights` are the files of its checkpoint, and `audits` the results of each
    shard's first arithmetic audit.
    """

    rank: int
    incarnation: int
    layers: int
    expert_map: ExpertMap
    gpu: str | None = None
    layout: Layout | None = None
    integrity_error: str | None = None
    is_light: bool = False
    checkpoint_bytes: int = 0
    seconds: Mapping[str, float] = field(default_factory=dict)
    weights: tuple[WeightFile, ...] = ()
    audits: tuple[tuple[float, ...], ...] = ()


@dataclass(frozen=True)
class RankExited:
    """The operating system reports that a rank's process has exited or is exiting."""

    rank: int
    incarnation: int
    status: str
    by_device: bool = False  # the exit points to a GPU fault


@dataclass(frozen=True)
class HostLost:
    """A node has died or is unreachable, and its ranks are lost."""

    ranks: tuple[Identity, ...]
    status: str


@dataclass(frozen=True)
class HostReturned:
    """A lost node is back, and still runs these ranks. They repeat their `RankReady`."""

    ranks: tuple[Identity, ...]


@dataclass(frozen=True)
class HostAwaited:
    """No rank has been told of the fence, because a silent node that the group needs has not confirmed it."""


@dataclass(frozen=True)
class LinksProbed:
    """The result of the `ProbeLinks` with this `serial` on `node`: its `unreachable` peers, and `lossy` ones."""

    serial: int
    unreachable: tuple[str, ...] = ()
    lossy: tuple[str, ...] = ()
    node: str = ""


@dataclass(frozen=True)
class NetworkChanged:
    """The collectives of `node` belong on another address. Its `outdated` ranks follow only by restarting."""

    outdated: tuple[Identity, ...] = ()
    node: str = ""


@dataclass(frozen=True)
class GroupProgress:
    """Sent twice a second. Requests have waited `stalled_s` for a step, and the front end has delivered `tokens`."""

    stalled_s: float
    tokens: int
    in_flight: int


@dataclass(frozen=True)
class NodeLeaving:
    """A worker node's agent is stopping, and kills its remaining ranks in `within_s`. The event may be repeated.

    It applies until a `GpusSeen` lists none of the node's GPUs, because the next agent may have the same name.
    """

    node: str
    within_s: float


@dataclass(frozen=True)
class NodeReplacement:
    """The result of `ReplaceNode`. If the eviction was not `accepted`, `reason` explains why."""

    node: str
    accepted: bool
    reason: str = ""


@dataclass(frozen=True)
class RankFailed:
    """The rank has hit a fatal `error` and waits to be killed, or could not be forked.

    `by_device` is true if the error points to its GPU. `refused` is true if the model or configuration is unsupported,
    so that every rank will fail in the same way. `shard` is the TP shard that had the error.
    """

    rank: int
    incarnation: int
    error: str
    by_device: bool
    refused: bool = False
    shard: int = 0


@dataclass(frozen=True)
class RankFault:
    """A collective failed with `error`, and the rank has parked. It knows of no process exit.

    `culprit` is the rank whose connection broke, which can be this one, or null if the transport does not say.
    """

    rank: int
    incarnation: int
    epoch: int
    error: str
    culprit: int | None = None


@dataclass(frozen=True)
class PairTested:
    """The result of the `ConnectPair` with this `serial`: an `error`, or null if the two ranks have connected."""

    rank: int
    incarnation: int
    epoch: int
    serial: int
    error: str | None


@dataclass(frozen=True)
class RankQuiesced:
    """All members have finished the epoch's last step, so a fence aborts no work."""

    rank: int
    incarnation: int
    epoch: int


@dataclass(frozen=True)
class RankBusy:
    """The rank may need up to `seconds` to respond to the fence, because of a long prompt, compilation or loading."""

    rank: int
    incarnation: int
    epoch: int
    seconds: float


@dataclass(frozen=True)
class RankFenced:
    """The rank has left its collectives and is parked until `Regroup`. `expert_map` is its actual local expert map."""

    rank: int
    incarnation: int
    epoch: int
    expert_map: ExpertMap


@dataclass(frozen=True)
class RankRegrouped:
    """The rank has loaded its experts and connected to the group, and waits for `Resume`.

    `seconds` has the keys `group` and `repair`. `loaded` maps each source (`host`, `checkpoint`) to bytes and seconds.
    `unusable` lists the (layer, expert) host copies that were missing or corrupt, and were read from the checkpoint.
    """

    rank: int
    incarnation: int
    epoch: int
    seconds: Mapping[str, float]
    loaded: Mapping[str, tuple[int, float]] = field(default_factory=dict)
    unusable: tuple[tuple[int, int], ...] = ()


@dataclass(frozen=True)
class RegroupFailed:
    """The rank could not connect to all members, because of `error`."""

    rank: int
    incarnation: int
    epoch: int
    error: str


@dataclass(frozen=True)
class RankRespread:
    """The rank has finished its part of respread `serial`, and `expert_map` is its new local expert map.

    It received `bytes`, which delayed its steps by `seconds`.
    """

    rank: int
    incarnation: int
    epoch: int
    serial: int
    expert_map: ExpertMap
    seconds: float
    bytes: int


@dataclass(frozen=True)
class RankStored:
    """The rank has copied `experts`, given as (layer, expert), to host memory, where they outlive it.

    That took `seconds`, for `bytes`. One `StoreExperts` may get several responses.
    """

    rank: int
    incarnation: int
    epoch: int
    experts: tuple[tuple[int, int], ...]
    seconds: float
    bytes: int


@dataclass(frozen=True)
class LoadCounted:
    """The first member reports the group's recent expert load, for load balancing.

    `tokens` has the counts by layer and expert. `excesses` has each layer's imbalance (the fraction by which the
    busiest rank exceeds the mean), or is None if the ranks rebalance by themselves.
    """

    rank: int
    incarnation: int
    epoch: int
    tokens: Tokens
    excesses: tuple[float, ...] | None


@dataclass(frozen=True)
class ExpertMapChanged:
    """Load balancing has moved experts within a step, and `expert_map` is the rank's new local expert map."""

    rank: int
    incarnation: int
    epoch: int
    expert_map: ExpertMap


@dataclass(frozen=True)
class RankChecked:
    """An integrity check of all of the rank's shards has ended, and found no changed weights.

    `serial` is that of the `CheckIntegrity` that preceded its start, or 0 for a rolling check. `period_s` is the
    current period of the rolling checks, and `seconds` the time spent on this one. `audits` has each shard's result of
    the arithmetic audit, with finite values only, and is empty if the model has no audit. The check
    began after all steps with a number below `step`. `sent_at` is on the rank's monotonic clock, if known.
    """

    rank: int
    incarnation: int
    epoch: int
    serial: int
    period_s: float
    seconds: float
    audits: tuple[tuple[float, ...], ...]
    step: int = 0
    sent_at: float | None = None


@dataclass(frozen=True)
class RankCorrupted:
    """The rank's weights have changed, and it has stopped. Repeated before each `RankFenced` until they are repaired.

    It applies in any epoch. `serial` counts the incarnation's findings, so a repeated message is not a second fault.
    `shard` is the first damaged TP shard, and `tensors` names up to 8 damaged tensors. `slots` lists all damaged expert
    slots as (layer, slot), and `dense` is true if anything else is damaged. `unverified_s` is how long ago
    all of these were last seen intact. `sent_at` is as in `RankChecked`.
    """

    rank: int
    incarnation: int
    epoch: int
    serial: int
    shard: int
    tensors: tuple[str, ...]
    slots: tuple[tuple[int, int], ...]
    dense: bool
    unverified_s: float
    sent_at: float | None = None


@dataclass(frozen=True)
class FrontendReady:
    """The front end accepts connections."""


@dataclass(frozen=True)
class FrontendExited:
    """The front end has exited. This is reported before the next one starts, so it needs no incarnation."""

    status: str


@dataclass(frozen=True)
class FrontendSynced:
    """The front end has assigned every request to a rank of this epoch. Sent once per epoch.

    `kept` counts the requests that stayed on their rank. Of those that moved, `replayed` had delivered tokens, and
    `restarted` had none. `lost` counts failed requests since the last sync, and `delivered` all tokens since its start.
    Requests have waited `paused_s` since the last completed step.
    """

    epoch: int
    kept: int
    replayed: int
    restarted: int
    lost: int
    delivered: int
    paused_s: float = 0.0


@dataclass(frozen=True)
class FrontendMoved:
    """The `draining` incarnations have no requests left, and will get no more."""

    epoch: int
    draining: tuple[int, ...]


@dataclass(frozen=True)
class CheckRequested:
    """A request had non-finite logits, and waits for an integrity check of all members.

    `serial` counts up. The message is repeated for each new epoch or supervisor until `CheckFinished` answers it.
    """

    serial: int


@dataclass(frozen=True)
class LoadSampled:
    """The load on the `ranks` that take requests, sent twice a second while the group serves.

    `requests` counts all in flight, of which `running` are in a batch and `queued` have waited for one for over a
    second. `refused` counts refusals since the last sample. `batch_slots` is per rank. `kv_caches` is the KV cache that
    running and waiting requests need, in caches of one rank. `prefill_steps` sums over the ranks the share of the next
    step's token budget that prompts fill. `ttft_s` and `itl_s` are recent latencies, or null.
    """

    ranks: int
    batch_slots: int
    requests: int = 0
    running: int = 0
    queued: int = 0
    refused: int = 0
    kv_caches: float = 0.0
    prefill_steps: float = 0.0
    ttft_s: float | None = None
    itl_s: float | None = None


class VerdictKind(StrEnum):
    """The watchdog's verdicts, in order of severity."""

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
    """The watchdog reports that the whole group has stalled, and cannot identify a rank as the cause."""

    epoch: int
    reason: str
    patience_s: float = 0.0  # how long all ranks may stay slow or disconnected before any is excluded


@dataclass(frozen=True)
class TelemetryVerdict:
    """A watchdog verdict. It replaces the previous verdict on the same subject."""

    subject: str  # a GPU or a rank
    ranks: tuple[Identity, ...]  # the affected ranks
    verdict: VerdictKind
    act: bool  # if false, the verdict is only reported
    reason: str
    at: float  # when it was issued
    of_host: bool = False  # remove all ranks on the GPU's node, or none
    lost_share: float = 0.0  # of the time, in which the group waits for this slow rank

    @property
    def about_gpu(self) -> bool:
        """True if the GPU itself is bad, so that restarting its rank would not help."""
        return self.verdict in (VerdictKind.DRAIN, VerdictKind.EXCLUDE)


@dataclass(frozen=True)
class GpuSeen:
    """The watchdog's view of a GPU. If it is not `fit` to run a rank, `reason` explains why."""

    uuid: str
    fit: bool
    reason: str = ""
    pci_address: str | None = field(default=None, compare=False)
    serial: str | None = field(default=None, compare=False)
    verdict: VerdictKind = VerdictKind.OK
    needs_reboot: bool = False  # of its node


@dataclass(frozen=True)
class GpusSeen:
    """The watchdog's complete GPU list. A GPU that is not listed is considered missing."""

    gpus: tuple[GpuSeen, ...]
    rank_limits: tuple[tuple[str, int | None], ...] = ()  # the most ranks that each worker node may run


@dataclass(frozen=True)
class GpuReleased:
    """An operator has released a GPU for use."""

    uuid: str


@dataclass(frozen=True)
class CopiesDropped:
    """A node's host copies of `experts`, given as (layer, expert), are gone. They had `bytes`, and were evicted if
    `low_memory` is set. The supervisor fills in `node`, which is empty for the head node."""

    experts: tuple[tuple[int, int], ...]
    bytes: int
    node: str = ""
    low_memory: bool = True


@dataclass(frozen=True)
class CopiesListed:
    """A node has host copies of exactly these `experts`, given as (layer, expert). Its agent sends this to each
    supervisor, which fills in `node`. A lost node has none."""

    experts: tuple[tuple[int, int], ...]
    node: str = ""


@dataclass(frozen=True)
class RuntimeDirLost:
    """The runtime directory was deleted. Its contents have been recreated, except for the host copies of experts."""

    error: str | None  # set if clients cannot reach the daemon at the usual path


@dataclass(frozen=True)
class ScaleCommand:
    """An operator requests `target` ranks."""

    operation: str
    target: int
    retire: tuple[int, ...] | None  # the ranks to remove; None lets the controller choose
    timeout_s: float  # for the whole operation
    patient: bool = False  # keep doubling the timeout while new ranks make progress


class RankOperation(StrEnum):
    """The operations on a single rank."""

    DRAIN = "drain"  # move its requests and experts away, then remove it
    EXCLUDE = "exclude"  # remove it immediately
    RELEASE = "release"  # allow it to restart


@dataclass(frozen=True)
class RankCommand:
    operation: str
    rank: int
    kind: RankOperation
    timeout_s: float


@dataclass(frozen=True)
class AutomationSwitched:
    """An operator has switched restarts and verdict enforcement on or off. Recovery from a crash is always on."""

    enabled: bool


@dataclass(frozen=True)
class AutoscaleSwitched:
    """An operator has paused or resumed autoscaling."""

    enabled: bool


@dataclass(frozen=True)
class StopRequested:
    """A graceful shutdown is requested."""

    timeout_s: float
    cause: str | None = None  # None for an operator's request


@dataclass(frozen=True)
class DrainComplete:
    """The last request has finished during a shutdown."""


@dataclass(frozen=True)
class SpreadPlanned:
    """The result of `PlanSpread`: the target placement, and the number of expert loads needed to reach it."""

    number: int
    placement: Placement
    loads: int


@dataclass(frozen=True)
class Tick:
    """Time has passed. Deadlines expire only on this event."""


@dataclass(frozen=True)
class Stalled:
    """The supervisor itself has stalled, so it neither received events nor executed pending actions."""

    seconds: float


RankEvent = (
    RankReading
    | RankLoaded
    | RankReady
    | RankExited
    | RankFailed
    | RankFault
    | PairTested
    | RankQuiesced
    | RankBusy
    | RankFenced
    | RankRegrouped
    | RegroupFailed
    | RankRespread
    | RankStored
    | LoadCounted
    | ExpertMapChanged
    | RankChecked
    | RankCorrupted
)
FrontendEvent = FrontendReady | FrontendExited | FrontendSynced | FrontendMoved | CheckRequested
OperatorEvent = StopRequested | DrainComplete | ScaleCommand | RankCommand | AutomationSwitched | AutoscaleSwitched
WatchdogEvent = TelemetryVerdict | Standstill | GpusSeen | GpuReleased
Event = (
    RankEvent
    | FrontendEvent
    | OperatorEvent
    | WatchdogEvent
    | HostLost
    | HostReturned
    | HostAwaited
    | LinksProbed
    | NetworkChanged
    | GroupProgress
    | NodeLeaving
    | NodeReplacement
    | CopiesDropped
    | CopiesListed
    | RuntimeDirLost
    | SpreadPlanned
    | LoadSampled
    | Tick
    | Stalled
)
