"""A stopping agent is drained, and a worker that has lost a GPU is evicted. Neither costs a request."""

import contextlib

import httpx
import pytest

from bench.lib.log_errors import find_logged_errors
from bench.lib.ports import find_free_ports
from tests.e2e.agent import Agent
from tests.e2e.cluster import START_TIMEOUT_S, Cluster, under_load
from tests.support.certificates import make_hosts_key
from tests.support.kubernetes_api import FakeApiServer
from watchdog.simulator import Simulator

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

NODES = "wxyz"


class Deployment(contextlib.ExitStack):
    """A head without ranks, the worker nodes w and x with two ranks each, and the spare node y."""

    def __init__(self, directory):
        super().__init__()
        self.directory, self.key = directory, make_hosts_key(directory / "hosts.pem")
        self.port = find_free_ports(1 + len(NODES))
        self.agents = {}

    def start(self, *flags, env=None) -> Cluster:
        self.start_agent("w")
        self.start_agent("x")
        nodes = ("--hosts-listen", f"127.0.0.1:{self.port}", "--hosts-key", str(self.key), "--survive-hosts", "1")
        ranks = ("--data-parallel-size", "4", "--local-ranks", "0", "--ranks-per-host", "2")
        self.head = self.enter_context(Cluster(self.directory / "head", *nodes, *ranks, *flags, env=env))
        self.start_agent("y")
        self.wait_until_ready("w", "x", "y")
        return self.head

    def health_port(self, name):
        return self.port + 1 + NODES.index(name)

    def start_agent(self, name):
        head = f"127.0.0.1:{self.port}"
        command = ("agent", head, "--name", name, "--ranks", "2", "--health-port", str(self.health_port(name)))
        agent = self.agents[name] = Agent(self.directory, self.key, name, head, None, *command)
        self.callback(agent.process.kill)

    def stop_agent(self, name):
        agent = self.agents[name]
        agent.process.terminate()
        assert agent.process.wait(60) == 0
        assert not find_logged_errors(agent.log.read_text())

    def is_ready(self, name):
        with contextlib.suppress(httpx.TransportError):
            return httpx.get(f"http://127.0.0.1:{self.health_port(name)}/readyz").status_code == 200
        return False

    def wait_until_ready(self, *names):
        self.head.wait_for(lambda: all(map(self.is_ready, names)), START_TIMEOUT_S)

    def active_nodes(self):
        serving = ("active", "suspect")  # a rank can look like a straggler on a busy machine
        return sorted(row["host"] for row in self.head.health()["ranks"] if row["state"] in serving)


def test_a_stopping_agent_moves_its_ranks_to_a_spare_node(socket_dir):
    with Deployment(socket_dir) as deployment:
        head = deployment.start("--restore", "off")  # the ranks of a drained node return regardless
        with under_load(head):
            deployment.stop_agent("w")
            assert deployment.is_ready("x")
            deployment.start_agent("z")
            deployment.wait_until_ready("z")
            assert deployment.active_nodes() == ["x", "x", "y", "y"], "z was ready before the ranks were back"
        assert [event["host"] for event in head.events("host_left")] == ["w"]
        assert len({event["rank"] for event in head.events("rank_left")}) == 2
        assert not head.events("host_lost") and not head.events("rank_excluded")
        assert not any(event["loads"] for event in head.events("regrouping"))
        head.verify_experts()


def test_a_worker_that_lost_a_gpu_is_evicted_within_the_disruption_budget(socket_dir):
    with FakeApiServer(socket_dir) as api, Deployment(socket_dir) as deployment:
        for name in "wxy":
            api.add_pod(f"worker-{name}", {"role": "worker"}, node=name)
        api.disruptions_allowed = False
        head = deployment.start("--restore", "auto", "--evict-workers", "role=worker", env=api.add_head("head", "moe"))
        with under_load(head):
            with Simulator.open(deployment.agents["w"].runtime_dir) as simulator:
                simulator.lose(0)
            head.wait_for(lambda: head.events("host_eviction_refused"), START_TIMEOUT_S)
            assert deployment.active_nodes() == ["w", "x", "x", "y"]
            api.disruptions_allowed = True
            head.wait_for(lambda: head.events("host_evicted"), 90)
            deployment.stop_agent("w")  # as the kubelet would
            head.wait_for(lambda: deployment.active_nodes() == ["x", "x", "y", "y"], START_TIMEOUT_S)
        assert api.evicted == ["worker-w"]
        assert not head.events("host_lost")
