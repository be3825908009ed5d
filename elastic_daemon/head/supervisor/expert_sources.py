"""Tells the nodes which sources of experts a repair may need: their host copies, and the checkpoint."""

import asyncio
from collections.abc import Awaitable, Callable

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.health_report import PlacementView
from elastic_daemon.controller.placement.model import BoolArray, count_holders, stored_on
from elastic_daemon.head.supervisor.links.systemd import SERVING_STATUSES
from elastic_daemon.settings.schema import Settings
from elastic_daemon.wire.node_messages import KnownCopies, PrefetchCheckpoint
from watchdog.system.threads import CallerRunsExecutor

CLASSIFY_INTERVAL_S = 0.25
PREFETCH_INTERVAL_S = 600.0
PREFETCH_POLL_INTERVAL_S = 1.0


def classify_copies(view: PlacementView) -> dict[str, KnownCopies]:
    """Classify each node's copies. One whose expert no rank holds is needed: a repair is about to read it."""
    if not view.host_copies:
        return {}
    table, experts, by_node = view.table(), view.placement.experts, {}
    holders = count_holders(table, experts)
    for node in view.host_copies:
        stored = stored_on(node, view.placement, view.host_copies)
        on_node = count_holders(table[:, [view.nodes.get(rank, "") == node for rank in view.ranks]], experts)
        obsolete = stored & (holders > 0) & (on_node == 0)
        redundant = stored & ~obsolete & (holders > 1)
        by_node[node] = KnownCopies(*map(_to_pairs, (stored & ~obsolete & ~redundant, redundant, obsolete)))
    return by_node


def _to_pairs(mask: BoolArray) -> tuple[tuple[int, int], ...]:
    layers, experts = mask.nonzero()
    return tuple(zip(layers.tolist(), experts.tolist(), strict=True))


class CopyClassifier:
    """Tells each node which of its host copies to evict first. `send` sends a command to the named node."""

    def __init__(self, placement: Callable[[], PlacementView | None], send: Callable[[str, KnownCopies], None]) -> None:
        self._placement = placement
        self._send = send
        self._classified: PlacementView | None = None
        self._executor = CallerRunsExecutor(1, "copies")  # the default one may be busy with clients or a slow disk

    async def run(self, wait_out_recovery: Callable[[], Awaitable[None]]) -> None:
        while True:
            await wait_out_recovery()
            await self.check()
            await asyncio.sleep(CLASSIFY_INTERVAL_S)

    async def check(self) -> None:
        if (view := self._placement()) is not None and not view.is_same(self._classified):
            by_node = await asyncio.get_running_loop().run_in_executor(self._executor, classify_copies, view)
            emptied = dict.fromkeys(self._classified.host_copies if self._classified else (), KnownCopies())
            self._classified = view
            for node, known in (emptied | by_node).items():
                self._send(node, known)


def needs_cached_checkpoint(settings: Settings, health: p.HealthSnapshot | None) -> bool:
    """Return False while starting or recovering ranks need the disk, or if a recovery would not read it."""
    if health is None or health.status not in SERVING_STATUSES:
        return False
    # Copies are lost with their node, so a multi-node group can always need the checkpoint.
    return settings.hosts_listen is not None or not (settings.host_copies_for_peers and health.expert_safety)


async def keep_checkpoint_cached(
    is_needed: Callable[[], bool],
    broadcast: Callable[[PrefetchCheckpoint], None],
    interval_s: float = PREFETCH_INTERVAL_S,
) -> None:
    """Have all nodes prefetch the checkpoint periodically, until cancelled."""
    while True:
        while not is_needed():
            await asyncio.sleep(min(PREFETCH_POLL_INTERVAL_S, interval_s))
        broadcast(PrefetchCheckpoint())
        await asyncio.sleep(interval_s)
