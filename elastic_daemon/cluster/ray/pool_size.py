"""Decides how many Ray nodes the daemon needs, where it looks for them, and which one it gives back. It does no I/O."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Set
from dataclasses import dataclass
from typing import Any, Final

from elastic_daemon.controller.capacity.gpu_pool import gpu_node

HEAD_NODE: Final = "localhost"

REPLACE_AFTER_S: Final = 30.0
"""How long GPUs must be missing before another node is booked."""

RELEASE_AFTER_S: Final = 60.0
"""How long a node must be surplus before it is released."""

JOIN_TIMEOUT_S: Final = 1800.0
"""How long an agent that has not joined yet counts as usable. It may be downloading the model."""


@dataclass(frozen=True)
class GroupReport:
    """The supervisor's view of the nodes, by name."""

    capacity: Mapping[str, int]  # the ranks that a node's usable GPUs can hold
    ranks: Mapping[str, int]  # the ranks that are assigned to a node
    may_move_ranks: bool  # all ranks serve, and automation is on

    @classmethod
    def from_health(cls, health: Mapping[str, Any], automation: bool) -> GroupReport | None:
        """Parse `/health`. Return None while its capacity may be incomplete."""
        if health["status"] not in ("ok", "degraded", "unavailable"):
            return None
        ranks = Counter(gpu_node(rank["gpu"]) or HEAD_NODE for rank in health["ranks"] if rank["gpu"])
        return cls(health["capacity"], ranks, automation and health["status"] == "ok")


def count_needed_ranks(health: Mapping[str, Any]) -> int:
    """Return the size that the group has or is to reach, according to `/health`."""
    placed = sum(bool(rank["gpu"]) for rank in health["ranks"])  # ranks keep their nodes until they have retired
    autoscale = health.get("autoscale")
    recommended = (
        autoscale["recommended_ranks"] if autoscale and autoscale["mode"] == "on" and autoscale["enabled"] else 0
    )
    return int(max(health["data_parallel_size"]["target"], placed, recommended))


@dataclass(frozen=True)
class NodeRequest:
    """What to ask of Ray: room for `ranks` on one of the `nodes`, or on any other node if they are `excluded`."""

    ranks: int
    nodes: frozenset[str]
    excluded: bool


def request_node(
    free_ranks: Mapping[str, int], taken: Set[str], ranks_per_node: int, *, fill: bool, only_listed: bool
) -> NodeRequest | None:
    """Return the request for one more node, or None if no node could satisfy one.

    `free_ranks` has the nodes that may be used. Unless `only_listed`, so may any that Ray's autoscaler adds. With
    `fill`, the request shrinks to the most that any node has free.
    """
    candidates = {node: ranks for node, ranks in free_ranks.items() if node not in taken}
    ranks = min(max(candidates.values(), default=0), ranks_per_node) if fill else 0
    if only_listed:
        return NodeRequest(ranks or ranks_per_node, frozenset(candidates), excluded=False) if candidates else None
    return NodeRequest(ranks or ranks_per_node, frozenset(taken), excluded=True)


@dataclass(frozen=True)
class PoolPlan:
    book: int = 0  # how many more nodes are needed
    release: str | None = None
    at_limit: bool = False  # capacity is missing, but the pool may not grow further


class PoolSizer:
    """Keeps usable capacity for the size that the group needs. `max_ranks` is only a limit.

    A node with a bad GPU is never released, because Ray would give that GPU to the next job, or back to this daemon.
    """

    def __init__(self, max_ranks: int, local_ranks: int, ranks_per_node: int, initial_ranks: int) -> None:
        self._max_ranks = max_ranks
        self._needed_ranks = initial_ranks
        self._local_ranks = local_ranks
        self._ranks_per_node = ranks_per_node
        self.max_nodes = 2 * math.ceil(max_ranks / ranks_per_node)  # a fault of all nodes must not take the cluster
        self._capacity: Mapping[str, int] = {}  # from the last report
        self._join_deadlines: dict[str, float] = {}
        self._short_since = math.inf
        self._surplus_since: dict[str, float] = {}

    def resize(self, ranks: int) -> None:
        self._needed_ranks = min(ranks, self._max_ranks)

    def update(
        self, now: float, agents: Mapping[str, int], stopping: Collection[str], report: GroupReport | None
    ) -> PoolPlan:
        """Return what to do now. `agents` has the ranks booked on each node, including those that are `stopping`."""
        self._update_capacity(now, agents, report)
        # Nodes outside the pool have agents that were started by hand, or have lost their actor.
        others = {node: ranks for node, ranks in self._capacity.items() if node not in agents}
        staying = {node: ranks for node, ranks in agents.items() if node not in stopping}
        nominal = others | staying | {HEAD_NODE: self._local_ranks}
        usable = {node: self._capacity.get(node, ranks) for node, ranks in nominal.items()}

        surplus = sum(usable.values()) - self._needed_ranks
        self._short_since = min(self._short_since, now) if surplus < 0 else math.inf
        if surplus < 0:
            self._surplus_since = {}
            counted = usable if now - self._short_since >= REPLACE_AFTER_S else nominal
            needed = max(0, math.ceil((self._needed_ranks - sum(counted.values())) / self._ranks_per_node))
            allowed = max(0, self.max_nodes - sum(agents.values()) // self._ranks_per_node)
            return PoolPlan(book=min(needed, allowed), at_limit=needed > allowed)
        if report is None or stopping or not self._capacity.keys() >= set(agents):
            self._surplus_since = {}
            return PoolPlan()
        healthy = (node for node, booked in agents.items() if booked <= usable[node] <= surplus)
        spare = [node for node in healthy if report.may_move_ranks or not report.ranks.get(node)]
        self._surplus_since = {node: self._surplus_since.get(node, now) for node in spare}
        choice = min(spare, key=lambda node: (report.ranks.get(node, 0), node), default=None)
        is_due = choice is not None and now - self._surplus_since[choice] >= RELEASE_AFTER_S
        return PoolPlan(release=choice if is_due else None)

    def _update_capacity(self, now: float, agents: Collection[str], report: GroupReport | None) -> None:
        gone = self._join_deadlines.keys() - agents
        self._join_deadlines = {node: self._join_deadlines.get(node, now + JOIN_TIMEOUT_S) for node in agents}
        if report is None:
            self._capacity = {node: ranks for node, ranks in self._capacity.items() if node not in gone}
            return
        self._join_deadlines |= {node: now for node in agents if node in report.capacity}
        # A node that has lost all its GPUs, or its connection, is not reported.
        self._capacity = {node: 0 for node, at in self._join_deadlines.items() if now >= at} | dict(report.capacity)
