"""Process groups whose collectives can be captured in CUDA graphs."""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

if TYPE_CHECKING:
    from elastic_daemon.rank.distributed.graph_nodes import GraphNodes

MAX_QUEUED_STEPS = 3  # on a device: the running step, the next one, and a dummy step


@runtime_checkable
class CapturableGroup(Protocol):
    """An epoch's GPU process group. Pass the value that `capturing` yields to `replaying` for the same graphs."""

    def capturing(self) -> contextlib.AbstractContextManager[Any]: ...
    def replaying(self, captured: Any) -> contextlib.AbstractContextManager[None]: ...


class CompositeCapturableGroup:
    """Combines several groups that have collectives in the same graphs."""

    def __init__(self, *groups: CapturableGroup) -> None:
        # The first group has the heartbeat counter. Enter it last, so a graph that never launches is not counted.
        self._groups = groups[::-1]

    @contextlib.contextmanager
    def capturing(self) -> Iterator[Sequence[Any]]:
        with contextlib.ExitStack() as stack:
            yield [stack.enter_context(group.capturing()) for group in self._groups]

    @contextlib.contextmanager
    def replaying(self, captured: Sequence[Any]) -> Iterator[None]:
        """Raise PeerLost if any of the groups is aborted."""
        with contextlib.ExitStack() as stack:
            for group, collectives in zip(self._groups, captured, strict=True):
                stack.enter_context(group.replaying(collectives))
            yield


class QueuedGraphs:
    """The graphs that one group launched last. They are kept per group, so that a late abort cannot affect another."""

    def __init__(self) -> None:
        self._graphs: deque[GraphNodes] = deque(maxlen=MAX_QUEUED_STEPS)
        self._lock = threading.Lock()

    def add(self, nodes: GraphNodes) -> None:
        """Register a graph. Call this before the launch, which may block on the device."""
        self._graphs.append(nodes)

    def skip_collectives_async(self) -> None:
        """Skip in a thread: the driver may delay a launch until NCCL's kernel exits, and an abort must not wait."""
        if self._graphs:
            threading.Thread(target=self.skip_collectives, name="skip-collectives", daemon=True).start()

    def skip_collectives(self) -> None:
        """Make the device skip the queued collectives. On return, no other thread is still doing so."""
        with self._lock:
            while self._graphs:
                self._graphs.popleft().disable()
