"""The text that `elastic-watchdog status` prints for ranks and stuck children."""

from typing import Any

import pytest

from watchdog.status import render_status

STATUS: dict[str, Any] = {
    "age_s": 0.0, "pid": 1, "mode": "act", "epoch": 1, "gpus": [],
    "driver": {"version": "1", "trouble": "", "stuck": {}}, "daemon": {"reachable": True},
}  # fmt: skip
RANK: dict[str, Any] = {
    "rank": 2, "incarnation": 12, "finding": "hung", "phase": "decode", "step": 7, "silent_s": 1.5,
    "verdict": "restart-rank", "reason": "stalled", "held": None, "nccl_error": None,
}  # fmt: skip


def test_every_stuck_child_is_listed() -> None:
    driver = {"version": "1", "trouble": "", "stuck": {"GPU-a": [7, 9], "poll": [8]}}
    assert [line.strip() for line in render_status({**STATUS, "ranks": [], "driver": driver}).splitlines()[2:5]] == [
        "process 7 is stuck in the kernel (GPU-a)",
        "process 9 is stuck in the kernel (GPU-a)",
        "process 8 is stuck in the kernel (poll)",
    ]


@pytest.mark.parametrize(
    ("rank", "expected"),
    [
        ({}, "restart-rank: stalled"),
        ({"held": "observe mode"}, "restart-rank: stalled [held: observe mode]"),
        ({"nccl_error": "remote error"}, "restart-rank: stalled [NCCL: remote error]"),
    ],
)
def test_rank_line(rank: dict[str, Any], expected: str) -> None:
    line = render_status({**STATUS, "ranks": [{**RANK, **rank}]}).splitlines()[-1]
    assert line.split() == ["2", "12", "hung", "decode", "7", "1.5", "s", *expected.split()]
