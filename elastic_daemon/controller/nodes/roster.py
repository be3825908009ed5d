"""The roster: the nodes of the group, with their GPUs and rank processes.

The roster, `Admission` and `NodeTimeouts` form a second state machine, because nodes must join before the
`Controller` can be built from their GPUs. Its input is what nodes report, and `flush` returns its output.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from elastic_daemon.checkpoint.identity import ModelIdentity
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import HEAD_NODE, gpu_name, node_of
from elastic_daemon.controller.nodes.fence_barrier import FenceBarrier
from elastic_daemon.controller.nodes.head_failover import RankOffer, ReplicatedState

RankPids = Mapping[p.Identity, tuple[int, ...]]
"""The pids of each rank, the engine core's first."""


class NodeModel(Protocol):
    """The model as one node has configured it. Equal ones have the same shape and commit."""

    @property
    def commit(self) -> str: ...
    @property
    def content(self) -> str: ...
    @property
    def identity(self) -> ModelIdentity: ...
    @property
    def tp_size(self) -> int: ...
    @property
    def required_config(self) -> tuple[tuple[str, str], ...]: ...
    @property
    def last_served(self) -> dict[str, str]: ...


@dataclass(frozen=True)
class Application:
    """What a connecting agent says of itself. Its `ranks` run for the daemon `daemon_id`, which left it `state`."""

    node: str
    gpus: tuple[str, ...] = ()
    daemon_id: str = ""
    ranks: RankPids = field(default_factory=dict)
    state: ReplicatedState | None = None
    is_cut_off: bool = False  # messages between its ranks and the front end were lost
    rank_limit: int | None = None  # its other GPUs are spares


@dataclass
class NodeRecord:
    application: Application
    last_seen_at: float
    gpus: tuple[p.GpuSeen, ...] | None = None  # None until they are reported
    ranks: dict[p.Identity, tuple[int, ...]] = field(default_factory=dict)
    offer: RankOffer | None = None  # an earlier head's ranks, until this one has decided whether to adopt them
    model: NodeModel | None = None
    checkpoint_error: str | None = None
    has_joined: bool = False
    is_leaving: bool = False
    essential_at: float = -math.inf  # when it was last silent but too important to drop

    @property
    def name(self) -> str:
        return self.application.node


@dataclass(frozen=True)
class InviteNode:
    """Send the node the configuration. It kills the ranks of any other daemon, unless this one will `adopt` them."""

    node: str
    adopt: bool
    has_returned: bool = False  # its ranks were lost, and must connect again


@dataclass(frozen=True)
class AcceptNode:
    node: str


@dataclass(frozen=True)
class RejectNode:
    """Tell the node's agent to exit."""

    node: str
    reason: str


@dataclass(frozen=True)
class KillUnknownRank:
    node: str
    identity: p.Identity


@dataclass(frozen=True)
class DisconnectNode:
    """Close the connection to a node. Its `ranks` are gone."""

    node: str
    ranks: tuple[p.Identity, ...]


@dataclass(frozen=True)
class StepDown:
    """Exit, and leave the ranks of worker nodes to the next head."""

    reason: str


RosterEvent = p.GpusSeen | p.HostLost | p.HostReturned | p.HostAwaited | p.CopiesListed | p.NodeLeaving
"""These go to the `Controller`."""
RosterOutput = (
    InviteNode | AcceptNode | RejectNode | KillUnknownRank | DisconnectNode | StepDown | p.RecordEvent | RosterEvent
)


