"""Groups that share a CUDA graph, tested without a GPU: aborts and counters are real, communicators are not."""

import contextlib
import threading
from collections.abc import Iterator, Sequence
from types import SimpleNamespace

import pytest

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.distributed.capturable import MAX_QUEUED_STEPS, CompositeCapturableGroup, QueuedGraphs
from elastic_daemon.rank.distributed.nccl_lifecycle import NcclAbort
from elastic_daemon.rank.heartbeat.device_times import DeviceTimer
from elastic_daemon.rank.heartbeat.stream_counters import CollectiveCounter
from watchdog.heartbeat.layout import COMPLETED, ENTERED, Collective

pytestmark = pytest.mark.contract

CAPTURED = [[], [0, 0, 0, 0], [24, 24, 0, 0]]


class Group:
    """A fake `NcclProcessGroup`, since the real one needs torch's CUDA build."""

    def __init__(self, counter: CollectiveCounter | None) -> None:
        self.abort, self.counter = NcclAbort(lambda: None), counter

    def capturing(self) -> contextlib.AbstractContextManager[list[int]]:
        return self.counter.capturing() if self.counter is not None else contextlib.nullcontext([])

    @contextlib.contextmanager
    def replaying(self, captured: Sequence[int]) -> Iterator[None]:
        counted = self.counter.replaying(captured) if self.counter is not None else contextlib.nullcontext()
        with self.abort.in_use(), counted:
            yield


@pytest.fixture
def written() -> list[tuple[int, int]]:
    """The (word, value) pairs that were written to the heartbeat page."""
    return []


@pytest.fixture
def groups(written: list[tuple[int, int]]) -> list[Group]:
    """The DP, EP and TP groups of a tensor-parallel shard."""
    counter = CollectiveCounter(lambda word, value: written.append((word, value)), DeviceTimer(pytest.fail))
    return [Group(counter), Group(counter), Group(None)]


def test_collectives_of_all_groups_are_counted_once(groups: list[Group], written: list[tuple[int, int]]) -> None:
    composite = CompositeCapturableGroup(*groups)
    with composite.capturing() as captured:
        for group in groups[:2]:
            assert group.counter is not None
            group.counter.enter(Collective.DISPATCH)
    assert not written
    with composite.replaying(captured):
        assert written == [(ENTERED, 2)]
    assert written[1:] == [(COMPLETED, 2)]


@pytest.mark.parametrize("aborted_index", range(3))
def test_graph_does_not_launch_if_any_group_is_aborted(
    groups: list[Group], written: list[tuple[int, int]], aborted_index: int
) -> None:
    groups[aborted_index].abort.mark_aborted()
    with pytest.raises(PeerLost), CompositeCapturableGroup(*groups).replaying(CAPTURED):
        pytest.fail("started")
    assert not written


def test_groups_stay_in_use_during_launch(groups: list[Group]) -> None:
    with CompositeCapturableGroup(*groups).replaying(CAPTURED):
        assert all(group.abort._use_lock.locked() for group in groups)
    assert not any(group.abort._use_lock.locked() for group in groups)


def test_last_queued_graphs_are_skipped_once():
    """A second, late abort must not touch graphs that were already freed."""
    queued, skipped = QueuedGraphs(), []
    for step in range(10):
        queued.add(SimpleNamespace(disable=lambda step=step: skipped.append(step)))
    queued.skip_collectives()
    queued.skip_collectives()
    assert skipped == list(range(10))[-MAX_QUEUED_STEPS:]


def test_blocked_driver_delays_close_but_not_abort():
    queued, entered, release = QueuedGraphs(), threading.Event(), threading.Event()
    queued.add(SimpleNamespace(disable=lambda: (entered.set(), release.wait(60))))
    queued.skip_collectives_async()
    assert entered.wait(60)
    (closing := threading.Thread(target=queued.skip_collectives)).start()
    closing.join(0.1)
    assert closing.is_alive()
    release.set()
    closing.join()
