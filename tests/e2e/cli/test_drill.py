"""A new user's first command: `drill` with no daemon running."""

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def test_drill_starts_its_own_daemon_and_cleans_up(tmp_path: Path) -> None:
    state_dir = tmp_path / "state"
    environment = {**os.environ, "RUNTIME_DIRECTORY": str(tmp_path / "run"), "HOME": str(tmp_path)}
    environment["ELASTIC_STATE_DIR"] = str(state_dir)
    command = [sys.executable, "-m", "elastic_daemon.cli", "drill", "--streams", "4", "--tokens", "40", "--json"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=150, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads(done.stdout)
    assert result["passed"] and result["started_here"]
    comparison = result["comparison"]
    assert [comparison[name] for name in ("streams", "tokens_equal", "usage_right", "lost")] == [4, 4, 4, []]
    assert result["rounding_nats"] is not None
    assert not processes_using(tmp_path / "run")
    assert not state_dir.exists(), "a drill must not touch the state of the node's real daemon"


@pytest.mark.parametrize("damage", ["nan", "finite"])
def test_corruption_drill_turns_the_checks_on_and_reports_the_damage(tmp_path: Path, damage: str) -> None:
    environment = {**os.environ, "RUNTIME_DIRECTORY": str(tmp_path / "run"), "ELASTIC_INTEGRITY_CHECKS": "off"}
    command = [sys.executable, "-m", "elastic_daemon.cli", "drill", "--fault", "corrupt", "--damage", damage]
    command += ["--ranks", "2", "--kill", "1", "--streams", "4", "--tokens", "40", "--json"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    result = json.loads(done.stdout)
    (finding,) = result["findings"]
    assert (finding["rank"], finding["action"]) == (1, "reload") and finding["gpu"] and finding["tensors"]
    assert finding["last_good_s"] <= 0 < finding["seconds"] < result["right_again_s"]
    assert 0 < result["clients"]["exposed"] < result["clients"]["streams"] and result["cached"]["streams"] == 4
    assert not processes_using(tmp_path / "run")


def processes_using(runtime_dir: Path) -> list[psutil.Process]:
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if process.environ().get("RUNTIME_DIRECTORY") == str(runtime_dir):
                found.append(process)
    return found
