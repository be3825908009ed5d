"""A worker node's agent: joining, its watchdog, faults on its node, and shutdown.

The tests share one deployment and run in order; the last one stops the agent.
"""

import os
import shutil
import signal
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.e2e.agent import Agent
from tests.e2e.cluster import BUNDLED_COPY_FLAGS, Cluster, assert_correct_output
from tests.e2e.service_manager import ServiceManager, wait_until
from tests.support import fork_server
from tests.support.certificates import make_hosts_key
from tests.support.messages import numbers_in, words_in
from watchdog.heartbeat.layout import DIRECTORY_NAME
from watchdog.status import read_status

pytestmark = pytest.mark.e2e

WATCHDOG_S = 4.0


def vllm_node_flags(head: str) -> tuple[str, ...]:
    """Return vLLM's multi-node flags for a node with one rank."""
    address, port = head.split(":")
    return "-dpl", "1", "--data-parallel-address", address, "--data_parallel_rpc_port", port


@pytest.fixture(scope="module")
def key(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_hosts_key(tmp_path_factory.mktemp("key") / "hosts.pem")


@pytest.fixture(scope="module")
def head() -> str:
    """The address at which the head node listens for agents."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        return f"127.0.0.1:{free.getsockname()[1]}"


@pytest.fixture(scope="module")
def manager(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServiceManager]:
    """The agent's service manager."""
    with ServiceManager(tmp_path_factory.mktemp("sd") / "notify", WATCHDOG_S) as listening:
        yield listening


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory, key: Path, head: str, manager: ServiceManager) -> Iterator[Agent]:
    running = Agent(tmp_path_factory.mktemp("b", numbered=True), key, "b", head, manager.environment)
    yield running
    running.process.kill()


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    copy = tmp_path_factory.mktemp("model") / "model"
    shutil.copytree(BUNDLED_MODEL, copy)
    return copy


@pytest.fixture(scope="module")
def cluster(
    tmp_path_factory: pytest.TempPathFactory, key: Path, head: str, agent: Agent, model: Path
) -> Iterator[Cluster]:
    """Two ranks with tensor parallel size 2, one on each node."""
    listen = ("--hosts-key", str(key), *vllm_node_flags(head))
    run = tmp_path_factory.mktemp("a", numbered=True) / "run"
    ranks = ("--data-parallel-size", "2", "--tensor-parallel-size", "2", "--restore", "auto")
    with Cluster(run, str(model), *BUNDLED_COPY_FLAGS, *ranks, *listen) as running:
        yield running


def test_agent_notifies_ready_after_joining(cluster: Cluster, agent: Agent, manager: ServiceManager) -> None:
    [ready] = manager.notifications("READY")
    [joined] = cluster.events("host_joined")
    assert time.time() - (time.monotonic() - ready.at) >= joined["time"] - 0.05
    assert manager.sender_pids == {agent.process.pid}
    wait_until(lambda: numbers_in(manager.status()) == [1], 5, "a status with the number of local ranks")
    waiting = manager.notifications("STATUS")[0]
    assert waiting.at < ready.at and waiting.fields["STATUS"] != manager.status()
    wait_until(lambda: len(manager.notifications("WATCHDOG", ready.at)) > 2, WATCHDOG_S, "pings")


def test_xid_on_worker_node_excludes_its_rank_until_the_gpu_is_replaced(cluster: Cluster, agent: Agent) -> None:
    def simulate(*words: str) -> None:
        status, output = fork_server.run(
            "watchdog.cli", "simulate", "--runtime-dir", str(agent.runtime_dir), *words, timeout_s=60
        )
        assert status == 0, output

    (row,) = [row for row in cluster.health()["ranks"] if row["host"] == "b"]
    assert row["gpu"].startswith("GPU-") and row["gpu"].endswith("@b")
    assert_correct_output(cluster, during=lambda: simulate("xid", "--gpu", "0", "--code", "79"))
    cluster.wait_for(lambda: row["rank"] not in cluster.active())
    verdict = [event for event in cluster.events("verdict") if event["verdict"] == "exclude"][-1]
    assert verdict["gpu"] == row["gpu"]
    simulate("replace", "--gpu", "0")
    cluster.wait_until_ok()
    (healed,) = [row for row in cluster.health()["ranks"] if row["host"] == "b"]
    assert healed["gpu"] != row["gpu"]
    assert_correct_output(cluster)


