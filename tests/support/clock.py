"""Steps of the time of day, for this process only."""

import time

import pytest

STEPS_S = [-40 * 86400.0, -60.0, 60.0, 40 * 86400.0]


def step_clock(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    read = time.time
    monkeypatch.setattr(time, "time", lambda: read() + seconds)
