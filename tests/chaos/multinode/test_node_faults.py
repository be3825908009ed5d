"""Two nodes in network namespaces, under load: failover, a slow link, a partition and a power failure."""

import os
import signal
import threading
import time
from pathlib import Path

import httpx
import pytest

from bench.lib.worker_nodes import HOSTS_PORT, WorkerNode
from elastic_daemon.head.master.process import SUPERVISOR_POLICY
from tests.e2e.cluster import START_TIMEOUT_S, Cluster, assert_correct_output
from tests.support.certificates import make_hosts_key
from tests.support.tools import require_namespaces

pytestmark = pytest.mark.chaos


def all_serve(cluster: Cluster) -> bool:
    return cluster.health()["status"] == "ok" and len(cluster.active()) == 4


@pytest.mark.newer_vllm
def test_node_and_link_faults_are_invisible_to_clients(tmp_path: Path, socket_dir: Path) -> None:
    require_namespaces()
    key = make_hosts_key(tmp_path / "hosts.pem")
    with WorkerNode("b", 1, key, tmp_path, ranks=2) as other:
        listen = ("--hosts-listen", f"{other.head_address}:{HOSTS_PORT}", "--hosts-key", str(key), "--local-ranks", "2")
        listen += ("--survive-hosts", "1")
        # Waiting for a node must not look like a hung supervisor.
        late = threading.Timer(SUPERVISOR_POLICY.hang_timeout_s + 1, other.start)
        late.start()
        with Cluster(socket_dir / "run", "--data-parallel-size", "4", *listen, env={"ELASTIC_RESTORE": "auto"}) as one:
            assert {row["host"] for row in one.health()["ranks"]} == {"localhost", "b"}
            assert not one.events("supervisor_replaced")
            one.wait_for(lambda: "checkpoint_kept" in other.log.read_text())
            assert_correct_output(one)

            # The supervisor dies, and the ranks on both nodes keep running.
            pids = [row["pids"] for row in one.health()["ranks"]]
            assert_correct_output(one, during=lambda: os.kill(one.supervisor_pid, signal.SIGKILL))
            one.wait_for(lambda: all_serve(one), 30)
            assert [row["pids"] for row in one.health()["ranks"]] == pids

            # A slow link does not lose the node.
            assert_correct_output(one, during=other.slow_down)
            assert_correct_output(one)
            other.speed_up()
            assert not one.events("host_lost")
            assert not [event for event in one.events("rank_parked") if "broke" in event["reason"]]
            one.wait_for(lambda: all_serve(one))

            # A short outage, while a local rank is drained and the remaining one could not serve alone.
            def hiccup() -> None:
                other.unplug()
                one.wait_for(lambda: one.events("host_silent"))
                time.sleep(1)  # long enough for the watchdog to blame a rank otherwise
                other.plug_in()

            httpx.post(f"{one.url}/ranks/1/drain", json={}, timeout=60).raise_for_status()
            assert_correct_output(one, during=hiccup)
            assert [row["pids"] for row in one.health()["ranks"]][2:] == pids[2:]
            assert not one.events("host_lost")
            httpx.post(f"{one.url}/ranks/1/release", json={}, timeout=60).raise_for_status()
            one.wait_for(lambda: all_serve(one), 60)

            # A network partition.
            assert_correct_output(one, during=other.unplug)
            (lost,) = one.events("host_lost")
            assert lost["ranks"] == [2, 3]
            assert len(one.active()) == 2
            other.plug_in()
            one.wait_for(lambda: all_serve(one), 90)
            assert [row["pids"] for row in one.health()["ranks"]][2:] == pids[2:]
            assert_correct_output(one)

            # A power failure.
            assert_correct_output(one, during=other.power_off)
            assert len(one.events("host_lost")) == 2
            other.plug_in()
            other.start()
            one.wait_for(lambda: all_serve(one), START_TIMEOUT_S)
            assert_correct_output(one)
            one.verify_experts()
