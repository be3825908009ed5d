"""Expert copies in the host memory of worker nodes, with a head node that has no ranks."""

import contextlib
import os
import signal
import socket
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.e2e.agent import Agent
from tests.e2e.cluster import START_TIMEOUT_S, Cluster, assert_correct_output
from tests.e2e.service_manager import wait_until
from tests.support.certificates import make_hosts_key

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

LAYOUT = ("--data-parallel-size", "6", "--local-ranks", "0", "--ranks-per-host", "2", "--survive-hosts", "1")
"""24 slots for 16 experts, so half of them have a single replica."""


def sources(cluster: Cluster) -> set[str]:
    """Return where the repairs under the current supervisor have read experts from."""
    families = text_string_to_metric_families(cluster.control("/metrics").text)
    samples = (sample for family in families for sample in family.samples)
    loaded = {one.labels["source"] for one in samples if one.name == "elastic_expert_load_bytes_total" and one.value}
    return loaded - {"peer"}


def files(agents: dict[str, Agent]) -> dict[Path, int]:
    """Return the modification time of each copy."""
    paths = (path for agent in agents.values() for path in agent.runtime_dir.glob("experts/*.expert"))
    return {path: path.stat().st_mtime_ns for path in paths}


def is_protected(cluster: Cluster) -> bool:
    """Return True if all ranks serve, any one of them can fail, and no experts are about to move."""
    health = cluster.health()
    return health["status"] == "ok" and health["expert_safety"] == 1 and "waiting" not in health["doing"]


@pytest.mark.newer_vllm(slow=True)
def test_a_lost_rank_is_repaired_from_host_memory_and_a_lost_node_from_the_checkpoint(socket_dir: Path) -> None:
    key = make_hosts_key(socket_dir / "hosts.pem")
    with socket.create_server(("127.0.0.1", 0)) as free:
        head = f"127.0.0.1:{free.getsockname()[1]}"
    listen = ("--hosts-listen", head, "--hosts-key", str(key))
    with contextlib.ExitStack() as stack:
        agents = {}
        for name in "abc":
            agents[name] = Agent(socket_dir, key, name, head, None, "agent", head, "--name", name, "--ranks", "2")
            stack.callback(agents[name].process.kill)
        cluster = stack.enter_context(Cluster(socket_dir / "run", *LAYOUT, *listen, "--restore", "auto"))
        cluster.wait_for(lambda: is_protected(cluster))
        copies = files(agents)
        assert len(copies) == cluster.control("/placement").json()["host_copies"] > 0
        assert not list(cluster.runtime_dir.glob("experts/*"))
        for agent in agents.values():
            wait_until(lambda agent=agent: "checkpoint_kept" in agent.log.read_text(), 60, "the checkpoint is cached")
        assert not cluster.logged("checkpoint_kept")

        # The agents tell the next supervisor what they have, so nothing is copied again.
        os.kill(supervisor := cluster.supervisor_pid, signal.SIGKILL)
        cluster.wait_for_failover(supervisor)
        cluster.wait_for(lambda: is_protected(cluster))
        assert files(agents) == copies

        assert_correct_output(cluster, during=lambda: cluster.kill(2))
        assert sources(cluster) == {"host"}
        cluster.wait_for(lambda: cluster.health()["last_grow"] and is_protected(cluster), START_TIMEOUT_S)
        cluster.verify_experts()

        # A cleanup job deletes a node's copies, and its ranks make the needed ones again.
        for path in agents["a"].runtime_dir.glob("experts/*.expert"):
            path.unlink(missing_ok=True)
        cluster.wait_for(lambda: any(agents["a"].runtime_dir.glob("experts/*.expert")) and is_protected(cluster))

        assert_correct_output(cluster, during=agents["b"].process.kill)
        assert (len(cluster.active()), sources(cluster)) == (4, {"host", "checkpoint"})
        assert cluster.health()["expert_safety"] == 0
        cluster.verify_experts()

        # The next daemon has enough slots to need no copies, and its agents keep none from this one.
        cluster.stop()
        del agents["b"]
        assert files(agents)
        with Cluster(socket_dir / "next", *LAYOUT, "--data-parallel-size", "4", *listen) as successor:
            assert (files(agents), successor.control("/placement").json()["host_copies"]) == ({}, 0)
            assert_correct_output(successor)
