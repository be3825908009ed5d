"""What happens to a rank whose GPU fails: replacement, spare GPUs, quarantine, barring and release."""

import json
import os
import signal
from pathlib import Path
from typing import Any

import httpx
import pytest

from elastic_daemon.head.supervisor.links.ranks import make_exit_event
from elastic_daemon.node.processes.exit_status import PROBE_TIMEOUT_REASON
from tests.e2e.cluster import START_TIMEOUT_S, Cluster, assert_correct_output, under_load
from watchdog.simulator import Simulator
from watchdog.status import read_status

pytestmark = pytest.mark.e2e

RANKS = 3
OPTIONS = ("--data-parallel-size", str(RANKS), "--survive-losses", "1", "--gpu-probation", "1", "--restore", "auto")
WATCHDOG = "--watchdog-flags=--quarantine-failures 1 --probation 2"
RESTORED_S = 60.0


def row(cluster: Cluster, rank: int) -> dict[str, Any]:
    found: dict[str, Any] = cluster.health()["ranks"][rank]
    return found


def wait_until_serving_on(cluster: Cluster, rank: int, gpu: str) -> None:
    def serves() -> bool:
        now = row(cluster, rank)
        return now["gpu"] == gpu and now["state"] in ("active", "suspect") and cluster.health()["status"] == "ok"

    cluster.wait_for(serves, RESTORED_S)


def release(cluster: Cluster, gpu: str) -> httpx.Response:
    with cluster.control_client() as client:
        return client.post(f"/gpus/{gpu}/release", json={})


@pytest.mark.newer_vllm(slow=True)
def test_rank_returns_on_a_replaced_gpu_and_on_one_released_from_quarantine(tmp_path: Path) -> None:
    with Cluster(tmp_path / "run", *OPTIONS, WATCHDOG) as cluster, Simulator.open(tmp_path / "run") as sim:
        cluster.wait_for_watchdog(RANKS)
        gpus = [gpu.uuid for gpu in sim.list()]

        with under_load(cluster):
            sim.lose(1, listed=True)
            cluster.wait_for(cluster.last_shrink)
        cluster.wait_for(lambda: cluster.health()["status"] == "degraded" and row(cluster, 1)["state"] == "excluded")
        starts = len(cluster.events("rank_starting"))

        new = sim.replace(1)
        assert new not in gpus
        wait_until_serving_on(cluster, 1, new)
        assert len(cluster.events("rank_starting")) == starts + 1
        assert_correct_output(cluster)

        cluster.wait_for_watchdog(RANKS)
        sim.xid(2, 79)  # the GPU still works, but has now failed too often
        cluster.wait_for(lambda: row(cluster, 2)["state"] == "excluded")

        def quarantined() -> bool:
            gpu = next(gpu for gpu in read_status(cluster.runtime_dir)["gpus"] if gpu["uuid"] == gpus[2])
            return gpu["signal"] == "quarantine"  # the only signal left once its probation is over

        cluster.wait_for(quarantined, 15)
        assert len(cluster.events("rank_starting")) == starts + 1, "no rank starts on a quarantined GPU"
        assert release(cluster, gpus[2]).status_code == 200
        wait_until_serving_on(cluster, 2, gpus[2])
        assert_correct_output(cluster)
        cluster.verify_experts()


def test_spare_gpu_used_by_another_process_is_not_taken(tmp_path: Path) -> None:
    with (
        Cluster(tmp_path / "run", *OPTIONS, "--spare-gpus", "1", WATCHDOG) as cluster,
        Simulator.open(tmp_path / "run") as sim,
    ):
        cluster.wait_for_watchdog(RANKS + 1)
        spare = sim.list()[RANKS].uuid
        sim.occupy(RANKS, 4711)
        cluster.wait_for_watchdog(RANKS + 1)
        cluster.wait_for(lambda: spare_gpu(cluster, spare)["used_by"] == [4711], 20)
        written = read_status(cluster.runtime_dir)["written"]
        cluster.wait_for(
            lambda: read_status(cluster.runtime_dir)["written"] > written
        )  # the daemon has the update by then
        sim.lose(1)
        cluster.wait_for(lambda: [event["rank"] for event in cluster.events("rank_waits_for_gpu")] == [1], 20)
        sim.heal(RANKS)
        wait_until_serving_on(cluster, 1, spare)


def spare_gpu(cluster: Cluster, spare: str) -> dict[str, Any]:
    gpus: list[dict[str, Any]] = read_status(cluster.runtime_dir)["gpus"]
    return next(gpu for gpu in gpus if gpu["uuid"] == spare)


def test_gpu_whose_probe_times_out_stays_barred_after_a_restart(tmp_path: Path) -> None:
    options = (*OPTIONS, WATCHDOG, "--state-dir", str(tmp_path / "state"))
    stored = tmp_path / "state" / "barred-gpus.json"
    with Cluster(tmp_path / "run", *options) as cluster:
        gpu = row(cluster, 2)["gpu"]
        tried = cluster.find_processes("rank 2")
        cluster.kill(2)
        for losses in range(1, 4):
            cluster.wait_for(lambda n=losses: len(cluster.events("rank_excluded")) == n)
            [pid] = cluster.wait_for(lambda: set(cluster.find_processes("rank 2")) - set(tried), 20)
            os.kill(pid, signal.SIGALRM)  # as the probe's timeout does when the device hangs
            tried.append(pid)
        [barred] = cluster.wait_for(lambda: cluster.events("gpu_barred"))
        assert (barred["gpu"], barred["rank"]) == (gpu, 2)
        assert barred["reason"] == make_exit_event((2, 0), PROBE_TIMEOUT_REASON).status
        cluster.wait_for(stored.exists)
        assert json.loads(stored.read_text())["barred"].keys() == {gpu}

    restarted = Cluster(tmp_path / "run", *options)
    try:
        restarted.wait_for(lambda: restarted.health()["status"] == "degraded", START_TIMEOUT_S)
        assert [event["rank"] for event in restarted.events("rank_waits_for_gpu")] == [2]
        reason = restarted.health()["reason"]
        assert gpu in reason and json.loads(stored.read_text())["barred"][gpu] in reason
        assert [event["gpus"].keys() for event in restarted.events("gpus_still_barred")] == [{gpu}]
        assert release(restarted, gpu).status_code == 200
        wait_until_serving_on(restarted, 2, gpu)
        assert json.loads(stored.read_text())["barred"] == {}
    finally:
        restarted.stop()
