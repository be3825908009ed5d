"""Steps of the time of day, for single processes. The node's clock is never set."""

import os
import time
from pathlib import Path

import pytest

STEPS_S = [-40 * 86400.0, -60.0, 60.0, 40 * 86400.0]


def step_clock(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    read = time.time
    monkeypatch.setattr(time, "time", lambda: read() + seconds)


_SITECUSTOMIZE = """
import os, time
read = time.time
time.time = lambda: read() + ({seconds} if os.path.exists({switch!r}) else 0.0)
"""


def prepare_step(switch: Path, seconds: float) -> dict[str, str]:
    """Return the environment of processes whose time of day steps when `switch` is created."""
    (directory := switch.with_suffix(".site")).mkdir()
    (directory / "sitecustomize.py").write_text(_SITECUSTOMIZE.format(seconds=seconds, switch=str(switch)))
    return {"PYTHONPATH": os.pathsep.join(filter(None, (str(directory), os.environ.get("PYTHONPATH"))))}
