"""Detection of CPU-starved children, and the call page."""

import os
import time

import pytest

from watchdog.nvml.call_page import CallPage, create_page_fd
from watchdog.nvml.child_handle import is_cpu_starved


@pytest.mark.parametrize(
    ("state", "used_s", "called_s", "starved"),
    [
        ("R", 0.01, 0.7, True),
        ("R", 0.65, 0.7, False),  # the driver spins on a dead GPU
        ("R", 0.0, None, True),  # not in a call
        ("S", 0.0, 0.7, False),
        ("D", 0.0, 0.7, False),
        ("T", 0.0, 0.7, True),
        ("t", 0.0, 0.7, True),
    ],
)
def test_cpu_starvation(state: str, used_s: float, called_s: float | None, starved: bool) -> None:
    assert is_cpu_starved(state, used_s, called_s) is starved


def test_page_records_current_call_and_last_response() -> None:
    fd = create_page_fd()
    child, parent = CallPage(fd), CallPage(fd)
    os.close(fd)
    assert (parent.read(), parent.last_response()) == ((0, None), ("", 0.0))
    started = time.monotonic()
    (_, call), response_during_call = child.call("fields", lambda: (parent.read(), parent.last_response()), "GPU-a")
    assert (call.gpu, call.name) == ("GPU-a", "fields")
    assert started <= call.started <= time.monotonic()
    assert 0 < call.cpu_s <= time.process_time()
    assert response_during_call == ("", 0.0)
    gpu, responded_at = parent.last_response()
    assert gpu == "GPU-a" and started <= responded_at <= time.monotonic()
    child.call("init", lambda: None)
    child.count_cycle()
    assert (parent.read(), parent.last_response()) == ((1, None), (gpu, responded_at))
    child.close()
    parent.close()
