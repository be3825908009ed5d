"""The monitor reports no straggler if ranks share a GPU."""

from pathlib import Path
from typing import Any

import pytest

from watchdog.bindings import Binding, Bindings
from watchdog.heartbeat.layout import Granularity
from watchdog.heartbeat.monitor import HeartbeatMonitor
from watchdog.heartbeat.writer import HeartbeatWriter
from watchdog.policy.verdict import RankProgress


class FakeTracker:
    def __init__(self) -> None:
        self.rank_progress: dict[int, RankProgress] = {}
        self.stragglers: set[int] = set()

    def set_rank_condition(self, binding: Binding, signal: str, active: bool, now: float, **detail: Any) -> None:
        if signal == "straggler" and active:
            self.stragglers.add(binding.rank)


@pytest.mark.parametrize(
    ("gpus", "slow"),
    [
        (("GPU-a", "GPU-b", "GPU-c"), {1}),
        ((None, None, None), {1}),
        (("GPU-a", "GPU-b", "GPU-b"), set()),
        (("GPU-a", "GPU-a", "GPU-b"), set()),
    ],
)
def test_stragglers_are_reported_only_without_shared_gpus(
    tmp_path: Path, gpus: tuple[str | None, ...], slow: set[int]
) -> None:
    writers = [HeartbeatWriter(tmp_path, rank, 10 + rank, lambda _: Granularity.DEVICE) for rank in range(3)]
    bindings = Bindings(
        1, tuple(Binding(rank, 10 + rank, gpu, (), writers[rank].path) for rank, gpu in enumerate(gpus))
    )
    monitor, tracker = HeartbeatMonitor(), FakeTracker()
    for writer in writers:
        writer.begin_epoch(1)
    for tick in range(150):
        for rank, writer in enumerate(writers):
            writer.add_times(4_000_000 if rank == 1 else 1_000_000, 0, 0, 4)
        monitor.observe(bindings, tracker, 100.0 + tick / 10)
    assert tracker.stragglers == slow
    monitor.close()
    for writer in writers:
        writer.close()
