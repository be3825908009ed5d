"""When a GPU falls off the bus, the driver makes all other GPUs of its node request a reboot."""

import resource

import pytest

from bench.lib.ports import find_free_ports
from tests.e2e.agent import Agent
from tests.e2e.cluster import Cluster, assert_correct_output
from tests.support.certificates import make_hosts_key
from watchdog.simulator import Simulator
from watchdog.status import read_status

pytestmark = pytest.mark.chaos

REBOOT = 2
HEAD_RANKS, WORKER_RANKS = 3, 4


def fall_off_the_bus(runtime_dir, gpus):
    with Simulator.open(runtime_dir) as simulator:
        simulator.xid(0, 79)
        simulator.lose(0, listed=True)
        for gpu in range(1, gpus):
            simulator.recovery_action(gpu, REBOOT)


@pytest.mark.newer_vllm(slow=True)
def test_node_that_needs_a_reboot_is_excluded_unless_it_is_the_last(tmp_path, socket_dir):
    key = make_hosts_key(tmp_path / "hosts.pem")
    head = f"127.0.0.1:{find_free_ports()}"
    ranks = (
        "--data-parallel-size",
        str(HEAD_RANKS + WORKER_RANKS),
        "--local-ranks",
        str(HEAD_RANKS),
        "--survive-losses",
        str(WORKER_RANKS + 1),
    )
    agent = Agent(socket_dir, key, "b", head, None, "agent", head, "--name", "b", "--ranks", str(WORKER_RANKS))
    try:
        with Cluster(socket_dir / "run", *ranks, "--hosts-listen", head, "--hosts-key", str(key)) as cluster:
            cluster.wait_for(lambda: len(read_status(agent.runtime_dir)["driver"]["listening"]) == WORKER_RANKS)
            pids = [pid for row in cluster.health()["ranks"] if row["host"] == "b" for pid in row["pids"]]
            assert len(pids) == WORKER_RANKS

            def inject_fault():
                for pid in pids:  # they cannot join another group, as on such a node
                    resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, 3))
                fall_off_the_bus(agent.runtime_dir, WORKER_RANKS)

            assert_correct_output(cluster, during=inject_fault)
            reasons = [event["reason"] for event in cluster.events("rank_excluded")]
            assert len(reasons) == WORKER_RANKS
            reboots = {
                event["reason"] for event in cluster.events("verdict") if event["signal"] == f"recovery_action:{REBOOT}"
            }
            assert sum(any(reboot in reason for reboot in reboots) for reason in reasons) >= WORKER_RANKS - 1, reasons

            assert_correct_output(cluster, during=lambda: fall_off_the_bus(cluster.runtime_dir, HEAD_RANKS))
            why = cluster.wait_for(lambda: cluster.events("verdict_refused"))[-1]["why"]
            cluster.wait_for(lambda: cluster.health()["reason"].count(why) == HEAD_RANKS - 1)
            assert len(cluster.events("rank_excluded")) == WORKER_RANKS + 1
            assert_correct_output(cluster)
    finally:
        agent.process.terminate()
        agent.process.wait(30)
