"""Types shared by events and actions, and the controller snapshot for supervisor failover."""

from dataclasses import dataclass, field
from enum import StrEnum

ExpertMap = tuple[tuple[int, ...], ...]  # a rank's expert ids, by layer and slot
Tokens = tuple[tuple[int, ...], ...]  # routed tokens, by layer and expert
Identity = tuple[int, int]  # (rank, incarnation)
StepSpans = tuple[tuple[int, int], ...]  # the first step of each span, and the first one after it


@dataclass(frozen=True)
class Layout:
    """A rank's token format and expert weight layout."""

    digest: str  # must be equal on all ranks
    kernels: str  # a readable description, with the names of the kernels and the device
    shared_state: str = ""  # a digest of what the MoE layers keep outside their slots, and of the weight layout


DRAFT_PREFIX = "draft/"


@dataclass(frozen=True)
class WeightFile:
    """The whole contents of a safetensors file. The name of a draft model's begins with `DRAFT_PREFIX`."""

    name: str
    digest: str
    tensors: bytes = field(default=b"", compare=False, repr=False)  # a compressed line for each, with its digest
    stamp: str = field(default="", compare=False)  # of the copy that was read; any write changes it
    inode: int = field(default=0, compare=False)
    tail: str = field(default="", compare=False)  # a digest of its last bytes, unless these are all zero


@dataclass(frozen=True)
class RankSnapshot:
    """A rank whose process was alive when the snapshot was saved."""

    rank: int
    incarnation: int
    starts: int
    gpus: tuple[str, ...]  # empty if unknown
    ready: bool  # it has finished starting, and responds to a fence
    layout: Layout | None = None
    newcomer: bool = False  # it has not been in a serving group yet
    began: float | None = None  # its start time, while it is starting
    corruption_serial: int | None = None  # of the last `RankCorrupted` that was counted
    checked_steps: int | None = 0  # its first step that no clean check covers; None if it has not served
    parked: str | None = None  # why it is outside the group


class CorruptionCause(StrEnum):
    CHECKSUM = "checksum"
    AUDIT = "audit"


@dataclass(frozen=True)
class Incident:
    """A rank was found to be corrupted."""

    rank: int
    incarnation: int
    gpu: str | None  # of the corrupted shard; None if unknown
    cause: CorruptionCause
    at: float  # on the controller's clock
    tensors: tuple[str, ...] = ()
    repaired: bool = False  # the group has served since
    excluded: bool = False  # the rank is excluded in place of its unknown GPU, or will be once it can be spared


@dataclass(frozen=True)
class AutoscaleSnapshot:
    """The autoscaler's state. It has no points in time, so it is valid on another head node too."""

    enabled: bool = True
    gpu_seconds_saved: float = 0.0
    recommended: int | None = None
    ranks_per_worker: int = 0  # the size of a worker node; 0 if unknown


@dataclass(frozen=True)
class ControllerSnapshot:
    """The state that the next supervisor cannot get from the surviving processes. It is stored as JSON."""

    epoch: int  # the highest ever used
    incarnation: int  # the highest ever used
    ranks: tuple[RankSnapshot, ...]
    absent: dict[int, str]  # wanted ranks without a process, with the reasons
    wanted: tuple[int, ...]  # the ranks that should serve, ignoring an unfinished operation
    left_out: dict[int, str]  # ranks that stay down until an operator releases them, with the reasons
    ordered: tuple[int, ...]  # ranks to start even if automatic restarts are off
    automatic: bool  # verdicts are enforced, and lost ranks are restarted
    layers: int | None  # the number of MoE layers, once known
    gpus: tuple[str, ...] | None  # UUIDs by index, once known
    served: bool  # the endpoint has served at some time
    stop_by: float | None  # the deadline of a requested shutdown
    ended: tuple[int, str] | None  # the exit status and reason, once the daemon is exiting
    loading: tuple[int, ...] = ()  # ranks that are loading experts, and may respond late to a fence
    closed: bool = False  # the shutdown has begun, and new requests are rejected
    tokens: Tokens | None = None  # the last measured expert load
    start_s: float = 0.0  # the duration of the last rank start; timeouts depend on it
    connect_s: float = 0.0  # the time that the last group took to connect; timeouts depend on it
    places: dict[int, tuple[str, ...]] = field(default_factory=dict)  # GPUs reserved for absent ranks
    evicted_for: tuple[str, ...] = ()  # GPUs that have caused an eviction, and must not cause another
    autoscale: AutoscaleSnapshot | None = None
    cache_generation: int = 0
    incidents: tuple[Incident, ...] = ()
    doubted_steps: StepSpans = ()
    distrusted_since: float = 0.0  # see `MembershipSnapshot`
    removals: dict[int, tuple[int, str]] = field(default_factory=dict)  # for their cost, by rank, with the reason
    weights: str = ""  # the digest of the first group's weight files
    shared_states: tuple[str, ...] = ()  # see `Layout`: of the ranks that were admitted last
