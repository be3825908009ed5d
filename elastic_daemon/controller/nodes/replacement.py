"""Replacement of worker nodes that have lost a GPU. A pod never gets another GPU, so it has to be evicted."""

from collections.abc import Callable
from dataclasses import dataclass, field

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import gpu_node, gpu_uuid
from elastic_daemon.controller.capacity.rank_starts import CapacityManager
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.membership import ALIVE_STATES
from elastic_daemon.controller.policy import exponential_backoff
from elastic_daemon.controller.state import ControllerState, Phase

SETTLE_S = 10.0
"""How long a GPU must be unusable to count as lost. A new or briefly unresponsive GPU is fit again sooner."""

EVICTION_TIMEOUT_S = 60.0
"""How long to wait for an evicted node to leave. An eviction without a response counts as accepted."""

RETRY_S, MAX_RETRY_S = 5.0, 60.0


@dataclass
class NodeReplacer:
    """Requests one eviction at a time, and at most one for each GPU, because the new pod may get the same GPU."""

    _core: ControllerState
    _capacity: CapacityManager
    evicted_for: frozenset[str] = frozenset()  # UUIDs without the node, whose name may change with the pod
    _lost_since: dict[str, float] = field(default_factory=dict)  # by GPU
    _reported: set[str] = field(default_factory=set)  # lost GPUs that have had their eviction, and an event
    _request: p.ReplaceNode | None = None  # the running eviction
    _not_before: float = float("-inf")  # the earliest time of the next one
    _refusals: dict[str, int] = field(default_factory=dict)  # by node

    def on_response(self, event: p.NodeReplacement) -> None:
        core, request = self._core, self._request
        if request is None or request.node != event.node:
            return
        if event.accepted:
            return core.record_event("host_evicted", host=event.node, gpus=request.gpus)
        refusals = self._refusals[event.node] = self._refusals.get(event.node, 0) + 1
        delay_s = exponential_backoff(RETRY_S, refusals - 1, MAX_RETRY_S)
        self.evicted_for -= set(map(gpu_uuid, request.gpus))
        self._request, self._not_before = None, core.now + delay_s
        self._reported.difference_update(request.gpus)
        core.record_event("host_eviction_refused", host=event.node, reason=event.reason, retry_s=delay_s)

    def advance(self, is_settled: Callable[[], bool]) -> None:
        """Track the lost GPUs, and request an eviction if one is due."""
        core, gpus = self._core, self._capacity.gpus
        core.deadlines.disarm(Deadline.NODE_REPLACEMENT)
        if not core.policy.replace_nodes:
            return
        self._lost_since = {gpu: self._lost_since.get(gpu, core.now) for gpu in gpus.lost_worker_gpus()}
        self._reported.intersection_update(self._lost_since)
        self._refusals = {node: count for node, count in self._refusals.items() if node in gpus.worker_nodes}
        if self._request is not None and (self._request.node not in gpus.worker_nodes or core.now >= self._not_before):
            self._request, self._not_before = None, core.now
        if not self._lost_since:
            return
        for gpu in self._lost_gpus():
            if gpu_uuid(gpu) in self.evicted_for and gpu not in self._reported:
                self._reported.add(gpu)
                core.record_event("host_not_replaced", host=gpu_node(gpu), gpu=gpu, reason=gpus.unusable_reason(gpu))
        may_evict = self._capacity.automation_enabled and core.now >= self._not_before and is_settled()
        if may_evict and (node := self.next_node()) is not None:
            self._evict(node)
        times = [since + SETTLE_S for since in self._lost_since.values()]
        times += (self._not_before, gpus.next_usable_at(core.now) or core.now)  # a spare may be on probation
        if future := [at for at in times if at > core.now]:
            core.deadlines.arm(Deadline.NODE_REPLACEMENT, min(future))

    def next_node(self) -> str | None:
        """Return the node to evict now or next: one that runs no ranks, or whose ranks can all move elsewhere."""
        core, capacity = self._core, self._capacity
        if self._request is not None:
            return self._request.node
        nodes = {gpu_node(gpu) for gpu in self._lost_gpus() if gpu_uuid(gpu) not in self.evicted_for}
        num_ranks = {node: len(capacity.ranks_on(node, *ALIVE_STATES)) for node in nodes}
        for node in sorted(nodes, key=lambda node: (self._refusals.get(node, 0), num_ranks[node], node)):
            count = num_ranks[node]
            has_spare = capacity.gpus.count_free_elsewhere(node, core.now) >= count
            if not count or (has_spare and core.phase is Phase.SERVING and core.can_spare(count)):
                return node
        return None

    def _lost_gpus(self) -> list[str]:
        return [gpu for gpu, since in self._lost_since.items() if self._core.now >= since + SETTLE_S]

    def _evict(self, node: str) -> None:
        """Record the GPUs before the eviction is sent, so that a failover cannot repeat it."""
        core = self._core
        lost = tuple(gpu for gpu in self._lost_since if gpu_node(gpu) == node and gpu_uuid(gpu) not in self.evicted_for)
        reason = "; ".join(f"{gpu}: {self._capacity.gpus.unusable_reason(gpu)}" for gpu in lost)
        self.evicted_for |= set(map(gpu_uuid, lost))
        self._reported.update(lost)
        self._request, self._not_before = p.ReplaceNode(node, lost, reason), core.now + EVICTION_TIMEOUT_S
        core.record_event("host_eviction_requested", host=node, gpus=lost, reason=reason)
        core.emit(self._request)
