"""Which worker nodes may join, and which of their running ranks a new head or supervisor keeps.

An agent connects with an `Application`, is invited with the daemon's configuration, configures the model, and joins if
the result equals the head's. An agent with an earlier head's ranks is invited only after `adopt_ranks`.
"""

from dataclasses import dataclass
from typing import Final

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import count_ranks, gpu_name
from elastic_daemon.controller.nodes.head_failover import (
    HEAD_CHECK_INTERVAL_S,
    Adoption,
    RankOffer,
    is_deposed,
    list_heads,
    plan_adoption,
)
from elastic_daemon.controller.nodes.roster import (
    AcceptNode,
    Application,
    InviteNode,
    KillUnknownRank,
    NodeModel,
    NodeRecord,
    RejectNode,
    Roster,
    StepDown,
)
from elastic_daemon.controller.nodes.timeouts import ESSENTIAL_NODE_TIMEOUT_S, NODE_TIMEOUT_S

ADOPTION_TIMEOUT_S: Final = HEAD_CHECK_INTERVAL_S + 1.0
"""How long after the first agent the others may need to find a new head."""


@dataclass(frozen=True)
class JoinRequirements:
    """What a worker node must match.

    A head can adopt the ranks of another one with the same `config_digest`, once it has configured their commit.
    Losing a node with more than `max_ranks_per_node` ranks would lose experts.
    """

    daemon_id: str
    config_digest: str
    model: NodeModel
    ranks_per_gpu: int = 1
    max_ranks_per_node: int | None = None

    def rank_capacity(self, node: NodeRecord) -> int:
        return count_ranks(len(node.gpus or ()), self.ranks_per_gpu, self.model.tp_size, node.application.rank_limit)


@dataclass(frozen=True)
class Refusal:
    """The reply to an agent that may not connect. The agent tries again unless it is `final`."""

    reason: str
    final: bool


