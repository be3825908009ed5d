"""The messages with which an agent joins and leaves a head, and the handshake of connections to the hub.

The same connection carries the commands and reports in `node_messages.py`.
"""

from dataclasses import dataclass
from typing import Literal

from elastic_daemon.controller.nodes.head_failover import HeadInfo, ReplicatedState
from elastic_daemon.wire.codec import Decoder
from elastic_daemon.wire.node_messages import NodeCommand, NodeReport
from elastic_daemon.wire.zygote_messages import Configure, ModelInfo

Endpoint = Literal["control", "input", "output", "store", "head"]
"""A connection's target on the head node: the supervisor, the front end's ZMQ sockets or the store.
The hub itself responds to `head`, with one line of `HeadInfo`."""


@dataclass(frozen=True)
class OpenConnection:
    """The first line on each connection from a worker node. The hub forwards the rest to the endpoint `place`. If
    `head` is set, only the head with that id accepts."""

    wire_tag = "Open"
    place: Endpoint
    head: str = ""


GATEWAY_SERVER_NAME = "gateway.elastic-daemon.invalid"
"""The TLS server name with which a worker node's gateway connects. The hub passes such a socket to the front end."""
OPEN_DECODER: Decoder[OpenConnection] = Decoder(OpenConnection)
HEAD_DECODER: Decoder[HeadInfo] = Decoder(HeadInfo)
STATE_DECODER: Decoder[ReplicatedState] = Decoder(ReplicatedState)
OPEN_ACK = b"\n"
"""The reply to `OpenConnection`, followed by framed data. If the endpoint is down, the connection closes instead."""


@dataclass(frozen=True)
class RunningRank:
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
    For the same reason, the fields keep their names. An agent that runs `once` exits with the daemon. If it
    `is_cut_off`, its ranks have lost messages of the front end.
    """

    host: str
    release: str
    gpus: tuple[str, ...]
    ranks: tuple[RunningRank, ...]
    life: str
    store_port: int
    store_host: str = "127.0.0.1"
    protocol: str = ""
    state: str = ""
    once: bool = False
    is_cut_off: bool = False
    rank_limit: int | None = None  # its other GPUs are spares


@dataclass(frozen=True)
class AgentReady:
    """The node can start ranks on `gpus`. Its `model_info` must match the head node's."""

    model_info: ModelInfo
    gpus: tuple[str, ...]


@dataclass(frozen=True)
class AgentFailed:
    """The node cannot serve this model, because of `error`."""

    error: str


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


AgentReport = AgentReady | AgentFailed | NodeWatchdogStatus | AgentHeartbeat | AgentLeaving | NodeReport
FromAgent = AgentHello | AgentReport


@dataclass(frozen=True)
class JoinConfig:
    """`configure` is the request for the node's zygote. The agent kills ranks of any daemon but `daemon_id`, unless
    that daemon will `adopt` them. Without a head, it keeps its ranks for `head_timeout_s`. If it
    `has_returned`, the head has taken its ranks for lost, and they must connect again."""

    daemon_id: str
    configure: Configure
    adopt: bool = False
    head_timeout_s: float = 0.0
    has_returned: bool = False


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
class ShutdownStarted:
    """The daemon is draining for at most `remaining_s`. An agent that is stopped too keeps its ranks until
    `Shutdown`."""

    remaining_s: float


@dataclass(frozen=True)
class Shutdown:
    """The daemon is exiting. Kill its ranks, or with `keep_ranks` leave them to the next head."""

    keep_ranks: bool = False


@dataclass(frozen=True)
class ClientPolicy:
    """How the head's own port is protected, which a worker node's client ports must match."""

    is_loopback: bool
    requires_tls: bool
    requires_client_certs: bool
    max_body_bytes: int


@dataclass(frozen=True)
class HeadHeartbeat:
    """Sent twice a second. `unready_reason` is null if the node's readiness probe should succeed. While
    `moves_pending`, requests may still need the KV blocks of ranks that have left. `client_policy` is null until the
    node has joined. `allows_resets` of GPUs is set while automation is on."""

    unready_reason: str | None
    moves_pending: bool = True
    client_policy: ClientPolicy | None = None
    allows_resets: bool = False


@dataclass(frozen=True)
class LeaveRejected:
    """The reply to `AgentLeaving` if the node's ranks cannot move away, for the given `reason`."""

    reason: str


ToAgent = (
    JoinConfig | JoinRejected | JoinAccepted | ShutdownStarted | Shutdown | HeadHeartbeat | LeaveRejected
    | ReplicatedState | NodeCommand
)  # fmt: skip
