"""Groups whose collectives are in one CUDA graph, without a GPU: real aborts and counts, and no communicator."""

from __future__ import annotations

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
    """As `NcclProcessGroup`, which only torch's builds for GPUs can make."""

    def __init__(self, count: CollectiveCounter | None) -> None:
        self.abort, self.count = NcclAbort(lambda: None), count

    def capturing(self) -> contextlib.AbstractContextManager[list[int]]:
        return self.count.capturing() if self.count is not None else contextlib.nullcontext([])

    @contextlib.contextmanager
    def replaying(self, captured: Sequence[int]) -> Iterator[None]:
        counted = self.count.replaying(captured) if self.count is not None else contextlib.nullcontext()
        with self.abort.in_use(), counted:
            yield


@pytest.fixture
def written() -> list[tuple[int, int]]:
    """What was counted."""
    return []


@pytest.fixture
def groups(written: list[tuple[int, int]]) -> list[Group]:
    """As a process has them that is one of several of its rank: the last one is within the rank."""
    count = CollectiveCounter(lambda word, value: written.append((word, value)), DeviceTimer(pytest.fail))
    return [Group(count), Group(count), Group(None)]


def test_collectives_of_all_groups_are_captured_and_counted_once(
    groups: list[Group], written: list[tuple[int, int]]
) -> None:
    together = CompositeCapturableGroup(*groups)
    with together.capturing() as captured:
        for one in groups[:2]:
            assert one.count is not None
            one.count.enter(Collective.DISPATCH)
    assert not written
    with together.replaying(captured):
        assert written == [(ENTERED, 2)]
    assert written[1:] == [(COMPLETED, 2)]


@pytest.mark.parametrize("over", range(3))
def test_no_graph_is_started_once_one_of_its_groups_is_over(
    groups: list[Group], written: list[tuple[int, int]], over: int
) -> None:
    groups[over].abort.mark_aborted()
    with pytest.raises(PeerLost), CompositeCapturableGroup(*groups).replaying(CAPTURED):
        pytest.fail("started")
    assert not written


def test_no_group_is_freed_while_a_graph_is_started(groups: list[Group]) -> None:
    with CompositeCapturableGroup(*groups).replaying(CAPTURED):
        assert all(one.abort._use_lock.locked() for one in groups)
    assert not any(one.abort._use_lock.locked() for one in groups)


def test_the_last_steps_are_skipped_once():
    """A late abort would touch graphs that are gone."""
    queued, skipped = QueuedGraphs(), []
    for number in range(10):
        queued.add(SimpleNamespace(disable=lambda number=number: skipped.append(number)))
    queued.skip_collectives()
    queued.skip_collectives()
    assert skipped == list(range(10))[-MAX_QUEUED_STEPS:]


def test_a_driver_that_holds_up_the_skip_holds_up_the_end_of_the_graphs_and_not_the_abort():
    queued, entered, free = QueuedGraphs(), threading.Event(), threading.Event()
    queued.add(SimpleNamespace(disable=lambda: (entered.set(), free.wait(60))))
    queued.skip_collectives_async()
    assert entered.wait(60)
    (closing := threading.Thread(target=queued.skip_collectives)).start()
    closing.join(0.1)
    assert closing.is_alive()
    free.set()
    closing.join()
