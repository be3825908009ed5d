"""Tells each node which of its host copies of experts to evict first, and runs the head node's eviction."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.health_report import PlacementView
from elastic_daemon.node.expert_copies.store import CopyStore
from elastic_daemon.node.runtime.directory import RuntimePaths
from elastic_daemon.wire.copy_messages import KnownCopies
from watchdog.system.threads import CallerRunsExecutor


def classify_copies(view: PlacementView) -> dict[str, KnownCopies]:
    """Classify each node's copies. One whose expert no rank holds is needed: a repair is about to read it."""
    if not view.host_copies:
        return {}
    held, by_node = view.presence(), {}
    holders = held.sum(axis=1).tolist()
    for node, copies in view.host_copies.items():
        on_node = held[:, [view.nodes.get(rank, "") == node for rank in view.ranks]].sum(axis=1).tolist()
        needed, redundant, obsolete = [], [], []
        for layer, expert in copies:
            if holders[layer][expert] and not on_node[layer][expert]:
                obsolete.append((layer, expert))
            elif holders[layer][expert] > 1:
                redundant.append((layer, expert))
            else:
                needed.append((layer, expert))
        by_node[node] = KnownCopies(tuple(needed), tuple(redundant), tuple(obsolete))
    return by_node


class HostCopyEvictor:
    """Keeps the `CopyStore` of each node up to date. `send` sends a message to the named worker node."""

    def __init__(
        self,
        runtime: RuntimePaths,
        placement: Callable[[], PlacementView | None],
        dispatch: Callable[[p.Event], None],
        send: Callable[[str, KnownCopies], None] = lambda _node, _known: None,
    ) -> None:
        self._store = CopyStore(runtime, dispatch)
        self._placement = placement
        self._send = send
        self._classified: PlacementView | None = None
        self._executor = CallerRunsExecutor(1, "copies")  # the default one may be busy with clients or a slow disk

    async def run(self) -> None:
        while True:
            await asyncio.sleep(await self.check())

    async def check(self) -> float:
        """Publish any change, evict local copies if memory is low, and return the seconds until the next check."""
        if (view := self._placement()) is not None and not view.is_same(self._classified):
            by_node = await asyncio.get_running_loop().run_in_executor(self._executor, classify_copies, view)
            emptied = dict.fromkeys(self._classified.host_copies if self._classified else (), KnownCopies())
            self._classified = view
            for node, known in (emptied | by_node).items():
                if node:
                    self._send(node, known)
                else:
                    self._store.update(known)
        return await self._store.check()
