"""The supervisor's side of the control connections to the ranks."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.nodes.fence_barrier import FenceBarrier
from elastic_daemon.head.supervisor.links.frontend import FrontendLink
from elastic_daemon.head.supervisor.links.nodes import NodeLinks
from elastic_daemon.node.processes.exit_status import PROBE_TIMEOUT_REASON
from elastic_daemon.telemetry.metrics import Metrics
from elastic_daemon.wire.control_server import RankPeer
from elastic_daemon.wire.rank_messages import EngineHandshake, RankReport, Rendezvous, SetLogLevel


class RankLinks:
    """Routes actions to ranks, through the fence barrier, and their reports to the controller."""

    def __init__(
        self,
        frontend: FrontendLink,
        nodes: NodeLinks,
        barrier: FenceBarrier[p.RankAction],
        metrics: Metrics,
        dispatch: Callable[[p.Event], None],
        log_level: str,
    ):
        self._frontend = frontend
        self._nodes = nodes
        self._barrier = barrier
        self._metrics = metrics
        self._dispatch = dispatch
        self._log_level = log_level
        self._peers: dict[int, dict[int, RankPeer]] = defaultdict(dict)  # by rank and incarnation
        self.on_ready: Callable[[p.RankReady], None] = dispatch
        self._rendezvous: Rendezvous | None = None
        self._pending_fences: dict[int, p.Fence] = {}  # for ranks that have not yet reconnected after a failover

    def on_connect(self, peer: RankPeer) -> None:
        identity = peer.rank, peer.incarnation
        self._peers[peer.rank][peer.incarnation] = peer
        peer.send(SetLogLevel(self._log_level))  # a reload may have changed it since the fork
        if self._rendezvous is not None:
            self._send_rendezvous(peer, self._rendezvous)
        if peer.lifeline is not None:
            self._nodes.watch_lifeline(identity, peer.lifeline)
        if (fence := self._pending_fences.pop(peer.rank, None)) is not None:
            peer.send(fence)

    def _all_peers(self) -> Iterator[RankPeer]:
        return (peer for peers in self._peers.values() for peer in peers.values())

    def set_rendezvous(self, rendezvous: Rendezvous) -> None:
        """Send the store's address to all ranks. After a failover, first wait for the worker nodes."""
        self._rendezvous = rendezvous
        for peer in self._all_peers():
            self._send_rendezvous(peer, rendezvous)

    def _send_rendezvous(self, peer: RankPeer, rendezvous: Rendezvous) -> None:
        if (address := self._nodes.get_rendezvous((peer.rank, peer.incarnation), rendezvous)) is not None:
            peer.send(address)

    def on_message(self, peer: RankPeer, message: RankReport) -> None:
        if isinstance(message, EngineHandshake):
            return self._frontend.add_ready_response(peer.incarnation, message.response)
        if isinstance(message, p.RankFailed):
            self._frontend.report_exit_cause((peer.rank, peer.incarnation), message.error)
        self._metrics.record_rank_event(message)
        self.on_ready(message) if isinstance(message, p.RankReady) else self._dispatch(message)

    def remove_rank(self, identity: p.Identity) -> None:
        rank, incarnation = identity
        self._peers[rank].pop(incarnation, None)

    def send(self, action: p.RankAction) -> None:
        if isinstance(action, p.Fence) and action.epoch > self._barrier.epoch:
            self._nodes.fence(action.epoch)  # the first fence of an epoch applies to all ranks
        self._barrier.submit(action)
        self.flush()

    def flush(self) -> None:
        """Send what the barrier releases to each rank's newest incarnation. Keep the last fence of an absent one."""
        for action in self._barrier.release():
            if peers := self._peers[action.rank]:
                peers[max(peers)].send(action)
            elif isinstance(action, p.Fence):
                self._pending_fences[action.rank] = action

    def set_log_level(self, level: str) -> None:
        self._log_level = level
        for peer in self._all_peers():
            peer.send(SetLogLevel(level))

    async def call(self, identities: Iterable[p.Identity], method: str, argument: int | str = 0) -> dict[int, Any]:
        """Run `RankPeer.call` on each connected rank in `identities`, and return the results by rank."""
        peers = [peer for rank, incarnation in identities if (peer := self._peers[rank].get(incarnation))]
        results = await asyncio.gather(*(peer.call(method, argument) for peer in peers))
        return {peer.rank: result for peer, result in zip(peers, results, strict=True)}


def make_exit_event(identity: p.Identity, exit_reason: str | None) -> p.RankExited:
    if exit_reason == PROBE_TIMEOUT_REASON:
        return p.RankExited(*identity, "process ended: the device did not answer its probe", by_device=True)
    return p.RankExited(*identity, f"process ended: {exit_reason}" if exit_reason else "process ended")
