"""A fence interrupts NCCL initialization at any stage, and the communicator is then aborted exactly once."""

import threading
import time

import pytest

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.distributed.nccl_lifecycle import PendingCommunicator, connect_interruptible


class FakeGroup:
    def __init__(self) -> None:
        self.aborts = 0
        self.aborted = threading.Event()

    def abort(self) -> None:
        self.aborts += 1
        self.aborted.set()


class BlockingConnect:
    """A `connect` function that blocks until `proceed` is set, before or after it creates the communicator."""

    def __init__(self, *, created_first: bool) -> None:
        self.group, self._created_first = FakeGroup(), created_first
        self.blocked, self.proceed = threading.Event(), threading.Event()
        self.thread: threading.Thread | None = None

    def __call__(self, pending: PendingCommunicator) -> FakeGroup:
        self.thread = threading.current_thread()
        if self._created_first:
            pending.on_created(self.group)
        self.blocked.set()
        self.proceed.wait(10)
        if not self._created_first:
            pending.on_created(self.group)
        return self.group


def test_successful_connect() -> None:
    connect = BlockingConnect(created_first=True)
    polls = 0

    def is_aborted() -> bool:
        nonlocal polls
        polls += 1
        if polls == 4:
            connect.proceed.set()
        return False

    group, abort = connect_interruptible(connect, is_aborted)
    assert group is connect.group and polls >= 4, "the call waits for the warm-up collectives"
    assert not abort.is_aborted and not group.aborted.is_set()
    abort.start()
    assert group.aborted.wait(5)


def test_abort_before_communicator_exists() -> None:
    connect = BlockingConnect(created_first=False)
    with pytest.raises(PeerLost):
        connect_interruptible(connect, connect.blocked.is_set)
    assert connect.thread not in (None, threading.current_thread())
    assert not connect.group.aborted.is_set(), "there is no communicator yet"
    connect.proceed.set()
    assert connect.group.aborted.wait(5), "its kernels would otherwise wait forever"


def test_abort_during_warmup_collectives() -> None:
    connect = BlockingConnect(created_first=True)
    with pytest.raises(PeerLost):
        connect_interruptible(connect, connect.blocked.is_set)
    assert connect.group.aborted.wait(5), "only the abort can free the thread"
    connect.proceed.set()
    assert connect.thread is not None
    connect.thread.join(5)
    assert connect.group.aborts == 1


def test_nccl_error_while_connecting_aborts_communicator() -> None:
    group = FakeGroup()

    def connect(pending: PendingCommunicator) -> FakeGroup:
        try:
            raise RuntimeError("remote process exited")
        finally:
            pending.on_created(group)

    with pytest.raises(RuntimeError, match="remote process exited"):
        connect_interruptible(connect, lambda: False)
    assert group.aborted.wait(5)


def test_device_error_during_warmup_aborts_communicator() -> None:
    group = FakeGroup()

    def connect(pending: PendingCommunicator) -> FakeGroup:
        pending.on_created(group)
        raise RuntimeError("unspecified launch failure")

    with pytest.raises(RuntimeError, match="launch failure"):
        connect_interruptible(connect, lambda: False)
    assert group.aborted.wait(5)


def test_error_after_abort_is_discarded() -> None:
    started, failed = threading.Event(), threading.Event()
    threads: list[threading.Thread] = []

    def connect(pending: PendingCommunicator) -> FakeGroup:
        threads.append(threading.current_thread())
        started.set()
        failed.wait(10)
        raise RuntimeError("remote process exited")

    with pytest.raises(PeerLost):
        connect_interruptible(connect, started.is_set)
    failed.set()
    threads[0].join(5)
    assert not threads[0].is_alive()


def test_nothing_starts_if_already_aborted() -> None:
    started = time.monotonic()
    with pytest.raises(PeerLost):
        connect_interruptible(lambda pending: pytest.fail("connect was called"), lambda: True)
    assert time.monotonic() - started < 5
