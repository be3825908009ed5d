"""How long work between two steps holds up the next one.

With asynchronous scheduling a GPU is still busy with a step when its host goes on. The host's clock would count the
rest of that step, which may last longer than the work.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import torch

Stopwatch = Callable[[], float]
"""Waits for what the device has been given since it was started, and returns the seconds."""


def start_stopwatch(device: torch.device) -> Stopwatch:
    """It runs from when `device` is through with what it has been given so far."""
    if device.type != "cuda":
        started = time.monotonic()
        return lambda: time.monotonic() - started
    stream = torch.cuda.current_stream(device)
    start = stream.record_event(torch.cuda.Event(enable_timing=True))

    def stop() -> float:
        end = stream.record_event(torch.cuda.Event(enable_timing=True))
        end.synchronize()
        return float(start.elapsed_time(end)) / 1000

    return stop
