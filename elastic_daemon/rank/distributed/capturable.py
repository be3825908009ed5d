"""Process groups whose collectives may be in CUDA graphs."""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any, Protocol, runtime_checkable

MAX_QUEUED_STEPS = 3
"""That a device may have before it: one that runs, the next, and one without requests."""


@runtime_checkable
class CapturableGroup(Protocol):
    """That of an epoch on GPUs. What `capturing` yields is for `replaying` of the same graphs."""

    def capturing(self) -> contextlib.AbstractContextManager[Any]: ...
    def replaying(self, captured: Any) -> contextlib.AbstractContextManager[None]: ...


class CompositeCapturableGroup:
    """Several groups with collectives in the same graphs."""

    def __init__(self, *groups: CapturableGroup) -> None:
        """The first one counts for all. It comes last, so that nothing is counted of a graph that is not started."""
        self._groups = groups[::-1]

    @contextlib.contextmanager
    def capturing(self) -> Iterator[Sequence[Any]]:
        with contextlib.ExitStack() as all_of_them:
            yield [all_of_them.enter_context(group.capturing()) for group in self._groups]

    @contextlib.contextmanager
    def replaying(self, captured: Sequence[Any]) -> Iterator[None]:
        """Raises PeerLost once any of the groups is over."""
        with contextlib.ExitStack() as in_use:
            for group, own in zip(self._groups, captured, strict=True):
                in_use.enter_context(group.replaying(own))
            yield


class CollectiveNodes(Protocol):
    """The collectives of one group in the graphs of one step (`graph_nodes.py`)."""

    def disable(self) -> None: ...


class QueuedGraphs:
    """Those that one group has launched last. An abort of another group, however late, does not touch them."""

    def __init__(self) -> None:
        self._graphs: deque[CollectiveNodes] = deque(maxlen=MAX_QUEUED_STEPS)
        self._lock = threading.Lock()

    def add(self, nodes: CollectiveNodes) -> None:
        """Before it is launched: a launch may wait for the device."""
        self._graphs.append(nodes)

    def skip_collectives_async(self) -> None:
        """The driver may hold up a launch until NCCL's kernel has ended, so an abort must not wait for this."""
        if self._graphs:
            threading.Thread(target=self.skip_collectives, name="skip-collectives", daemon=True).start()

    def skip_collectives(self) -> None:
        """Have the device pass over their collectives. When this returns, no thread does that any more."""
        with self._lock:
            while self._graphs:
                self._graphs.popleft().disable()
