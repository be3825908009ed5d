"""Test faults that no external signal could cause, enabled by environment variables.

- `ELASTIC_FAULT_TRANSFER={"rank": 2, "layer": 0, "point": "commit", "rearrangement": 2}` kills rank 2 at that point of
  the layer's second transfer (load balancing or respread). `"layer": null` counts the transfers of all layers.
- `ELASTIC_FAULT_LINKS={"rank": 1, "every_s": 0.2}` repeatedly breaks rank 1's connections without killing it.
  `"after_steps": 20` waits for 20 steps in each epoch.
- `ELASTIC_FAULT_HANG={"rank": null}` makes SIGUSR2 hang the main thread of a rank or TP worker, as a driver call can.
  Unlike SIGSTOP, this is not visible in the process state.

`"rank": null` selects every rank. Nothing is installed if the variables are unset.
"""

from __future__ import annotations

import itertools
import json
import os
import signal
import threading
import time
from collections.abc import Callable
from typing import Any


def _read_fault_spec(variable: str, rank: int) -> dict[str, Any] | None:
    fault: dict[str, Any] | None = json.loads(os.environ.get(variable) or "null")
    return fault if fault is not None and fault["rank"] in (rank, None) else None


def make_transfer_fault_hook(rank: int) -> Callable[[int, str], None] | None:
    """Return the hook that expert transfers call at each point, or None without ELASTIC_FAULT_TRANSFER."""
    fault = _read_fault_spec("ELASTIC_FAULT_TRANSFER", rank)
    if fault is None:
        return None
    count = itertools.count(1)

    def hook(layer: int, point: str) -> None:
        if point == fault["point"] and fault["layer"] in (layer, None) and next(count) == fault["rearrangement"]:
            os.kill(os.getpid(), signal.SIGKILL)

    return hook


def install_hang_fault(rank: int) -> None:
    """Apply ELASTIC_FAULT_HANG. Call this from the main thread."""
    if _read_fault_spec("ELASTIC_FAULT_HANG", rank) is not None:
        signal.signal(signal.SIGUSR2, lambda *_: threading.Event().wait())


def start_link_fault(rank: int, abort: Callable[[], int], get_step_count: Callable[[], int]) -> None:
    """Apply ELASTIC_FAULT_LINKS. `get_step_count` returns the number of steps in the current epoch."""
    fault = _read_fault_spec("ELASTIC_FAULT_LINKS", rank)
    if fault is None:
        return

    def keep_breaking() -> None:
        while True:
            time.sleep(fault["every_s"])
            if get_step_count() >= fault.get("after_steps", 0):
                abort()

    threading.Thread(target=keep_breaking, name="fault-links", daemon=True).start()
