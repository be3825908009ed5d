"""The parent's view of a child that is late, and of the page on which it says what it does."""

from __future__ import annotations

import os
import time

import pytest

from watchdog.nvml.call_page import CallPage, create_page_fd
from watchdog.nvml.child_handle import is_cpu_starved


@pytest.mark.parametrize(
    ("state", "used_s", "called_s", "starved"),
    [
        ("R", 0.01, 0.7, True),
        ("R", 0.65, 0.7, False),  # the driver spins on a GPU that is dead
        ("R", 0.0, None, True),  # in no call at all
        ("S", 0.0, 0.7, False),
        ("D", 0.0, 0.7, False),
        ("T", 0.0, 0.7, True),
        ("t", 0.0, 0.7, True),
    ],
)
def test_who_waits_for_a_processor(state: str, used_s: float, called_s: float | None, starved: bool) -> None:
    assert is_cpu_starved(state, used_s, called_s) is starved


def test_the_page_says_who_is_asked_and_who_has_answered() -> None:
    fd = create_page_fd()
    child, parent = CallPage(fd), CallPage(fd)
    os.close(fd)
    assert (parent.read().started, parent.last_response()) == (None, ("", 0.0))
    begun = time.monotonic()
    child.begin_call("fields", "GPU-a")
    call = parent.read()
    assert (call.gpu, call.name) == ("GPU-a", "fields")
    assert call.started is not None and begun <= call.started <= time.monotonic()
    assert 0 < call.cpu_s <= time.process_time()
    assert parent.last_response() == ("", 0.0), "not yet"
    child.end_call()
    gpu, at = parent.last_response()
    assert gpu == "GPU-a" and begun <= at <= time.monotonic()
    child.begin_call("init")
    child.end_call()
    child.count_cycle()
    assert (parent.read().cycles, parent.read().started, parent.last_response()) == (1, None, (gpu, at))
    child.close()
    parent.close()
