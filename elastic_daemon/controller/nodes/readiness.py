"""The readiness of worker nodes, on which disruption budgets and rollouts wait.

A node becomes ready only when the whole group has settled, so a new pod holds the budget until its predecessor's ranks
and replicas are back, wherever they restart. It then stays ready until it has trouble of its own: a budget refuses
every eviction while another pod is unready, including that of the bad pod. For the same reason, a node waits only for
changes that end by themselves, not for ranks that keep failing or have no GPU. The exception is a group that stays
short of ranks: then exactly one bad node is unready, so that it can be evicted first, and so that a remediation system
such as NVSentinel stops waiting for its pod to end.
"""

from collections import Counter
from dataclasses import dataclass, field

from elastic_daemon.controller.capacity.gpu_pool import gpu_node
from elastic_daemon.controller.capacity.rank_starts import CapacityManager
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.experts.respread import RespreadManager
from elastic_daemon.controller.membership import MEMBER_STATES, SERVING_STATES, RankState, Status
from elastic_daemon.controller.nodes.replacement import NodeReplacer
from elastic_daemon.controller.scaling.planned_changes import PlannedChanges
from elastic_daemon.controller.state import SETTLED_PHASES, ControllerState, Phase
from elastic_daemon.controller.status import StatusReporter


@dataclass
class NodeReadiness:
    _core: ControllerState
    _capacity: CapacityManager
    _respread: RespreadManager
    _planned: PlannedChanges
    _replacer: NodeReplacer
    _reporter: StatusReporter
    _ready: set[str] = field(default_factory=set)

    def update(self) -> None:
        nodes = self._capacity.gpus.worker_nodes
        if not nodes:
            return self._ready.clear()
        untroubled = nodes - self._troubles().keys()
        self._ready &= untroubled
        if self._ready != untroubled and self._group_reason() is None:
            self._ready = untroubled

    def unready_reason(self, node: str) -> str | None:
        if node in self._ready:
            return None
        if node not in self._capacity.gpus.worker_nodes:
            return "the node has reported no GPUs"
        if self._core.phase is Phase.UNAVAILABLE and self._replacer.next_node() not in (None, node):
            return None  # nothing is served, and this node must not block the eviction that may help
        return self._troubles().get(node) or self._group_reason()

    def pending_change(self) -> str | None:
        """Describe a change of the group that is under way and ends by itself, if there is one."""
        core, capacity = self._core, self._capacity
        if core.phase not in SETTLED_PHASES:
            return f"the group is {core.phase}"
        if self._planned.departure is not None:
            return "ranks are draining"
        for node in sorted(capacity.gpus.leaving_nodes):
            if capacity.ranks_on(node, *SERVING_STATES):
                return f"node {node} is leaving"
        absent = capacity.wanted - core.ranks.ids_in(*SERVING_STATES)
        if core.phase is Phase.UNAVAILABLE and Deadline.JOIN not in core.deadlines:
            absent -= core.ranks.ids_in(RankState.STANDBY)  # they are too few to join
        for rank in sorted(absent):
            if capacity.is_returning(rank):
                return f"rank {rank} has not joined yet"
        return "experts are being replicated" if core.has_enough_members and self._respread.is_busy else None

    def _group_reason(self) -> str | None:
        status = self._reporter.status
        return self.pending_change() if status in (Status.OK, Status.DEGRADED) else f"the daemon is {status}"

    def _troubles(self) -> dict[str, str]:
        """Return the reason of each node that is unready because of its own state."""
        core, capacity, gpus = self._core, self._capacity, self._capacity.gpus
        absent = capacity.wanted - core.ranks.ids_in(RankState.ACTIVE, RankState.SUSPECT) - capacity.left_out.keys()
        troubles: dict[str, str] = {}
        missing = set()  # ranks that will not return by themselves
        for rank in sorted(absent):
            if core.ranks.get_state(rank) not in MEMBER_STATES and not capacity.is_returning(rank):
                missing.add(rank)
            elif rank not in capacity.waiting_for_gpu:  # a waiting rank may get a GPU on any node
                troubles[gpus.rank_node(rank)] = f"rank {rank} is not active"
        if (core.phase is Phase.UNAVAILABLE or missing) and (node := self._node_to_repair(missing)):
            troubles[node] = "the node has lost a GPU or a rank, and no other can replace it"
        return troubles | dict.fromkeys(gpus.leaving_nodes, "the node is leaving")

    def _node_to_repair(self, missing: set[int]) -> str | None:
        core, gpus = self._core, self._capacity.gpus
        sizes = Counter(gpus.rank_node(record.rank) for record in core.serving_ranks)
        bad = {*map(gpu_node, gpus.lost_worker_gpus()), *map(gpus.rank_node, missing)} & gpus.worker_nodes
        return self._replacer.next_node() or min(bad, key=lambda node: (sizes[node], node), default=None)
