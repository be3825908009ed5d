"""Copies a departing rank's KV blocks to another node before its requests move there.

The KV pool is shared only within a node. The copy is an optimization: if it fails, takes too long or meets a group
change, the requests move at once, and whatever has not arrived is prefilled.
"""

from collections import Counter
from dataclasses import dataclass, field

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.membership import RankState
from elastic_daemon.controller.state import ControllerState, Phase


@dataclass
class KvTransfers:
    _core: ControllerState
    _gpus: GpuPool
    _destinations: dict[p.Identity, str] = field(default_factory=dict)  # of draining ranks, also after a transfer ends
    _running: set[p.Identity] = field(default_factory=set)

    @property
    def is_running(self) -> bool:
        """True while the draining ranks must keep their requests."""
        return bool(self._running) and self._core.phase is Phase.SERVING

    def pool_nodes(self) -> dict[int, tuple[str, ...]]:
        """Return, by incarnation, the nodes that have each member's blocks. Its own node comes first."""
        nodes: dict[int, tuple[str, ...]] = {}
        for record in self._core.ranks.members if self._core.policy.kv_pool else ():
            own, copy = self._gpus.rank_node(record.rank), self._destinations.get(record.identity)
            nodes[record.incarnation] = (own,) if copy is None else (own, copy)
        return nodes

    def start(self) -> None:
        """Start a transfer for each draining rank that leaves no survivor on its node, and has not had one."""
        core = self._core
        if not core.policy.kv_pool or core.phase is not Phase.SERVING:
            return
        survivors = Counter(map(self._gpus.rank_node, core.ranks.ids_in(RankState.ACTIVE, RankState.SUSPECT)))
        candidates = sorted(survivors.keys() - self._gpus.leaving_nodes)
        # Half of the remaining time is kept for moving the requests and the experts.
        limits = (core.deadlines.get(kind) for kind in (Deadline.DEPARTURE, Deadline.OPERATION))
        timeout_s = min([core.policy.kv_transfer_timeout_s, *((at - core.now) / 2 for at in limits if at is not None)])
        for record in core.ranks.in_states(RankState.DRAINING) if candidates and timeout_s > 0 else ():
            source = self._gpus.rank_node(record.rank)
            if source in survivors or record.identity in self._destinations:
                continue
            assigned = Counter(self._destinations.values())
            node = self._destinations[record.identity] = min(candidates, key=lambda n: (assigned[n] + 1) / survivors[n])
            self._running.add(record.identity)
            core.arm(Deadline.KV_TRANSFER, timeout_s, record.rank)
            core.emit(p.TransferKv(record.rank, record.incarnation, source, node, timeout_s))
        core.deadlines.shorten(Deadline.KV_TRANSFER, core.now + timeout_s)

    def on_transferred(self, event: p.KvTransferred) -> None:
        self._finish({(event.rank, event.incarnation)})

    def on_timeout(self, ranks: tuple[int, ...]) -> None:
        self._abandon({identity for identity in self._running if identity[0] in ranks}, "it timed out")

    def advance(self) -> None:
        """Abandon the transfers that a group change or the end of the departure has overtaken."""
        if not self._destinations or self._core.phase is Phase.EXITED:
            return
        core = self._core
        draining = {record.identity for record in core.ranks.in_states(RankState.DRAINING)}
        self._destinations = {identity: node for identity, node in self._destinations.items() if identity in draining}
        self._abandon(self._running - draining, "the rank no longer drains")
        if core.phase is not Phase.SERVING:
            self._abandon(set(self._running), "the group was interrupted")

    def _abandon(self, ranks: set[p.Identity], reason: str) -> None:
        for rank, incarnation in sorted(ranks):
            self._core.record_event("kv_transfer_abandoned", rank=rank, incarnation=incarnation, reason=reason)
        self._finish(ranks)

    def _finish(self, ranks: set[p.Identity]) -> None:
        was_running = self.is_running
        for rank, _ in ranks & self._running:
            self._core.deadlines.disarm(Deadline.KV_TRANSFER, rank)
        self._running -= ranks
        if was_running and not self.is_running:
            self._core.publish()
