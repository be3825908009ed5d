"""The clock for times that outlive a process. No step of the time of day changes an interval on it.

Within a process, and between the processes of a node, `time.monotonic()` is enough. A stored time must also mean
something after a reboot, so it is a Unix time, and its file says how that related to the monotonic clock
(`describe_clock`). In the same boot, a reader recovers the exact interval from that (`shift_from`).
"""

import secrets
import time
from pathlib import Path
from typing import Any

BOOT_ID_PATH = Path("/proc/sys/kernel/random/boot_id")


def _read_origin() -> float:
    """Return the time of day at which the monotonic clock was zero. The process may be preempted between two reads."""
    samples = [(time.monotonic(), time.time(), time.monotonic()) for _ in range(3)]
    before, time_of_day, _ = min(samples, key=lambda sample: sample[2] - sample[0])
    return time_of_day - before


def read_boot_id(path: Path) -> str:
    """Without an id, every process counts as a new boot."""
    try:
        return path.read_text(encoding="ascii").strip()
    except OSError:
        return secrets.token_hex(8)


_ORIGIN = _read_origin()
_BOOT_ID = read_boot_id(BOOT_ID_PATH)


def steady_time() -> float:
    """Return the Unix time as it would be without the steps since this process started."""
    return to_steady(time.monotonic())


def to_steady(monotonic: float) -> float:
    return monotonic + _ORIGIN


def to_monotonic(steady: float) -> float:
    return steady - _ORIGIN


def measure_step_s() -> float:
    """Return how far the time of day is ahead of `steady_time`. Add it to a time only to display or to store it."""
    return round(_read_origin() - _ORIGIN, 1)


def describe_clock(step_s: float = 0.0) -> dict[str, Any]:
    """Return what a reader needs to convert steady times to which `step_s` was added."""
    return {"boot": _BOOT_ID, "origin": _ORIGIN + step_s}


def shift_from(clock: Any) -> float:
    """Return what converts the times that came with this result of `describe_clock` to `steady_time`.

    If it is missing or from another boot, only the time of day relates the two.
    """
    match clock:
        case {"boot": boot, "origin": float(origin)} if boot == _BOOT_ID:
            return round(_ORIGIN - origin, 3)
    return -measure_step_s()