class Admission:
    """`version` and `protocol` are the head's. Nodes may connect at any time, and are invited after `open`."""

    def __init__(self, roster: Roster, version: str, protocol: str) -> None:
        self._roster = roster
        self._version, self._protocol = version, protocol
        self._requirements: JoinRequirements | None = None
        self._may_adopt = False
        self._deposition_reason: str | None = None
        self._earlier_heads: list[str] = []
        self._adopted_nodes: frozenset[str] = frozenset()
        self._rejoining: frozenset[str] = frozenset()
        self._replaced_commit: str | None = None  # that this head resolved, before it took that of running ranks

    def open(self, requirements: JoinRequirements, *, may_adopt: bool = False) -> None:
        self._requirements, self._may_adopt = requirements, may_adopt
        for node in self._roster.workers:
            self._invite(node, requirements)

    def change_commit(self, requirements: JoinRequirements) -> None:
        """Require another commit, before `adopt_ranks`. Nodes that were given the earlier one join again."""
        assert self._requirements is not None
        self._replaced_commit, self._requirements = self._requirements.model.commit, requirements
        for node in self._roster.workers:
            if node.offer is None:
                node.has_joined, node.model = False, None
                self._invite(node, requirements)
        self._roster.publish_gpus()

    # Connecting

    def screen(self, name: str, version: str, protocol: str, now: float) -> Refusal | None:
        """Refuse an agent's connection, or free its name for `on_connect`."""
        if protocol != self._protocol:
            versions = f"the node runs version {version} and the head node {self._version}"
            refusal = Refusal(f"{versions}, with different protocols", final=True)
            self._roster.record_event("host_refused", host=name, reason=refusal.reason)
            return refusal
        if (previous := self._roster.nodes.get(name)) is not None:
            if now - previous.last_seen_at < NODE_TIMEOUT_S:
                return Refusal(f"another node is already named {name}; choose a different --name", final=False)
            self._roster.drop(name, "its agent opened a new connection")
        return None

    def on_connect(self, application: Application, now: float) -> None:
        name = application.node
        node = self._roster.nodes[name] = NodeRecord(application, now, _assume_fit(application.gpus, name))
        if self._requirements is not None:
            self._invite(node, self._requirements)

    def _invite(self, node: NodeRecord, requirements: JoinRequirements) -> None:
        roster, application, state = self._roster, node.application, node.application.state
        if self._deposition_reason is None and is_deposed(requirements.daemon_id, application.daemon_id, state):
            self._deposition_reason = f"another head has replaced this one, and node {node.name} has joined it"
            roster.record_event("head_deposed", host=node.name)
            roster.emit(StepDown(self._deposition_reason))
        if self._deposition_reason is not None:
            return roster.drop(node.name, self._deposition_reason)  # before any command can reach its ranks
        if self._may_adopt:
            self._earlier_heads += (*(state.heads if state else ()), application.daemon_id)
        same_config = state is not None and state.config == requirements.config_digest
        same_commit = state is not None and state.commit == requirements.model.commit
        # A spare with another commit waits too, or it would download one that this head may not keep.
        if state is not None and same_config and (application.ranks or not same_commit) and self._may_adopt:
            node.offer = RankOffer(state, frozenset(application.ranks))
            return
        offer, node.offer = node.offer, None
        is_adopted = offer is not None and node.name in self._adopted_nodes
        adopt = same_config and same_commit and (not application.ranks or is_adopted)
        lost, is_own = roster.lost_ranks.pop(node.name, frozenset()), application.daemon_id == requirements.daemon_id
        if application.is_cut_off:  # of a supervisor that has not noticed
            lost |= {identity for identity, name in roster.expected_ranks.items() if name == node.name}
        returned = tuple(sorted(lost.intersection(application.ranks))) if is_own else ()
        roster.emit(InviteNode(node.name, adopt, bool(returned)))
        if not (is_own or adopt):
            return  # its ranks belong to an earlier daemon, and the agent kills them
        for identity, pids in application.ranks.items():
            if offer is not None and identity not in offer.ranks:
                continue  # it has exited
            if identity in returned or roster.expected_ranks.get(identity) == node.name:
                roster.add_rank(node.name, identity, pids)
            else:
                roster.emit(KillUnknownRank(node.name, identity))
        if returned:
            roster.emit(p.HostLost(returned, f"node {node.name} was cut off"))
            roster.emit(p.HostReturned(returned))

    # Joining

    def on_configured(self, name: str, model: NodeModel, gpus: tuple[str, ...]) -> None:
        """Let a node join if it has the head's model, and is compatible with the other workers."""
        assert self._requirements is not None
        roster, node = self._roster, self._roster.nodes[name]
        node.gpus = node.gpus or _assume_fit(gpus, name)
        if model.commit == self._replaced_commit:
            return  # the node reports again after its second invitation
        if reason := _find_mismatch(self._requirements, node, model):
            return self.reject(name, reason)
        # A head without a GPU cannot know what depends on the GPU type, so worker nodes must also match each other.
        for other in roster.workers:
            if other.model and (reason := _compare_config(other.model, model, f"node {other.name}")):
                if other.ranks or not node.ranks:
                    return self.reject(name, reason)
                self.reject(other.name, _compare_config(model, other.model, f"node {name}"))
                roster.drop(other.name, "it is incompatible with running ranks")  # it only connected first
        node.model = model
        roster.emit(AcceptNode(name))
        if not node.has_joined:
            node.has_joined = True
            roster.record_event("host_joined", host=name, gpus=[gpu.uuid for gpu in node.gpus])
            roster.publish_gpus()

    def reject(self, name: str, reason: str) -> None:
        self._roster.record_event("host_refused", host=name, reason=reason)
        self._roster.emit(RejectNode(name, reason))

    def has_capacity(self, ranks: int) -> bool:
        """Return whether worker nodes can run this many ranks, or offer running ones that can be adopted."""
        assert self._requirements is not None
        usable = (node for node in self._roster.workers if node.has_joined or node.offer)
        return sum(map(self._requirements.rank_capacity, usable)) >= ranks or self._plan_adoption() is not None

    # Adopting the ranks of an earlier head

    @property
    def offered_commit(self) -> str | None:
        """The commit that those ranks serve, or None if there are none."""
        return None if (plan := self._plan_adoption()) is None else plan.state.commit

    @property
    def heads(self) -> tuple[str, ...]:
        """The heads that this one replaces, whether or not it adopts their ranks, and then itself."""
        assert self._requirements is not None
        return list_heads(self._requirements.daemon_id, self._earlier_heads)

    def offer_timeout_s(self, min_ranks: int) -> float | None:
        """Return how long to wait for the other nodes that had ranks, or None if there are none."""
        if (plan := self._plan_adoption()) is None or self._roster.nodes.keys() >= plan.awaited_nodes:
            return None
        return ESSENTIAL_NODE_TIMEOUT_S if len(plan.ranks) < min_ranks else ADOPTION_TIMEOUT_S

    def adopt_ranks(self) -> Adoption | None:
        """Take over the offered ranks, if any. Those that are offered later are killed."""
        assert self._requirements is not None
        self._may_adopt = False
        adoption = self._plan_adoption() if self.offered_commit == self._requirements.model.commit else None
        if adoption is not None:
            self._roster.expected_ranks, self._adopted_nodes = adoption.ranks, adoption.nodes
        offering = [node for node in self._roster.workers if node.offer is not None]
        self._rejoining = self._adopted_nodes or frozenset(node.name for node in offering)
        for node in offering:
            self._invite(node, self._requirements)
        return adoption

    def rejoin_timeout_s(self, start_timeout_s: float) -> float | None:
        """Return how long to wait for the nodes that `adopt_ranks` has invited, or None if they have joined.

        Adopted nodes need one round trip. Without any, nothing is served yet, and the others must restart their zygote.
        """
        if not any(node.name in self._rejoining and not node.has_joined for node in self._roster.workers):
            return None
        return ADOPTION_TIMEOUT_S if self._adopted_nodes else start_timeout_s

    def _plan_adoption(self) -> Adoption | None:
        return plan_adoption({node.name: node.offer for node in self._roster.workers if node.offer is not None})


def _assume_fit(uuids: tuple[str, ...], node: str) -> tuple[p.GpuSeen, ...]:
    return tuple(p.GpuSeen(gpu_name(uuid, node), True) for uuid in uuids)


def _find_mismatch(requirements: JoinRequirements, node: NodeRecord, model: NodeModel) -> str:
    """Return the reason to reject a node, or an empty string."""
    same_model = model == requirements.model
    if same_model and (reason := _compare_config(requirements.model, model, "the head node")):
        return reason
    if not same_model or not (model.commit or model.identity.files == requirements.model.identity.files):
        return "the node's model differs from the head node's"
    capacity, limit = requirements.rank_capacity(node), requirements.max_ranks_per_node
    if limit is not None and capacity > limit:
        reason = f"the node can run {capacity} ranks, but --survive-hosts assumes at most {limit} per node"
        return f"{reason}. Start its agent with --ranks {limit} or with fewer GPUs"
    return ""


def _compare_config(reference: NodeModel, worker: NodeModel, reference_name: str) -> str:
    actual = dict(worker.required_config)
    differences = "; ".join(
        f"{name} is {actual[name]}, but {value} on {reference_name}"
        for name, value in reference.required_config
        if actual.get(name, value) != value
    )
    advice = "Pass flags to `serve`, and make everything else identical on all nodes"
    return differences and f"the node's configuration is incompatible: {differences}. {advice}"
