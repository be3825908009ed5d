"""`NcclAbort` runs once, in the background, and waits for a thread inside NCCL unless that thread is stuck."""

import threading
from collections.abc import Iterator

import pytest
from structlog.testing import capture_logs

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.distributed import nccl_lifecycle
from elastic_daemon.rank.distributed.nccl_lifecycle import NcclAbort


class FakeCommunicator:
    """Its abort blocks until `finish` is set, as NCCL's does while it frees memory."""

    def __init__(self) -> None:
        self.aborts = 0
        self.aborting = threading.Event()
        self.finish = threading.Event()

    def abort(self) -> None:
        self.aborts += 1
        self.aborting.set()
        self.finish.wait(10)


@pytest.fixture
def communicator() -> Iterator[FakeCommunicator]:
    communicator = FakeCommunicator()
    yield communicator
    communicator.finish.set()


def test_start_does_not_wait(communicator: FakeCommunicator) -> None:
    abort = NcclAbort(communicator.abort)
    assert not abort.is_aborted
    assert abort.start()
    assert abort.is_aborted
    assert communicator.aborting.wait(5)
    assert not abort.wait(0.01)
    communicator.finish.set()
    assert abort.wait(5)


def test_concurrent_starts_abort_once(communicator: FakeCommunicator) -> None:
    abort = NcclAbort(communicator.abort)
    communicator.finish.set()
    first: list[bool] = []
    threads = [threading.Thread(target=lambda: first.append(abort.start())) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(5)
    assert abort.wait(5)
    assert (first.count(True), communicator.aborts) == (1, 1)


def test_wait_is_false_if_never_started() -> None:
    abort = NcclAbort(lambda: None)
    abort.mark_aborted()
    assert abort.is_aborted
    assert not abort.wait(0.0)


def test_aborted_communicator_cannot_be_used(communicator: FakeCommunicator) -> None:
    abort = NcclAbort(communicator.abort)
    with abort.in_use():
        pass
    abort.mark_aborted()
    with pytest.raises(PeerLost), abort.in_use():
        pytest.fail("the communicator was used")
    abort.start()
    assert communicator.aborting.wait(5)
    with pytest.raises(PeerLost), abort.in_use():  # does not wait for the running abort
        pytest.fail("the communicator was used")
    assert not abort.wait(0.0)


def test_query_does_not_wait_for_stuck_user(communicator: FakeCommunicator) -> None:
    abort = NcclAbort(communicator.abort)
    with abort.in_use():
        assert abort.query_unless_aborted(lambda: 6) == 6
    abort.mark_aborted()
    assert abort.query_unless_aborted(lambda: 6) is None


def test_in_progress_lists_running_aborts(communicator: FakeCommunicator) -> None:
    abort = NcclAbort(communicator.abort)
    abort.mark_aborted()
    assert abort not in NcclAbort.in_progress()
    abort.start()
    assert abort in NcclAbort.in_progress()
    communicator.finish.set()
    assert abort.wait(5)
    assert abort not in NcclAbort.in_progress()


def test_abort_waits_for_current_user(communicator: FakeCommunicator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nccl_lifecycle, "IN_USE_WAIT_S", 10.0)
    abort = NcclAbort(communicator.abort)
    with abort.in_use():
        abort.start()
        assert not communicator.aborting.wait(0.05), "aborted while in use"
    assert communicator.aborting.wait(5)


def test_abort_does_not_wait_for_stuck_user(communicator: FakeCommunicator) -> None:
    abort = NcclAbort(communicator.abort)
    with abort.in_use():
        abort.start()
        assert communicator.aborting.wait(5), "only the abort can free a thread that is stuck in NCCL"


def test_failed_abort_finishes_and_is_logged() -> None:
    def fail() -> None:
        raise RuntimeError("communicator is gone")

    abort = NcclAbort(fail)
    with capture_logs() as logs:
        assert abort.start()
        assert abort.wait(5)
    assert ("nccl_abort_failed", "communicator is gone") in [(entry["event"], entry.get("error")) for entry in logs]
