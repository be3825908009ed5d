"""Nodes with two networks, whose interfaces come up late and whose addresses and names change."""

import contextlib
import signal
import subprocess

import pytest

from elastic_daemon.wire.tls import KEYGEN_COMMAND
from tests.e2e.cluster import Cluster, assert_correct_output, log_records, under_load
from tests.support.networks import FAST, HEAD_NAME, MANAGEMENT, Worker, head_networks, ip
from tests.support.tools import require_namespaces

pytestmark = pytest.mark.chaos

PORT = 7700
UNSET = dict.fromkeys(("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "VLLM_HOST_IP"), "")


class Deployment:
    """A head and two workers, with one rank each."""

    def __init__(self, directory, stack):
        subprocess.run(("sh", "-c", KEYGEN_COMMAND), cwd=directory, check=True, capture_output=True)
        self._directory, self.key = directory, ("--hosts-key", str(directory / "hosts.pem"))
        self.workers = [stack.enter_context(Worker(number, directory / "hosts")) for number in (2, 3)]

    def point_name_at(self, address):
        (self._directory / "hosts").write_text(f"127.0.0.1 localhost node2 node3\n{address} {HEAD_NAME}\n")

    def start_agent(self, worker, **env):
        worker.run("agent", f"{HEAD_NAME}:{PORT}", *self.key, **UNSET | env)

    def start_head(self, address, **env):
        flags = "-dp", "3", "--local-ranks", "1", "--restore", "auto", "--hosts-listen", f"{address}:{PORT}"
        return Cluster(self._directory / f"head-{address}-run", *flags, *self.key, env=UNSET | env, warm=False)


@pytest.fixture
def deployment(tmp_path_factory):
    require_namespaces()
    with head_networks(), contextlib.ExitStack() as stack:
        yield Deployment(tmp_path_factory.mktemp("net"), stack)


def wait_for_address(cluster, worker, address):
    cluster.wait_for(lambda: worker.find_collective_addresses(PORT) == {address} and len(cluster.active()) == 3)
    assert log_records(worker.log.read_text(), "collective_network")[-1]["address"] == address


def get_worker_pids(cluster):
    return {row["host"]: row["pids"] for row in cluster.wait_until_ok()["ranks"] if row["host"] in ("node2", "node3")}


def test_collectives_follow_the_network_without_a_restart(deployment):
    late, chosen = deployment.workers
    deployment.point_name_at(f"{FAST}.100")
    vllm_flags = "-dp", "3", "-dpl", "1", "--data-parallel-address", HEAD_NAME, "--data-parallel-rpc-port", str(PORT)
    late.run("serve", "--headless", "--device", "cpu", *vllm_flags, *deployment.key, **UNSET)
    deployment.start_agent(chosen, NCCL_SOCKET_IFNAME="^lo,mgmt")
    with contextlib.ExitStack() as stack:
        stack.callback((starting := deployment.start_head(f"{FAST}.100")).stop)
        starting.wait_for(lambda: starting.logged("address_absent"), 180)
        ip(f"address add {FAST}.100/24 dev fast0")
        starting.wait_for(lambda: log_records(chosen.log.read_text(), "network_unavailable"), 180)
        chosen.start_fast()
        with starting as cluster:
            pids = get_worker_pids(cluster)
            assert cluster.logged("collective_network")[-1]["address"] == f"{FAST}.1"  # not the floating address
            with under_load(cluster):
                wait_for_address(cluster, late, f"{MANAGEMENT}.2")
                late.start_fast()
                wait_for_address(cluster, late, f"{FAST}.2")
                chosen.ip(f"address del {FAST}.3/24 dev fast0", f"address add {FAST}.33/24 dev fast0")
                wait_for_address(cluster, chosen, f"{FAST}.33")
            assert get_worker_pids(cluster) == pids
            cluster.process.send_signal(signal.SIGKILL)
            cluster.process.wait()

    # The name moves to an address on `lo`, which is reached over the management network.
    ip(f"address del {FAST}.100/24 dev fast0", "address add 10.99.0.1/32 dev lo")
    deployment.point_name_at("10.99.0.1")
    with deployment.start_head("10.99.0.1") as cluster:
        assert get_worker_pids(cluster) == pids
        assert_correct_output(cluster)
        wait_for_address(cluster, late, f"{MANAGEMENT}.2")
        wait_for_address(cluster, chosen, f"{FAST}.33")


@pytest.mark.slow
def test_variables_keep_collectives_off_the_management_network(deployment):
    variables = {"NCCL_SOCKET_IFNAME": "fast0", "GLOO_SOCKET_IFNAME": "fast0"}
    deployment.point_name_at(f"{MANAGEMENT}.1")
    for worker in deployment.workers:
        worker.start_fast()
        deployment.start_agent(worker, **variables)
    with deployment.start_head(f"{MANAGEMENT}.1", **variables) as cluster, under_load(cluster):
        assert cluster.logged("collective_network")[-1]["interface"] == "fast0"
        for number, worker in enumerate(deployment.workers, 2):
            wait_for_address(cluster, worker, f"{FAST}.{number}")
        # Only the collectives break: the agent's connection is on the other network.
        worker.ip(f"address del {FAST}.3/24 dev fast0", f"address add {FAST}.33/24 dev fast0")
        wait_for_address(cluster, worker, f"{FAST}.33")
        assert not cluster.events("host_lost") and not cluster.events("rank_excluded")


@pytest.mark.slow
@pytest.mark.parametrize("listen", ["0.0.0.0", HEAD_NAME])
def test_head_on_all_addresses_follows_its_workers(deployment, listen):
    deployment.point_name_at(f"{FAST}.1")
    for worker in deployment.workers:
        worker.start_fast()
        deployment.start_agent(worker)
    with deployment.start_head(listen) as cluster, under_load(cluster):
        pids = get_worker_pids(cluster)
        assert cluster.logged("collective_network")[-1]["address"] == f"{FAST}.1"
        worker.ip(f"address del {FAST}.3/24 dev fast0", f"address add {FAST}.33/24 dev fast0")
        wait_for_address(cluster, worker, f"{FAST}.33")
        ip(f"address del {FAST}.1/24 dev fast0", f"address add {FAST}.11/24 dev fast0")
        deployment.point_name_at(f"{FAST}.11")
        cluster.wait_for(lambda: cluster.logged("collective_network")[-1]["address"] == f"{FAST}.11")
        assert_correct_output(cluster)
        assert get_worker_pids(cluster) == pids
