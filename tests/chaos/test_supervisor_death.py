"""SIGKILL of the supervisor under load: ranks, weights and streams stay, and no client may notice."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests import proc
from tests.e2e.cluster import Cluster, assert_right, under_load

pytestmark = pytest.mark.chaos


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    options = ("--data-parallel-size", "5", "--survive-losses", "3", "--restore", "auto")
    with Cluster(tmp_path_factory.mktemp("sd", numbered=True) / "run", *options) as running:
        yield running


def replaced(cluster: Cluster, killed: int) -> dict[str, Any]:
    """What `/health` says once another supervisor has taken over from the process `killed`, by a recovery."""

    def health() -> dict[str, Any] | None:
        (pid,) = cluster.titled("supervisor") or (killed,)
        now = cluster.health()
        over = now["last_recovery"]["epoch"] == now["epoch"]
        return now if pid != killed and now["status"] in ("ok", "degraded") and over else None

    found: dict[str, Any] = cluster.wait_for(health, 30)
    return found


def pids(health: dict[str, Any]) -> dict[int, list[int]]:
    return {row["rank"]: row["pids"] for row in health["ranks"]}


def test_a_kill_under_load_again_and_again(cluster: Cluster) -> None:
    before = cluster.health()
    with under_load(cluster):
        for _ in range(5):
            supervisor = cluster.supervisor_pid
            os.kill(supervisor, signal.SIGKILL)
            after = replaced(cluster, supervisor)
            assert pids(after) == pids(before), "ranks stay"
            assert after["epoch"] > before["epoch"]
            assert "the supervisor was started again" in after["last_recovery"]["cause"]
            assert after["last_recovery"]["requests"]["lost"] == 0
            before = after
    cluster.verify_experts()


def test_an_order_to_reload_outlasts_a_takeover(cluster: Cluster) -> None:
    """It comes while the next supervisor waits for the zygote."""
    killed, reloads = cluster.supervisor_pid, len(cluster.events("reloaded"))
    (zygote,) = cluster.titled("zygote")
    os.kill(zygote, signal.SIGSTOP)
    try:
        os.kill(killed, signal.SIGKILL)
        (successor,) = cluster.wait_for(lambda: set(cluster.titled("supervisor")) - {killed}, 30)
        os.kill(successor, signal.SIGHUP)
    finally:
        os.kill(zygote, signal.SIGCONT)
    replaced(cluster, killed)
    cluster.wait_for(lambda: len(cluster.events("reloaded")) > reloads, 10)


@pytest.mark.parametrize(
    "strikes",
    [
        (("supervisor", signal.SIGKILL), ("rank", signal.SIGKILL)),
        (("rank", signal.SIGSTOP), ("supervisor", signal.SIGKILL)),
    ],
    ids=["killed", "stopped"],
)
def test_a_rank_is_lost_with_it(cluster: Cluster, strikes) -> None:
    """Nobody is there to hear of it. The others wait in their collective until somebody is.

    One that is stopped must not be taken for dead: the zygote would wait for its end.
    """
    supervisor, victim = cluster.supervisor_pid, cluster.active()[-1]
    rank = cluster.pid(victim)

    def strike() -> None:
        for whom, number in strikes:
            os.kill({"supervisor": supervisor, "rank": rank}[whom], number)

    assert_right(cluster, during=strike)
    shrink = replaced(cluster, supervisor)["last_shrink"]
    assert shrink["ranks"] == [victim] and shrink["requests"]["lost"] == 0
    cluster.wait_for(lambda: victim in cluster.active() and not proc.alive([rank]), 60)
    assert cluster.pid(victim) != rank
    assert not cluster.logged("process_stuck")


def test_a_front_end_that_is_stopped_meanwhile_stays_the_only_one(cluster: Cluster) -> None:
    supervisor, [front_end] = cluster.supervisor_pid, cluster.titled("front end")
    epoch = cluster.health()["epoch"]

    def strike() -> None:
        os.kill(front_end, signal.SIGSTOP)
        os.kill(supervisor, signal.SIGKILL)
        try:
            cluster.wait_for(lambda: cluster.health()["epoch"] > epoch)
        finally:
            os.kill(front_end, signal.SIGCONT)

    assert_right(cluster, during=strike)
    replaced(cluster, supervisor)
    victim = cluster.active()[-1]
    rank = cluster.pid(victim)
    cluster.kill(victim)
    cluster.wait_for(lambda: victim in cluster.active() and cluster.pid(victim) != rank, 60)
    assert cluster.titled("front end") == [front_end]


def test_orders_of_operators_stand(cluster: Cluster) -> None:
    """A rank that was sent away stays away, and so does automation that was switched off."""
    assert httpx.post(f"{cluster.url}/ranks/1/drain", json={}, timeout=60).is_success
    assert httpx.post(f"{cluster.url}/automation", json={"enabled": False}).is_success
    supervisor = cluster.supervisor_pid
    os.kill(supervisor, signal.SIGKILL)
    assert httpx.get(f"{cluster.url}/health", timeout=30).status_code == 200, "it waits for the next one"
    health = replaced(cluster, supervisor)
    assert health["last_shrink"]["ranks"] == [1], "of the supervisor before"
    assert 1 not in cluster.active()
    assert "drained by an operator" in health["reason"]
    assert cluster.control("/automation").json()["enabled"] is False
    assert httpx.post(f"{cluster.url}/automation", json={"enabled": True}).is_success
    assert httpx.post(f"{cluster.url}/ranks/1/release", json={}).is_success
    cluster.wait_for(lambda: len(cluster.active()) == 5, 60)
    assert_right(cluster)


def test_one_that_hangs_is_replaced(cluster: Cluster) -> None:
    supervisor = cluster.supervisor_pid
    with under_load(cluster):
        os.kill(supervisor, signal.SIGSTOP)
        replaced(cluster, supervisor)
    assert "supervisor_silent" in cluster.log


def test_a_stop_stands(tmp_path: Path) -> None:
    """The supervisor may die while it stops the daemon."""
    with Cluster(tmp_path / "run", "--data-parallel-size", "2") as cluster:
        supervisor = cluster.supervisor_pid
        os.kill(supervisor, signal.SIGSTOP)
        cluster.process.terminate()
        os.kill(supervisor, signal.SIGKILL)
        assert cluster.process.wait(30) == 0
