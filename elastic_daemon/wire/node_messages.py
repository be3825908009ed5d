"""The commands that the supervisor sends to a node, and the node's reports.

They are method calls on the head node, and cross the agent's connection on a worker node.
"""

from dataclasses import dataclass, field
from typing import Any

from elastic_daemon.controller.protocol import (
    CopiesDropped,
    CopiesListed,
    GpuSeen,
    LinksProbed,
    NetworkChanged,
    Standstill,
    WeightFile,
)
from elastic_daemon.wire.zygote_messages import DownloadProgress


@dataclass(frozen=True)
class StartRank:
    """Fork a rank on the node's `gpus`, which are empty if they are unknown. The reply is `RankForked`.

    `members` is the planned group, and `slots` the number of expert slots per layer. With `host_copies`, the rank keeps
    copies of experts in host memory. If it `is_light`, it may read only a few experts. `weights` are the files that
    the group serves, once they are known.
    """

    rank: int
    incarnation: int
    members: tuple[int, ...]
    slots: int
    gpus: tuple[str, ...]
    log_level: str
    host_copies: bool
    is_light: bool = False
    weights: tuple[WeightFile, ...] = ()


@dataclass(frozen=True)
class KillRank:
    """Kill a rank, after logging its stacks if `dump_stacks` is set."""

    rank: int
    incarnation: int
    dump_stacks: bool


@dataclass(frozen=True)
class WatchLifeline:
    """Watch the `lifeline` of a rank."""

    rank: int
    incarnation: int
    lifeline: str


@dataclass(frozen=True)
class FenceEpoch:
    """Fence all epochs before `epoch` for all ranks of the node at once. The reply is `EpochFenced`."""

    epoch: int


@dataclass(frozen=True)
class ReleaseGpu:
    """An operator released this `gpu` from quarantine."""

    gpu: str


@dataclass(frozen=True)
class PrefetchCheckpoint:
    """Read the uncached parts of the checkpoint into the page cache."""


@dataclass(frozen=True)
class RecordShards:
    """The group serves these `shards`, which are digests by file name. The next start compares its own with them."""

    shards: dict[str, str]


@dataclass(frozen=True)
class KnownCopies:
    """The node's host copies that the controller relies on, as (layer, expert), sent after any change. The `needed`
    ones are evicted last. The `redundant` ones have several replicas. The `obsolete` ones are deleted at once, because
    their experts have moved to other nodes."""

    needed: tuple[tuple[int, int], ...] = ()
    redundant: tuple[tuple[int, int], ...] = ()
    obsolete: tuple[tuple[int, int], ...] = ()


@dataclass(frozen=True)
class KeepAdapterFiles:
    """Ranks need the LoRA adapters with these `digests`, and no others. Each `call` gets an `AdapterFileReply`."""

    call: str
    digests: frozenset[str]


@dataclass(frozen=True)
class ReadAdapterFile:
    """Send the chunk at `offset` of the adapter with this `digest`, in reply to `call`."""

    call: str
    digest: str
    offset: int


@dataclass(frozen=True)
class WriteAdapterFile:
    """Write `data` at `offset` of the adapter with this `digest`, which is complete at `size`, and reply to `call`."""

    call: str
    digest: str
    offset: int
    data: bytes = field(repr=False)
    size: int


AdapterFileCommand = KeepAdapterFiles | ReadAdapterFile | WriteAdapterFile


@dataclass(frozen=True)
class ProbePeers:
    """Probe the links to these `peers`, by name. The reply is `LinksProbed` with the same `serial`."""

    serial: int
    peers: dict[str, tuple[str, int]]


@dataclass(frozen=True)
class PeerAddresses:
    """The `addresses` on which all nodes run collectives."""

    addresses: tuple[str, ...]


NodeCommand = (
    StartRank | KillRank | WatchLifeline | FenceEpoch | ReleaseGpu | PrefetchCheckpoint | KnownCopies
    | AdapterFileCommand | ProbePeers | PeerAddresses | RecordShards
)  # fmt: skip


@dataclass(frozen=True)
class RankForked:
    """A rank runs as these `pids`, the engine core's first."""

    rank: int
    incarnation: int
    pids: tuple[int, ...]


@dataclass(frozen=True)
class RankForkFailed:
    """The reply to a `StartRank` that failed with `error`."""

    rank: int
    incarnation: int
    error: str


@dataclass(frozen=True)
class RankExited:
    """A rank's process has exited or is exiting. `exit_reason` is null if unknown."""

    rank: int
    incarnation: int
    exit_reason: str | None


@dataclass(frozen=True)
class RankReaped:
    """A rank's process was reaped with this exit `status`."""

    rank: int
    incarnation: int
    status: str


@dataclass(frozen=True)
class EpochFenced:
    """All ranks on this node now discard steps of epochs before `epoch`."""

    epoch: int


@dataclass(frozen=True)
class NodeGpus:
    """The state of all the node's `gpus`, as seen by its watchdog."""

    gpus: tuple[GpuSeen, ...]


@dataclass(frozen=True)
class NodeVerdict:
    """A verdict of the node's watchdog. `body` is as in docs/watchdog.md, with GPU names that lack the node suffix."""

    body: dict[str, Any]


@dataclass(frozen=True)
class CheckpointStatus:
    """The result of a check of the node's checkpoint. With an `error`, no rank could load from it."""

    error: str | None


@dataclass(frozen=True)
class AdapterFileReply:
    """The result of a `call`: the `digests` that the node has, the `data` of a file of this `size`, or an `error`."""

    call: str
    digests: frozenset[str] = frozenset()
    data: bytes = field(default=b"", repr=False)
    size: int = 0
    error: str = ""


@dataclass(frozen=True)
class NodeAddress:
    """The node runs collectives on `address`, and answers link probes there on `probe_port`."""

    address: str
    probe_port: int


NodeReport = (
    DownloadProgress | RankForked | RankForkFailed | RankExited | RankReaped | EpochFenced | NodeGpus | NodeVerdict
    | Standstill | CopiesListed | CopiesDropped | CheckpointStatus | AdapterFileReply | LinksProbed | NodeAddress
    | NetworkChanged
)  # fmt: skip
