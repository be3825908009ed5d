"""The supervisor's side of the control connections to the ranks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

from elastic_daemon.controller import protocol as p
from elastic_daemon.head.supervisor.frontend_link import FrontendLink
from elastic_daemon.head.supervisor.nodes import WorkerNodes
from elastic_daemon.node.processes.exit_status import PROBE_TIMEOUT_REASON
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.telemetry.metrics import Metrics
from elastic_daemon.wire.control_server import RankPeer
from elastic_daemon.wire.rank_messages import EngineHandshake, RankAction, RankReport, Rendezvous, SetLogLevel


class RankLinks:
    """Routes actions to ranks and their reports to the controller.

    `fence` and `watch_lifeline` must be set before the first rank is forked.
    """

    fence: FenceWord
    watch_lifeline: Callable[[p.Identity, str], None]

    def __init__(
        self,
        frontend: FrontendLink,
        nodes: WorkerNodes,
        metrics: Metrics,
        dispatch: Callable[[p.Event], None],
        log_level: str,
    ):
        self._frontend = frontend
        self._nodes = nodes
        nodes.on_actions_released = self._send_all
        self._metrics = metrics
        self._dispatch = dispatch
        self._log_level = log_level
        self._peers: dict[p.Identity, RankPeer] = {}
        self._rendezvous: Rendezvous | None = None
        self._pending_fences: dict[int, p.Fence] = {}  # for ranks that have not yet reconnected after a failover

    def on_connect(self, peer: RankPeer) -> None:
        identity = peer.rank, peer.incarnation
        self._peers[identity] = peer
        peer.send(SetLogLevel(self._log_level))  # a reload may have changed it since the fork
        if self._rendezvous is not None:
            self._send_rendezvous(peer, self._rendezvous)
        if peer.lifeline is not None:
            self.watch_lifeline(identity, peer.lifeline)
        if (fence := self._pending_fences.pop(peer.rank, None)) is not None:
            peer.send(fence)

    def set_rendezvous(self, rendezvous: Rendezvous) -> None:
        """Send the store's address to all ranks. After a failover, call this again once worker nodes are back."""
        self._rendezvous = rendezvous
        for peer in self._peers.values():
            self._send_rendezvous(peer, rendezvous)

    def _send_rendezvous(self, peer: RankPeer, rendezvous: Rendezvous) -> None:
        identity = peer.rank, peer.incarnation
        if identity in self._nodes.expected_ranks:
            return  # its agent has not yet reported the store's address on that node
        address = self._nodes.get_store_address(identity)
        peer.send(rendezvous if address is None else Rendezvous(*address, rendezvous.prefix))

    def on_message(self, peer: RankPeer, message: RankReport) -> None:
        if isinstance(message, EngineHandshake):
            return self._frontend.add_ready_response(peer.incarnation, message.response)
        if isinstance(message, p.RankFailed):
            self._frontend.report_exit_cause((peer.rank, peer.incarnation), message.error)
        self._metrics.record_rank_event(message)
        self._dispatch(message)

    def remove_rank(self, identity: p.Identity) -> None:
        self._peers.pop(identity, None)

    def send(self, action: RankAction) -> None:
        """Send an action to the rank's newest incarnation. For a disconnected rank, keep only the last fence."""
        if isinstance(action, p.Fence) and action.epoch > self.fence.epoch:
            self.fence.fence(action.epoch)  # the first fence of an epoch applies to all ranks
            self._nodes.fence_epoch(action.epoch)
        self._send_all(self._nodes.submit_action(action))

    def _send_all(self, actions: Iterable[RankAction]) -> None:
        for action in actions:
            newest = max((identity for identity in self._peers if identity[0] == action.rank), default=None)
            if newest is not None:
                self._peers[newest].send(action)
            elif isinstance(action, p.Fence):
                self._pending_fences[action.rank] = action

    def set_log_level(self, level: str) -> None:
        self._log_level = level
        for peer in self._peers.values():
            peer.send(SetLogLevel(level))

    async def call(self, identities: Iterable[p.Identity], method: str, chunk: int = 0) -> dict[int, Any]:
        """Run `RankPeer.call` on each connected rank in `identities`, and return the results by rank."""
        peers = [self._peers[identity] for identity in identities if identity in self._peers]
        results = await asyncio.gather(*(peer.call(method, chunk) for peer in peers))
        return {peer.rank: result for peer, result in zip(peers, results, strict=True)}


def make_exit_event(identity: p.Identity, exit_reason: str | None) -> p.RankExited:
    if exit_reason == PROBE_TIMEOUT_REASON:
        return p.RankExited(*identity, "process ended: the device did not answer its probe", by_device=True)
    return p.RankExited(*identity, f"process ended: {exit_reason}" if exit_reason else "process ended")
