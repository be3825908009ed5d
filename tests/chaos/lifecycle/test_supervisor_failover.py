"""Supervisor failover under load: ranks, weights and streams survive, and no client may notice."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.e2e.cluster import Cluster, assert_correct_output, under_load
from tests.support import proc

pytestmark = pytest.mark.chaos

RANKS = 3


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    options = ("--data-parallel-size", str(RANKS), "--survive-losses", "2", "--restore", "auto")
    with Cluster(tmp_path_factory.mktemp("sd", numbered=True) / "run", *options) as running:
        yield running


@pytest.fixture
def cluster(shared: Cluster) -> Cluster:
    return shared.reset()


def pids(health: dict[str, Any]) -> dict[int, list[int]]:
    return {row["rank"]: row["pids"] for row in health["ranks"]}


@pytest.mark.newer_vllm(slow=True)
def test_repeated_supervisor_kills_lose_no_request(cluster: Cluster) -> None:
    before = cluster.health()
    with under_load(cluster):
        for kills in range(1, 6):
            supervisor = cluster.supervisor_pid
            os.kill(supervisor, signal.SIGKILL)
            after = cluster.wait_for_failover(supervisor)
            assert pids(after) == pids(before), "ranks keep running"
            assert after["epoch"] > before["epoch"]
            assert len(cluster.events("supervisor_replaced")) == kills
            recovery = cluster.events("recovery_started")[-1]
            assert recovery["id"] > cluster.events("supervisor_replaced")[-1]["id"], "the failover began a recovery"
            assert recovery["cause"] in after["last_recovery"]["cause"]
            assert after["last_recovery"]["requests"]["lost"] == 0
            before = after
    cluster.verify_experts()


def test_reload_requested_during_failover_is_applied(cluster: Cluster) -> None:
    """The SIGHUP arrives while the new supervisor waits for the zygote."""
    killed, reloads = cluster.supervisor_pid, len(cluster.events("reloaded"))
    (zygote,) = cluster.find_processes("zygote")
    os.kill(zygote, signal.SIGSTOP)
    try:
        os.kill(killed, signal.SIGKILL)
        (successor,) = cluster.wait_for(lambda: set(cluster.find_processes("supervisor")) - {killed}, 30)
        os.kill(successor, signal.SIGHUP)
    finally:
        os.kill(zygote, signal.SIGCONT)
    cluster.wait_for_failover(killed)
    cluster.wait_for(lambda: len(cluster.events("reloaded")) > reloads, 10)


def test_reload_that_a_dying_supervisor_has_received_is_applied(cluster: Cluster) -> None:
    supervisor = cluster.supervisor_pid
    os.kill(supervisor, signal.SIGSTOP)
    cluster.wait_for(lambda: "(stopped)" in proc.read(supervisor, "status"))  # or it could still take the next signal
    cluster.process.send_signal(signal.SIGHUP)
    cluster.wait_for(lambda: int(proc.read(supervisor, "status").split("ShdPnd:")[1].split()[0], 16) & 1)
    os.kill(supervisor, signal.SIGKILL)
    cluster.wait_for_failover(supervisor)
    cluster.wait_for(lambda: cluster.events("reloaded"), 10)


@pytest.mark.parametrize(
    "signals",
    [
        (("supervisor", signal.SIGKILL), ("rank", signal.SIGKILL)),
        (("rank", signal.SIGSTOP), ("supervisor", signal.SIGKILL)),
    ],
    ids=["killed", "stopped"],
)
def test_rank_is_lost_together_with_the_supervisor(cluster: Cluster, signals) -> None:
    """The other ranks wait in their collective until the new supervisor notices.

    A stopped rank must not be treated as dead, or the zygote would wait for it to exit.
    """
    supervisor, victim = cluster.supervisor_pid, cluster.active()[-1]
    rank = cluster.pid(victim)

    def inject_fault() -> None:
        for target, number in signals:
            os.kill({"supervisor": supervisor, "rank": rank}[target], number)

    assert_correct_output(cluster, during=inject_fault)
    shrink = cluster.wait_for_failover(supervisor)["last_shrink"]
    assert shrink["ranks"] == [victim] and shrink["requests"]["lost"] == 0
    cluster.wait_for(lambda: victim in cluster.active() and not proc.alive([rank]), 60)
    assert cluster.pid(victim) != rank
    assert not cluster.logged("process_stuck")


def test_front_end_paused_during_failover_is_not_duplicated(cluster: Cluster) -> None:
    supervisor, [front_end] = cluster.supervisor_pid, cluster.find_processes("front end")
    epoch = cluster.health()["epoch"]

    def inject_fault() -> None:
        os.kill(front_end, signal.SIGSTOP)
        os.kill(supervisor, signal.SIGKILL)
        try:
            cluster.wait_for(lambda: cluster.health()["epoch"] > epoch)
        finally:
            os.kill(front_end, signal.SIGCONT)

    assert_correct_output(cluster, during=inject_fault)
    cluster.wait_for_failover(supervisor)
    victim = cluster.active()[-1]
    rank = cluster.pid(victim)
    cluster.kill(victim)
    cluster.wait_for(lambda: victim in cluster.active() and cluster.pid(victim) != rank, 60)
    assert cluster.find_processes("front end") == [front_end]


def test_drain_and_automation_switch_survive_failover(cluster: Cluster) -> None:
    assert httpx.post(f"{cluster.url}/ranks/1/drain", json={}, timeout=60).is_success
    drained = cluster.events("rank_draining")[-1]["reason"]
    assert httpx.post(f"{cluster.url}/automation", json={"enabled": False}).is_success
    supervisor = cluster.supervisor_pid
    os.kill(supervisor, signal.SIGKILL)
    assert httpx.get(f"{cluster.url}/health", timeout=30).status_code == 200, "the request waits for the new supervisor"
    health = cluster.wait_for_failover(supervisor)
    assert health["last_shrink"]["ranks"] == [1], "recorded by the previous supervisor"
    assert 1 not in cluster.active()
    assert drained in health["reason"]
    assert cluster.control("/automation").json()["enabled"] is False
    assert httpx.post(f"{cluster.url}/automation", json={"enabled": True}).is_success
    assert httpx.post(f"{cluster.url}/ranks/1/release", json={}).is_success
    cluster.wait_for(lambda: len(cluster.active()) == RANKS, 60)
    assert_correct_output(cluster)


def test_hung_supervisor_is_replaced(cluster: Cluster) -> None:
    supervisor = cluster.supervisor_pid
    with under_load(cluster):
        os.kill(supervisor, signal.SIGSTOP)
        cluster.wait_for_failover(supervisor)
    assert "supervisor_silent" in cluster.log


def test_stop_request_survives_failover(tmp_path: Path) -> None:
    with Cluster(tmp_path / "run", "--data-parallel-size", "2") as cluster:
        supervisor = cluster.supervisor_pid
        os.kill(supervisor, signal.SIGSTOP)
        cluster.process.terminate()
        os.kill(supervisor, signal.SIGKILL)
        assert cluster.process.wait(30) == 0
