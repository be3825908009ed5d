"""Node drains: the ranks of a stopping agent leave in one departure, and restart on other GPUs."""

from dataclasses import dataclass, field

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.rank_starts import CapacityManager
from elastic_daemon.controller.membership import ALIVE_STATES, MEMBER_STATES, RankState
from elastic_daemon.controller.recovery.sequence import RecoveryCoordinator
from elastic_daemon.controller.scaling.planned_changes import PlannedChanges
from elastic_daemon.controller.shutdown import Shutdown
from elastic_daemon.controller.state import SETTLED_PHASES, ControllerState, Phase

DEADLINE_MARGIN_S = 1.0
"""An unfinished departure is forced this long before the agent would kill the ranks itself."""


@dataclass
class _Drain:
    cause: str
    deadline: float
    ranks: set[p.Identity] = field(default_factory=set)  # those that have not left yet
    refused: bool = False
    is_listed: bool = True  # in the last `GpusSeen`


@dataclass
class NodeDrains:
    """Removes the ranks of leaving nodes. This is not automation: the agent stops whatever the controller does."""

    _core: ControllerState
    _shutdown: Shutdown
    _capacity: CapacityManager
    _coordinator: RecoveryCoordinator
    _planned: PlannedChanges
    _drains: dict[str, _Drain] = field(default_factory=dict)  # by node

    def on_leaving(self, event: p.NodeLeaving) -> None:
        core, node = self._core, event.node
        deadline = core.now + max(event.within_s - DEADLINE_MARGIN_S, 0.0)
        if drain := self._drains.get(node):
            drain.deadline, drain.refused = min(drain.deadline, deadline), False  # the agent may have missed a refusal
            return
        records = self._capacity.ranks_on(node, *ALIVE_STATES)
        self._drains[node] = _Drain(f"node {node} is leaving", deadline, {record.identity for record in records})
        self._capacity.gpus.leaving_nodes.add(node)
        core.record_event("host_leaving", host=node, ranks=[record.rank for record in records], seconds=event.within_s)

    def on_gpus_seen(self) -> None:
        for node, drain in self._drains.items():
            drain.is_listed = node in self._capacity.gpus.worker_nodes

    def release_ranks(self) -> None:
        """Stop the ranks that are outside the group, and request the restart of all that are gone."""
        core, capacity = self._core, self._capacity
        for node, drain in tuple(self._drains.items()):
            outside = capacity.ranks_on(node, *ALIVE_STATES - MEMBER_STATES)
            self._coordinator.exclude_ranks({r.rank: drain.cause for r in outside}, kill=True, dump_stacks=False)
            gone = {identity for identity in drain.ranks if not core.is_current(identity)}
            drain.ranks -= gone
            for rank, _ in sorted(gone):
                capacity.request_move(rank)
            if not drain.is_listed and not drain.ranks:  # with ranks, it may only be reconnecting after a failover
                del self._drains[node]
                capacity.gpus.leaving_nodes.discard(node)

    def start_departures(self) -> None:
        """Start each node's departure if the group can spare its ranks, and refuse it if waiting would not help."""
        core, capacity, planned = self._core, self._capacity, self._planned
        if core.phase not in SETTLED_PHASES or self._shutdown.is_requested:
            return  # in a shutdown, agents keep their ranks until the requests have finished
        for node, drain in self._drains.items():
            members = capacity.ranks_on(node, *MEMBER_STATES)
            if not members:
                continue
            leaving = core.ranks.ids_in(RankState.DRAINING) | {record.rank for record in members}
            if core.phase is Phase.SERVING and core.can_spare(len(leaving)):
                planned.start_departure(members, drain.cause, RankState.EXCLUDED, drain.deadline)
            elif planned.departure is None and not drain.refused:  # departing ranks may restart on a spare node
                returning = sum(map(capacity.is_returning, capacity.wanted))
                if not core.can_spare(len(members) - returning):
                    drain.refused, reason = True, core.too_few_ranks_reason(len(members))
                    core.record_event("host_leave_refused", host=node, reason=reason)
                    core.emit(p.LeaveRefused(node, reason))
