"""Scale, drain, exclude and release are invisible to clients, and the target size survives a restart."""

import subprocess
import sys
from functools import partial
from pathlib import Path

import httpx
import pytest

from tests.e2e.cluster import Cluster, under_load
from tests.support.messages import numbers_in, words_in

pytestmark = pytest.mark.e2e

FLAGS = ("--data-parallel-size", "2", "--survive-losses", "0", "--max-ranks", "3", "--watchdog", "off")


def test_scale_up_is_remembered_after_a_restart(tmp_path: Path) -> None:
    with Cluster(tmp_path / "run", *FLAGS) as cluster:
        before = _complete(cluster)
        assert "--survive-losses 1" in cluster.events("no_loss_survivable")[0]["hint"]
        scaled = subprocess.run(
            [sys.executable, "-m", "elastic_daemon.cli", "scale", "3", "--runtime-dir", str(cluster.runtime_dir)],
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        assert (scaled.returncode, cluster.active()) == (0, [0, 1, 2]), scaled.stderr
        assert "done" in words_in(scaled.stdout) and {2, 3} <= set(numbers_in(scaled.stdout))
        phases = [event["phase"] for event in cluster.events("operation_phase")]
        progress = [line for line in scaled.stderr.splitlines() if any(phase in line for phase in phases)]
        assert sorted(numbers_in(progress[0])) == [2, 2, 2, 3], "from 2 to 3, rank 2 is starting, 2 are serving"
        cluster.verify_experts()
        assert [_complete(cluster) for _ in range(6)] == [before] * 6, "the new rank serves some of these"
        too_many = httpx.post(f"{cluster.url}/scale_elastic_ep", json={"new_data_parallel_size": 4})
        assert (too_many.status_code, cluster.active()) == (400, [0, 1, 2])
    with Cluster(tmp_path / "run", *FLAGS) as again:
        assert again.active() == [0, 1, 2]
        (restored,) = again.events("target_restored")
        assert (restored["target"], restored["data_parallel_size"]) == (3, 2)
        assert _complete(again) == before


def test_operations_are_invisible_to_streaming_clients(tmp_path: Path) -> None:
    with Cluster(tmp_path / "run", env={"ELASTIC_RESTORE": "auto"}) as cluster:

        def assert_active(response: httpx.Response, *active: int) -> None:
            assert response.status_code == 200, response.text
            cluster.wait_for(lambda: cluster.active() == list(active), 60)
            cluster.verify_experts()

        def assert_below_minimum(response: httpx.Response) -> None:
            assert response.status_code == 400
            assert sorted(numbers_in(response.json()["error"]["message"])) == [1, 2], (
                "1 rank would be left, of 2 needed"
            )

        scale, operate = partial(_scale, cluster), partial(_operate, cluster)
        with under_load(cluster):
            assert_active(scale(3), 0, 1, 2)
            assert_active(scale(2, retire_ranks=[0]), 1, 2)
            assert_below_minimum(scale(1))
            assert_below_minimum(operate(2, "drain"))
            assert_active(scale(3), 0, 1, 2)
            assert_active(operate(0, "drain"), 1, 2)
            assert cluster.health()["status"] == "degraded"
            assert_active(operate(0, "release"), 0, 1, 2)
            assert_active(operate(1, "exclude"), 0, 2)
        assert cluster.health()["last_shrink"]["requests"]["lost"] == 0


def _scale(cluster: Cluster, size: int, **more: object) -> httpx.Response:
    body = {"new_data_parallel_size": size, "drain_timeout": 60, **more}
    return httpx.post(f"{cluster.url}/scale_elastic_ep", json=body, timeout=90)


def _operate(cluster: Cluster, rank: int, action: str) -> httpx.Response:
    return httpx.post(f"{cluster.url}/ranks/{rank}/{action}", json={"drain_timeout": 60}, timeout=90)


def _complete(cluster: Cluster) -> str:
    body = {"model": "tiny-moe", "prompt": "add 384 + 729 =", "max_tokens": 20, "temperature": 0}
    text: str = httpx.post(f"{cluster.url}/v1/completions", json=body, timeout=60).json()["choices"][0]["text"]
    return text