class Roster:
    """The head node is a node like any other, except that it has always joined and is never lost."""

    def __init__(self, inherited: Iterable[p.RankSnapshot] = ()) -> None:
        """`inherited` are the ranks of the previous supervisor."""
        self.nodes = {HEAD_NODE: NodeRecord(Application(HEAD_NODE), math.inf, has_joined=True)}
        self.barrier = FenceBarrier[p.RankAction]()
        # The worker node of each rank that may reappear. Any other rank that does is killed.
        self.expected_ranks = {(r.rank, r.incarnation): node for r in inherited if (node := node_of(r.gpus))}
        self.lost_ranks: dict[str, frozenset[p.Identity]] = {}  # by node, which may return with them
        self._output: list[RosterOutput] = []

    def emit(self, output: RosterOutput) -> None:
        self._output.append(output)

    def record_event(self, name: str, **fields: Any) -> None:
        self.emit(p.RecordEvent(name, fields))

    def flush(self) -> tuple[RosterOutput, ...]:
        output, self._output = tuple(self._output), []
        return output

    @property
    def workers(self) -> tuple[NodeRecord, ...]:
        return tuple(node for name, node in self.nodes.items() if name != HEAD_NODE)

    @property
    def worker_gpus(self) -> tuple[str, ...]:
        return tuple(gpu.uuid for node in self.workers if node.has_joined for gpu in node.gpus or ())

    @property
    def worker_rank_limits(self) -> dict[str, int]:
        limits = ((node.name, node.application.rank_limit) for node in self.workers if node.has_joined)
        return {name: limit for name, limit in limits if limit is not None}

    @property
    def pids(self) -> RankPids:
        return {identity: pids for node in self.nodes.values() for identity, pids in node.ranks.items()}

    @property
    def worker_ranks(self) -> dict[p.Identity, str]:
        """The node of each rank that runs on a worker node."""
        return {identity: node.name for node in self.workers for identity in node.ranks}

    def find_node(self, identity: p.Identity) -> str:
        """Return the node that runs a rank, or is expected to."""
        return next(
            (name for name, node in self.nodes.items() if identity in node.ranks),
            self.expected_ranks.get(identity, HEAD_NODE),
        )

    def take_reconnected(self) -> frozenset[p.Identity]:
        """Return the expected ranks that are back, and stop expecting the others."""
        reconnected, self.expected_ranks = frozenset(self.expected_ranks.keys() & self.pids), {}
        return reconnected

    def add_rank(self, name: str, identity: p.Identity, pids: tuple[int, ...] = ()) -> None:
        self.nodes[name].ranks[identity] = pids

    def on_rank_forked(self, name: str, identity: p.Identity, pids: tuple[int, ...]) -> None:
        if identity in self.nodes[name].ranks:
            self.add_rank(name, identity, pids)

    def remove_rank(self, name: str, identity: p.Identity) -> bool:
        """Forget a rank whose process is gone. Return False if it was not one of this daemon's."""
        node = self.nodes[name]
        if node.offer is not None:
            node.offer = replace(node.offer, ranks=node.offer.ranks - {identity})
        return node.ranks.pop(identity, None) is not None

    def begin_fence(self, epoch: int) -> None:
        self.barrier.begin(epoch, {name for name, node in self.nodes.items() if node.ranks})

    def on_gpus(self, name: str, gpus: Iterable[p.GpuSeen]) -> p.GpusSeen | None:
        """Record a node's GPUs, and return the event for the controller, if there is one."""
        node = self.nodes[name]
        node.gpus = tuple(replace(gpu, uuid=gpu_name(gpu.uuid, name)) for gpu in gpus)
        return self._list_gpus() if node.has_joined else None

    def publish_gpus(self) -> None:
        if (event := self._list_gpus()) is not None:
            self.emit(event)

    def _list_gpus(self) -> p.GpusSeen | None:
        if self.nodes[HEAD_NODE].gpus is None:  # the controller would take a partial list for lost GPUs
            return None
        gpus = tuple(gpu for node in self.nodes.values() if node.has_joined for gpu in node.gpus or ())
        return p.GpusSeen(gpus, tuple(self.worker_rank_limits.items()))

    def on_leaving(self, name: str, within_s: float) -> None:
        self.nodes[name].is_leaving = True
        self.emit(p.NodeLeaving(name, within_s))

    def drop(self, name: str, reason: str) -> None:
        """Remove a worker node. All its ranks are lost in one event, so that a single recovery handles them."""
        node = self.nodes.pop(name)
        self.barrier.on_node_lost(name)
        if node.is_leaving and not node.ranks:
            self.record_event("host_left", host=name)
        elif node.has_joined:
            ranks = sorted(rank for rank, _ in node.ranks)
            self.record_event("host_lost", host=name, reason=reason, ranks=ranks)
        if node.ranks:
            self.emit(p.HostLost(tuple(node.ranks), f"node {name} was lost: {reason}"))
            self.lost_ranks[name] = frozenset(node.ranks)
        self.emit(p.CopiesListed((), name))
        self.emit(DisconnectNode(name, tuple(node.ranks)))
        self.publish_gpus()

    def forget_workers(self) -> None:
        """Call this when the daemon exits, so that their disconnects are not reported as losses."""
        self.nodes = {HEAD_NODE: self.nodes[HEAD_NODE]}
