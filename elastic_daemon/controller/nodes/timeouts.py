"""How long the head waits for a worker node: one that is silent, and one that has yet to find a new supervisor."""

from collections.abc import Callable, Collection
from typing import Final

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.membership import Status
from elastic_daemon.controller.nodes.roster import NodeRecord, Roster

NODE_TIMEOUT_S: Final = 1.5
"""A node that is silent for this long is lost, with its ranks. Agents send ten heartbeats per second."""
NODE_STALE_AFTER_S: Final = NODE_TIMEOUT_S / 3
"""After this much silence a node may be lost too, and the heartbeat pages of its ranks are stale."""
ESSENTIAL_NODE_TIMEOUT_S: Final = 15.0
"""Replaces any shorter timeout if the group cannot serve without the silent nodes. Dropping them would help no client
and force their ranks to reload, and the fault may be in the head node's own link. After an outage of 7 to 13 s, TCP's
exponential backoff retransmits only at about 13.5 s."""
RECONNECT_TIMEOUT_S: Final = 2.0
"""For a node or process to reach a new supervisor. A later rank is left to the first fence, which it must answer."""
CHECK_INTERVAL_S: Final = 0.5
"""The longest expected time between calls of `NodeTimeouts.check`."""

CanServeWithout = Callable[[Collection[p.Identity]], bool]


class NodeTimeouts:
    def __init__(self, roster: Roster, now: float) -> None:
        self._roster = roster
        self._checked_at = now

    def on_heard(self, name: str, now: float) -> None:
        self._roster.nodes[name].last_seen_at = now

    def check(self, now: float, can_serve_without: CanServeWithout) -> frozenset[p.Identity]:
        """Drop the nodes that have been silent for too long, and return the ranks of all stale ones."""
        stalled_s = max(0.0, now - self._checked_at - 2 * CHECK_INTERVAL_S)  # the supervisor's stall is not silence
        self._checked_at = now
        for node in self._roster.workers:
            node.last_seen_at = min(node.last_seen_at + stalled_s, now)  # a message may have arrived since the stall
        stale, ranks = self._find_stale(now)
        is_essential = bool(ranks) and not can_serve_without(ranks)
        for node in stale:
            if now - node.last_seen_at > NODE_TIMEOUT_S:
                self._on_silent(node, is_essential and bool(node.ranks), now)
        return ranks

    def is_serving(self, status: Status, now: float, can_serve_without: CanServeWithout) -> bool:
        """Return whether the head serves, or is about to again, with the nodes that it hears from.

        The status alone would not do: it stays `ok` while a head that is cut off waits for essential nodes.
        """
        _, ranks = self._find_stale(now)
        return status in (Status.OK, Status.DEGRADED, Status.RECOVERING) and can_serve_without(ranks)

    def _find_stale(self, now: float) -> tuple[list[NodeRecord], frozenset[p.Identity]]:
        stale = [node for node in self._roster.workers if now - node.last_seen_at > NODE_STALE_AFTER_S]
        return stale, frozenset(identity for node in stale for identity in node.ranks)

    def _on_silent(self, node: NodeRecord, is_essential: bool, now: float) -> None:
        roster, silent_s = self._roster, now - node.last_seen_at
        if is_essential:
            if node.essential_at < node.last_seen_at:
                ranks = sorted(rank for rank, _ in node.ranks)
                roster.record_event("host_silent", host=node.name, ranks=ranks)
            node.essential_at = now
        # Nodes that were cut off together do not return at the same moment, so the later ones get a grace period.
        in_grace = now - node.essential_at <= NODE_TIMEOUT_S
        if in_grace and roster.barrier.is_waiting_for(node.name):
            roster.emit(p.HostAwaited())
        if not in_grace or silent_s > ESSENTIAL_NODE_TIMEOUT_S:
            roster.drop(node.name, f"no heartbeat for {silent_s:.1f} s")

    def reconnect_timeout_s(self, can_serve_without: CanServeWithout) -> float | None:
        """Return how long a new supervisor waits for the nodes of the expected ranks, or None if all are back."""
        roster = self._roster
        if roster.nodes.keys() >= set(roster.expected_ranks.values()):
            return None
        absent = roster.expected_ranks.keys() - roster.pids
        return RECONNECT_TIMEOUT_S if can_serve_without(absent) else ESSENTIAL_NODE_TIMEOUT_S
