"""Meeting over NCCL: left by who is fenced, wherever it waits, and what there is of a communicator is aborted once."""

from __future__ import annotations

import threading
import time

import pytest

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.distributed.nccl_lifecycle import PendingCommunicator, connect_interruptible


class Group:
    def __init__(self) -> None:
        self.aborts = 0
        self.aborted = threading.Event()

    def abort(self) -> None:
        self.aborts += 1
        self.aborted.set()


class Connecting:
    """A connect that waits, before there is a communicator or after, until it is let go on."""

    def __init__(self, *, made_first: bool) -> None:
        self.group, self._made_first = Group(), made_first
        self.waits, self.run = threading.Event(), threading.Event()
        self.thread: threading.Thread | None = None

    def __call__(self, meeting: PendingCommunicator[Group]) -> Group:
        self.thread = threading.current_thread()
        if self._made_first:
            meeting.on_created(self.group)
        self.waits.set()
        self.run.wait(10)
        if not self._made_first:
            meeting.on_created(self.group)
        return self.group


def test_a_group_that_is_complete() -> None:
    connecting = Connecting(made_first=True)
    asked = 0

    def later() -> bool:
        nonlocal asked
        asked += 1
        if asked == 4:
            connecting.run.set()
        return False

    group, abort = connect_interruptible(connecting, later)
    assert group is connecting.group and asked >= 4, "it waited for the first collectives"
    assert not abort.is_aborted and not group.aborted.is_set()
    abort.start()
    assert group.aborted.wait(5)


def test_left_while_members_connect() -> None:
    connecting = Connecting(made_first=False)
    with pytest.raises(PeerLost, match="left before it was complete"):
        connect_interruptible(connecting, connecting.waits.is_set)
    assert connecting.thread not in (None, threading.current_thread())
    assert not connecting.group.aborted.is_set(), "there is no communicator yet"
    connecting.run.set()
    assert connecting.group.aborted.wait(5), "its kernels would wait on the device for ever"


def test_left_during_the_first_collectives() -> None:
    connecting = Connecting(made_first=True)
    with pytest.raises(PeerLost, match="left before it was complete"):
        connect_interruptible(connecting, connecting.waits.is_set)
    assert connecting.group.aborted.wait(5), "the thread waits in them, and gets out by that alone"
    connecting.run.set()
    assert connecting.thread is not None
    connecting.thread.join(5)
    assert connecting.group.aborts == 1


def test_nccl_fails_while_members_connect() -> None:
    group = Group()

    def connect(meeting: PendingCommunicator[Group]) -> Group:
        try:
            raise RuntimeError("remote process exited")
        finally:
            meeting.on_created(group)

    with pytest.raises(RuntimeError, match="remote process exited"):
        connect_interruptible(connect, lambda: False)
    assert group.aborted.wait(5)


def test_the_device_fails_in_the_first_collectives() -> None:
    group = Group()

    def connect(meeting: PendingCommunicator[Group]) -> Group:
        meeting.on_created(group)
        raise RuntimeError("unspecified launch failure")

    with pytest.raises(RuntimeError, match="launch failure"):
        connect_interruptible(connect, lambda: False)
    assert group.aborted.wait(5)


def test_a_failure_after_it_was_left_concerns_nobody() -> None:
    begun, failed = threading.Event(), threading.Event()
    ended: list[threading.Thread] = []

    def connect(meeting: PendingCommunicator[Group]) -> Group:
        ended.append(threading.current_thread())
        begun.set()
        failed.wait(10)
        raise RuntimeError("remote process exited")

    with pytest.raises(PeerLost):
        connect_interruptible(connect, begun.is_set)
    failed.set()
    ended[0].join(5)
    assert not ended[0].is_alive()


def test_nothing_is_begun_in_an_epoch_that_is_void() -> None:
    started = time.monotonic()
    with pytest.raises(PeerLost, match="void before"):
        connect_interruptible(lambda meeting: pytest.fail("it was begun"), lambda: True)
    assert time.monotonic() - started < 5
