"""`run_interruptible` passes on results and errors, and abandons a blocked call on abort."""

import gc
import threading
import weakref

import pytest

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.distributed.interruptible import always_false, run_interruptible


def test_result_and_exception_are_passed_on() -> None:
    assert run_interruptible(lambda: 7, always_false, "seven") == 7
    with pytest.raises(ZeroDivisionError):
        run_interruptible(lambda: 1 / 0, always_false, "fails")


def test_nothing_starts_if_already_aborted() -> None:
    with pytest.raises(PeerLost):
        run_interruptible(lambda: pytest.fail("the call started"), lambda: True, "aborted")


def test_abandoned_call_finishes_and_its_result_is_freed() -> None:
    started, proceed = threading.Event(), threading.Event()
    results: list[weakref.ref[threading.Event]] = []
    threads: list[threading.Thread] = []

    def work() -> threading.Event:
        threads.append(threading.current_thread())
        started.set()
        proceed.wait(10)
        late = threading.Event()
        results.append(weakref.ref(late))
        return late

    with pytest.raises(PeerLost):
        run_interruptible(work, started.is_set, "late")
    assert threads[0].is_alive() and not results
    proceed.set()
    threads[0].join(5)
    gc.collect()
    assert not threads[0].is_alive() and results[0]() is None
