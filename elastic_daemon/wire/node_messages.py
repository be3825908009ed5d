"""What the supervisor and the agents of other hosts tell each other, and how an agent asks for a connection. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

from elastic_daemon.controller.protocol import GpuSeen
from elastic_daemon.wire.codec import Decoder
from elastic_daemon.wire.zygote_messages import Configure, DownloadProgress, ForkRank, ModelInfo

Endpoint = Literal["control", "input", "output", "store", "clients"]
"""What a connection from another host leads to: the supervisor, the front end's two ends, the rendezvous store, or the
daemon's own port, where clients come in."""


@dataclass(frozen=True)
class OpenConnection:
    """The first line of each connection from another host: what comes after it goes to `place`. One for a client has
    the byte `C` before TLS begins."""

    wire_tag = "Open"
    place: Endpoint


CLIENT_MARKER = b"C"
"""Comes before TLS on a connection that is to carry a client, so that the hub can hand it to another process."""

OPEN_DECODER: Decoder[OpenConnection] = Decoder(OpenConnection)

OPEN_ACK = b"\n"
"""The answer to `OpenConnection`. Where nobody answers at `place`, the connection ends instead. Framed bytes follow."""


@dataclass(frozen=True)
class RemoteRank:
    """A process of a rank that lives on an agent's host; `pids` begin with that of the engine core."""

    rank: int
    incarnation: int
    pids: tuple[int, ...]


@dataclass(frozen=True)
class AgentHello:
    """The first message to each supervisor, and the answer is `JoinConfig` or `JoinRejected`.

    `host`: its name. `release`: of the daemon's code. `gpus`: what ranks can run on there, as far as it is
    known before `AgentReady`. `ranks`: those that live.
    `life`: of the daemon that they belong to. `store_port`, `store_host`: where its ranks find the rendezvous store.
    """

    wire_tag = "AgentHello"
    host: str
    release: str
    gpus: tuple[str, ...]
    ranks: tuple[RemoteRank, ...]
    life: str
    store_port: int
    store_host: str = "127.0.0.1"


@dataclass(frozen=True)
class AgentReady:
    """It can start ranks. `model_info`: what its vLLM says of flags and model. `model_digest`: what tells those of the
    model. `gpus`: what they can run on."""

    wire_tag = "AgentReady"
    model_info: ModelInfo
    model_digest: str
    gpus: tuple[str, ...]


@dataclass(frozen=True)
class AgentFailed:
    """It cannot serve this model (`error`)."""

    wire_tag = "AgentFailed"
    error: str


@dataclass(frozen=True)
class RankForked:
    """The answer to `StartRemoteRank`: the process of the `rank`, as in `AgentHello`."""

    wire_tag = "RankForked"
    rank: RemoteRank


@dataclass(frozen=True)
class RankForkFailed:
    """The other answer to `StartRemoteRank`: why (`error`)."""

    wire_tag = "RankForkFailed"
    rank: int
    incarnation: int
    error: str


@dataclass(frozen=True)
class RemoteRankExited:
    """The process of a rank is dead, or dying. `exit_reason`: how, as far as that is known."""

    wire_tag = "RemoteRankExited"
    rank: int
    incarnation: int
    exit_reason: str | None


@dataclass(frozen=True)
class RankReaped:
    """How it has ended (`status`), now that it is reaped."""

    wire_tag = "RankReaped"
    rank: int
    incarnation: int
    status: str


@dataclass(frozen=True)
class EpochFenced:
    """No rank of this host counts a step of an epoch before `epoch` any more."""

    wire_tag = "EpochFenced"
    epoch: int


@dataclass(frozen=True)
class NodeGpus:
    """What the watchdog there says of all `gpus` of its host."""

    wire_tag = "NodeGpus"
    gpus: tuple[GpuSeen, ...]


@dataclass(frozen=True)
class NodeVerdict:
    """A verdict of the watchdog there. `body`: as in docs/watchdog.md, with the names that GPUs have there."""

    wire_tag = "NodeVerdict"
    body: dict[str, Any]


@dataclass(frozen=True)
class NodeWatchdogStatus:
    """Why nobody watches the GPUs there (`error`), or None when somebody does again. `final`: its watchdog is given
    up."""

    wire_tag = "NodeWatchdogStatus"
    error: str | None = None
    final: bool = False


@dataclass(frozen=True)
class AgentHeartbeat:
    """Said ten times a second. `pages`: the heartbeat page of each rank, in base64, by incarnation."""

    wire_tag = "AgentHeartbeat"
    pages: dict[int, str]


AgentReport = (
    DownloadProgress | AgentReady | AgentFailed | RankForked | RankForkFailed | RemoteRankExited | RankReaped
    | EpochFenced | NodeGpus | NodeVerdict | NodeWatchdogStatus | AgentHeartbeat
)  # fmt: skip
FromAgent = AgentHello | AgentReport


@dataclass(frozen=True)
class JoinConfig:
    """`daemon_id`: of this daemon; ranks of another one are to be ended. `configure`: for its zygote, as the first
    host's was asked."""

    wire_tag = "JoinConfig"
    daemon_id: str
    configure: Configure


@dataclass(frozen=True)
class JoinRejected:
    """It cannot take part (`reason`). `final`: nor later, as it is; else it may ask again."""

    wire_tag = "Unwelcome"
    reason: str
    final: bool


@dataclass(frozen=True)
class JoinAccepted:
    """The answer to `AgentReady`: ranks may start there."""

    wire_tag = "JoinAccepted"


@dataclass(frozen=True)
class StartRemoteRank:
    """Fork a rank. The agent puts its own places for those in `request`. `gpus`: where, by their names there."""

    wire_tag = "StartRemoteRank"
    request: ForkRank
    gpus: tuple[str, ...]


@dataclass(frozen=True)
class KillRemoteRank:
    """Kill a rank; `dump_stacks`: its stacks are worth a look."""

    wire_tag = "KillRemoteRank"
    rank: int
    incarnation: int
    dump_stacks: bool


@dataclass(frozen=True)
class WatchLifeline:
    """Watch the `lifeline` of a rank."""

    wire_tag = "WatchLifeline"
    rank: int
    incarnation: int
    lifeline: str


@dataclass(frozen=True)
class FenceEpoch:
    """Void all epochs before `epoch`, for all ranks of the host at once. It is answered by `EpochFenced`."""

    wire_tag = "FenceEpoch"
    epoch: int


@dataclass(frozen=True)
class ReleaseGpu:
    """An operator takes a `gpu` out of quarantine."""

    wire_tag = "ReleaseGpu"
    gpu: str


@dataclass(frozen=True)
class PrefetchCheckpoint:
    """Read what the page cache lacks of the checkpoint."""

    wire_tag = "PrefetchCheckpoint"


@dataclass(frozen=True)
class ShutdownStarted:
    """The daemon lets its requests finish, for `remaining_s` at most. An agent that is told to stop too keeps its ranks
    until `Shutdown`."""

    wire_tag = "ShutdownStarted"
    remaining_s: float


@dataclass(frozen=True)
class Shutdown:
    """The daemon ends, and so do its ranks."""

    wire_tag = "Shutdown"


ToAgent = (
    JoinConfig | JoinRejected | JoinAccepted | StartRemoteRank | KillRemoteRank | WatchLifeline | FenceEpoch |
    ReleaseGpu | PrefetchCheckpoint
    | ShutdownStarted | Shutdown
)  # fmt: skip
