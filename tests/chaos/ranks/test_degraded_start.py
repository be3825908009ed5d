"""A GPU is lost during startup: the other ranks serve, and the missing one starts as soon as it can."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.e2e.cluster import Cluster
from watchdog.simulator.simulator import state_path

pytestmark = pytest.mark.chaos

RANKS, LOST = 4, 1
OPTIONS = ("--data-parallel-size", str(RANKS), "--survive-losses", "2", "--gpu-probation", "1", "--restore", "auto")
WATCHDOG = "--watchdog-flags=--probation 2"
STARTED_S = 180.0


def simulate(cluster: Cluster, fault: str, gpu: int) -> None:
    command = ("simulate", "--runtime-dir", str(cluster.runtime_dir), fault, "--gpu", str(gpu))
    subprocess.run([sys.executable, "-m", "watchdog.cli", *command], check=True, timeout=60)


def complete(health: dict[str, Any]) -> str:
    body = {"model": "tiny-moe", "prompt": "add 384 + 729 =", "max_tokens": 20, "temperature": 0}
    text: str = httpx.post(f"{health['url']}/v1/completions", json=body, timeout=120).json()["choices"][0]["text"]
    return text


def test_daemon_starts_degraded_and_recovers_when_the_gpu_returns(tmp_path: Path) -> None:
    """The simulated driver's state exists long before any rank is ready, so the GPU can be lost in time."""
    cluster = Cluster(tmp_path / "run", *OPTIONS, WATCHDOG)
    try:
        cluster.wait_for(state_path(cluster.runtime_dir).exists, 60)
        simulate(cluster, "lose", LOST)
        assert not cluster.events("rank_standby"), "too late: a rank is ready"

        degraded = cluster.wait_for(lambda: (now := cluster.health())["status"] == "degraded" and now, STARTED_S)
        assert degraded["data_parallel_size"] == {"target": RANKS, "active": RANKS - 1}
        lost = degraded["ranks"][LOST]
        assert lost["state"] == "excluded"
        assert lost["reason"] in degraded["reason"]
        text = complete(degraded)

        simulate(cluster, "heal", LOST)
        restored = cluster.wait_for(lambda: (now := cluster.health())["status"] == "ok" and now, STARTED_S)
        assert restored["data_parallel_size"] == {"target": RANKS, "active": RANKS}
        assert restored["ranks"][LOST]["gpu"] == lost["gpu"]
        assert complete(restored) == text
        cluster.verify_experts()
    finally:
        cluster.stop()