def test_head_node_reports_a_dead_watchdog_on_a_worker_node(cluster: Cluster, agent: Agent) -> None:
    pid = read_status(agent.runtime_dir)["pid"]
    orphans = psutil.Process(pid).children()
    os.kill(pid, signal.SIGKILL)
    cluster.wait_for(lambda: {"b", "SIGKILL"} <= words_in(cluster.health()["watchdog"]["reason"] or ""))
    cluster.wait_for(lambda: cluster.health()["watchdog"]["reason"] is None)
    for name in ("watchdog_down", "watchdog_alive"):
        assert "b" in [event.get("host") for event in cluster.events(name)]
    assert orphans
    wait_until(lambda: not any(map(psutil.Process.is_running, orphans)), 30, "its children are reaped")


def test_agent_recreates_a_deleted_runtime_directory(cluster: Cluster, agent: Agent) -> None:
    (row,) = [row for row in cluster.health()["ranks"] if row["host"] == "b"]
    [page] = agent.runtime_dir.glob("*/rank-*.page")
    gone = agent.runtime_dir.rename(agent.runtime_dir.with_name("gone"))  # atomic, unlike rmtree
    shutil.rmtree(gone, ignore_errors=True)
    wait_until(page.exists, 30, "the heartbeat page, without which the rank looks hung")
    wait_until(lambda: "runtime_dir_lost" in agent.log.read_text(), 30, "a line in the log")
    assert_correct_output(cluster, during=lambda: os.kill(row["pids"][0], signal.SIGKILL))
    cluster.wait_until_ok(90)
    assert not os.path.lexists(page)
    assert_correct_output(cluster)


@pytest.mark.slow
def test_agent_rejoins_after_a_hung_hub_is_replaced(cluster: Cluster) -> None:
    (hub,) = cluster.find_processes("hub")
    assert_correct_output(cluster, during=lambda: os.kill(hub, signal.SIGSTOP))
    cluster.wait_for(lambda: len(cluster.events("host_joined")) == 2 and len(cluster.active()) == 2, 90)
    assert len(cluster.logged("hub_hung")) == 1
    assert not Path(f"/proc/{hub}").exists()
    assert_correct_output(cluster)


def test_sigterm_kills_a_single_rank(cluster: Cluster) -> None:
    [rank] = [row["rank"] for row in cluster.health()["ranks"] if row["host"] != "b"]
    pid = cluster.pid(rank)
    assert_correct_output(cluster, during=lambda: os.kill(pid, signal.SIGTERM))
    [reaped] = cluster.wait_for(lambda: [event for event in cluster.events("rank_reaped") if event["pid"] == pid])
    assert "SIGTERM" in reaped["status"]
    cluster.wait_for(lambda: len(cluster.active()) == 2)


def test_node_with_a_different_configuration_is_refused(
    cluster: Cluster, key: Path, head: str, model: Path, tmp_path: Path
) -> None:
    """Both nodes read the same path, so the test changes the file after the head node has loaded it."""

    def start_agent() -> Agent:
        command = ("serve", str(model), "--headless", *vllm_node_flags(head), "-dpr", "1")
        return Agent(tmp_path, key, "c", head, None, *command)

    config = model / "config.json"
    before = config.read_bytes()
    config.write_bytes(before.replace(b"{", b'{"changed": true,', 1))
    try:
        other = start_agent()
        assert other.process.wait(60) == 2
    finally:
        config.write_bytes(before)
    (refused,) = cluster.events("host_refused")
    assert refused["host"] == socket.gethostname()
    assert refused["reason"] in other.log.read_text()

    other = start_agent()  # that file was the only cause
    try:
        cluster.wait_for(lambda: refused["host"] in [event["host"] for event in cluster.events("host_joined")])
    finally:
        other.process.terminate()
        other.process.wait(20)


def test_node_with_different_batch_invariance_is_refused(cluster, key, head, tmp_path):
    other = Agent(tmp_path, key, "d", head, {"VLLM_BATCH_INVARIANT": "1"})
    assert other.process.wait(60) == 2
    [reason] = [event["reason"] for event in cluster.events("host_refused") if event["host"] == "d"]
    assert "VLLM_BATCH_INVARIANT" in reason and sorted(numbers_in(reason)) == [0, 1]
    assert reason in other.log.read_text()


def test_sigterm_stops_the_agent_and_its_ranks_cleanly(cluster: Cluster, agent: Agent, manager: ServiceManager) -> None:
    agent.process.send_signal(signal.SIGTERM)
    assert agent.process.wait(20) == 0
    assert manager.notifications("STOPPING")
    assert not agent.runtime_dir.exists() or not list(agent.runtime_dir.glob("*.sock"))
    assert not (agent.runtime_dir / DIRECTORY_NAME).exists()
    cluster.wait_for(lambda: len(cluster.active()) == 1)
    assert_correct_output(cluster)
