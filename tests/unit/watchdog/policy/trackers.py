"""Builds trackers, bindings and readings of healthy GPUs."""

from pathlib import Path
from typing import Any

from watchdog.bindings import Binding, Bindings
from watchdog.policy.signals import load_signal_table
from watchdog.policy.state import StateStore
from watchdog.policy.tracker import HealthTracker, Mode
from watchdog.policy.verdict import VerdictPolicy

TABLE = load_signal_table()
WALL = 1_790_000_000.0
OK_READING: dict[str, Any] = {"status": "ok", "recovery": 0, "ecc": 0, "celsius": 40, "reasons": 0}


def bindings(*gpus: str, epoch: int = 1, incarnation: int = 10, min_ranks: int = 1, **kwargs: Any) -> Bindings:
    ranks = tuple(Binding(rank, incarnation + rank, gpu) for rank, gpu in enumerate(gpus))
    return Bindings(epoch, ranks, min_ranks, **kwargs)


def make_tracker(directory: Path, policy: VerdictPolicy | None = None, mode: Mode = Mode.ACT) -> HealthTracker:
    tracker = HealthTracker(TABLE, policy or VerdictPolicy(), mode, StateStore.load(directory))
    tracker.set_bindings(bindings("a", "b", "c", "d"))
    for gpu in "abcd":
        tracker.gpu_record(gpu).observer.observe(OK_READING, 0.0)
    return tracker
