"""The fence barrier: no rank is told to abort before every node has fenced the epoch."""

from collections.abc import Collection


class FenceBarrier[ActionT]:
    """Queues actions for ranks, in order, while a node has yet to fence the epoch.

    A rank that receives a fence breaks its connections, and a peer that is not yet fenced could mistake the truncated
    collective for a result. One write to a node's fence word fences all its ranks, but each node has its own word.
    """

    def __init__(self) -> None:
        self.epoch = 0
        self._pending_nodes: set[str] = set()
        self._queued: list[ActionT] = []

    def begin(self, epoch: int, nodes: Collection[str]) -> None:
        self.epoch = epoch
        self._pending_nodes = set(nodes)

    def is_waiting_for(self, node: str) -> bool:
        return node in self._pending_nodes

    def submit(self, action: ActionT) -> None:
        self._queued.append(action)

    def on_fenced(self, node: str, epoch: int) -> None:
        if epoch >= self.epoch:
            self._pending_nodes.discard(node)

    def on_node_lost(self, node: str) -> None:
        self._pending_nodes.discard(node)  # the output of its ranks is ignored from now on

    def release(self) -> tuple[ActionT, ...]:
        """Return the actions that may be sent now."""
        if self._pending_nodes:
            return ()
        released, self._queued = tuple(self._queued), []
        return released
