"""Messages between the supervisor and the agents of worker nodes, and the handshake of connections to the hub."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

from elastic_daemon.controller.nodes.head_failover import HeadInfo, ReplicatedState
from elastic_daemon.controller.protocol import CopiesDropped, CopiesListed, GpuSeen
from elastic_daemon.wire.codec import Decoder
from elastic_daemon.wire.copy_messages import KnownCopies
from elastic_daemon.wire.transfer_messages import KvPortOpened, KvTransferEnded, ReceiveKv, SendKv
from elastic_daemon.wire.zygote_messages import Configure, DownloadProgress, ForkRank, ModelInfo

Endpoint = Literal["control", "input", "output", "store", "clients", "head"]
"""A connection's target on the head node: the supervisor, the front end's ZMQ sockets, the store or the public port.
The hub itself responds to `head`, with one line of `HeadInfo`."""


@dataclass(frozen=True)
class OpenConnection:
    """The first line on each connection from a worker node. The hub forwards the rest to the endpoint `place`. A
    connection for a client sends the byte `C` before the TLS handshake. If `head` is set, only the head with
    that id accepts."""

    wire_tag = "Open"
    place: Endpoint
    head: str = ""


CLIENT_MARKER = b"C"
"""Precedes TLS on a connection that carries a client, so that the hub can pass it to another process."""
OPEN_DECODER: Decoder[OpenConnection] = Decoder(OpenConnection)
HEAD_DECODER: Decoder[HeadInfo] = Decoder(HeadInfo)
STATE_DECODER: Decoder[ReplicatedState] = Decoder(ReplicatedState)
OPEN_ACK = b"\n"
"""The reply to `OpenConnection`, followed by framed data. If the endpoint is down, the connection closes instead."""


@dataclass(frozen=True)
class RemoteRank:
    """A rank on a worker node. The first of its `pids` is the engine core."""

    rank: int
    incarnation: int
    pids: tuple[int, ...]


@dataclass(frozen=True)
class AgentHello:
    """The first message to each supervisor. The reply is `JoinConfig` or `JoinRejected`.

    `host` is the node's name and `release` the agent's version. `gpus` are its GPUs, as far as known before
    `AgentReady`. `ranks` are its running ranks, and `life` is the id of the daemon that they belong to. They reach the
    rendezvous store at `store_host` and `store_port`. `protocol` is the fingerprint of the agent's messages. `state` is
    its last `ReplicatedState`, still encoded, so that an agent with another protocol can be told why it is refused.
    """

    host: str
    release: str
    gpus: tuple[str, ...]
    ranks: tuple[RemoteRank, ...]
    life: str
    store_port: int
    store_host: str = "127.0.0.1"
    protocol: str = ""
    state: str = ""


@dataclass(frozen=True)
class AgentReady:
    """The node can start ranks on `gpus`. Its `model_info` and `model_digest` must match the head node's."""

    model_info: ModelInfo
    model_digest: str
    gpus: tuple[str, ...]


@dataclass(frozen=True)
class AgentFailed:
    """The node cannot serve this model, because of `error`."""

    error: str


@dataclass(frozen=True)
class RankForked:
    """The reply to a successful `StartRemoteRank`, with the pids of the `rank`."""

    rank: RemoteRank


@dataclass(frozen=True)
class RankForkFailed:
    """The reply to a `StartRemoteRank` that failed with `error`."""

    rank: int
    incarnation: int
    error: str


@dataclass(frozen=True)
class RemoteRankExited:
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
class NodeWatchdogStatus:
    """The node's watchdog is down with `error`, or up again if that is null. If `final`, it is not restarted."""

    error: str | None = None
    final: bool = False


@dataclass(frozen=True)
class AgentHeartbeat:
    """Sent ten times a second. `pages` has each rank's heartbeat page in base64, by incarnation."""

    pages: dict[int, str]


@dataclass(frozen=True)
class AgentLeaving:
    """The agent was told to stop, and exits when it has no ranks left, or after `within_s`."""

    within_s: float


AgentReport = (
    DownloadProgress | AgentReady | AgentFailed | RankForked | RankForkFailed | RemoteRankExited | RankReaped
    | EpochFenced | NodeGpus | NodeVerdict | NodeWatchdogStatus | AgentHeartbeat | AgentLeaving | CopiesListed
    | CopiesDropped | KvPortOpened | KvTransferEnded
)  # fmt: skip
FromAgent = AgentHello | AgentReport


@dataclass(frozen=True)
class JoinConfig:
    """`configure` is the request for the node's zygote. The agent kills ranks of any daemon but `daemon_id`, unless
    that daemon will `adopt` them. Without a head, it keeps its ranks for `head_timeout_s`."""

    daemon_id: str
    configure: Configure
    adopt: bool = False
    head_timeout_s: float = 0.0


@dataclass(frozen=True)
class JoinRejected:
    """The node cannot join, for the given `reason`. The agent may retry unless the rejection is `final`."""

    wire_tag = "Unwelcome"
    reason: str
    final: bool


@dataclass(frozen=True)
class JoinAccepted:
    """The reply to `AgentReady`: the node has joined."""


@dataclass(frozen=True)
class StartRemoteRank:
    """Fork a rank on the node's `gpus`. The agent replaces the paths and addresses in `request` with its own."""

    request: ForkRank
    gpus: tuple[str, ...]


@dataclass(frozen=True)
class KillRemoteRank:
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
class ShutdownStarted:
    """The daemon is draining for at most `remaining_s`. An agent that is stopped too keeps its ranks until
    `Shutdown`."""

    remaining_s: float


@dataclass(frozen=True)
class Shutdown:
    """The daemon is exiting. Kill its ranks, or with `keep_ranks` leave them to the next head."""

    keep_ranks: bool = False


@dataclass(frozen=True)
class HeadHeartbeat:
    """Sent twice a second. `unready_reason` is null if the node's readiness probe should succeed. While
    `moves_pending`, requests may still need the KV blocks of ranks that have left."""

    unready_reason: str | None
    moves_pending: bool = True


@dataclass(frozen=True)
class LeaveRejected:
    """The reply to `AgentLeaving` if the node's ranks cannot move away, for the given `reason`."""

    reason: str


ToAgent = (
    JoinConfig | JoinRejected | JoinAccepted | StartRemoteRank | KillRemoteRank | WatchLifeline | FenceEpoch
    | ReleaseGpu | PrefetchCheckpoint | ShutdownStarted | Shutdown | HeadHeartbeat | LeaveRejected | ReplicatedState
    | KnownCopies | ReceiveKv | SendKv
)  # fmt: skip
