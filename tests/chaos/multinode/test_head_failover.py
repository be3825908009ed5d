"""Ranks outlive their head: another head adopts them, with or without an election."""

import contextlib
import itertools
import json
import os
import signal
import socket
import time
from pathlib import Path
from types import SimpleNamespace

import httpx
import psutil
import pytest

from bench.lib.gateway import write_key
from bench.lib.log_errors import find_logged_errors
from bench.lib.ports import find_free_ports
from elastic_daemon.cluster.kubernetes.decisions import LEASE_DURATION_S
from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.e2e.agent import Agent
from tests.e2e.cluster import START_TIMEOUT_S, Cluster, assert_correct_output, log_records, under_load
from tests.e2e.service_manager import wait_until
from tests.support.certificates import make_hosts_key
from tests.support.gateway import KEY, Gateway
from tests.support.hub_mirror import HubMirror
from tests.support.kubernetes_api import FakeApiServer
from tests.support.service_proxy import ServiceProxy

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


class Deployment(contextlib.ExitStack):
    """Heads without ranks, and two worker nodes with two ranks each."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory, self.key = directory, make_hosts_key(directory / "hosts.pem")
        self.health_ports = dict(zip("xy", itertools.count(first := find_free_ports(8))))
        self.free_ports = iter(range(first + 2, first + 8))
        self.agents = []

    def start_agents(self, head: str, env=None, warm: bool = True, client_port: int | None = None) -> None:
        """The first agent gets `client_port`."""
        for name, port in self.health_ports.items():
            command = ("agent", head, "--name", name, "--ranks", "2", "--health-port", str(port))
            command += ("--ports", str(client_port)) if client_port and not self.agents else ()
            self.agents.append(agent := Agent(self.directory, self.key, name, head, env, *command, warm=warm))
            self.callback(agent.process.kill)

    def start_head(self, name: str, port: int, *flags: str, **options) -> Cluster:
        nodes = ("--hosts-listen", f"127.0.0.1:{port}", "--hosts-key", str(self.key), "--survive-hosts", "1")
        ranks = ("--data-parallel-size", "4", "--local-ranks", "0", "--ranks-per-host", "2", "--restore", "auto")
        head = Cluster(self.directory / name, *nodes, *ranks, *flags, free_port="--port" not in flags, **options)
        self.push(head.__exit__)
        return head

    def probe(self, path: str) -> set[int]:
        return {httpx.get(f"http://127.0.0.1:{port}/{path}").status_code for port in self.health_ports.values()}

    def assert_no_agent_errors(self) -> None:
        assert not [error for agent in self.agents for error in find_logged_errors(agent.log.read_text())]


def rank_pids(head: Cluster) -> dict[int, int]:
    return {row["rank"]: row["pids"][0] for row in head.health()["ranks"] if row["pids"]}


def signal_all(head: Cluster, signum: int) -> None:
    for pid in (head.process.pid, *head.descendants()):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signum)


def crash_during_a_stream(head: Cluster) -> None:
    body = {"prompt": "1+1=", "max_tokens": 200, "ignore_eos": True, "stream": True, "n": 8}
    with httpx.stream("POST", f"{head.url}/v1/completions", json=body, timeout=60) as response:
        next(response.iter_lines())
        signal_all(head, signal.SIGKILL)
    head.process.wait(20)


def assert_reset(port: int) -> None:
    with pytest.raises(ConnectionResetError), socket.create_connection(("127.0.0.1", port), timeout=30) as client:
        client.recv(1)


def wait_until_gone(pids) -> None:
    wait_until(lambda: not any(map(psutil.pid_exists, pids)), 60, "the ranks have exited")


def test_a_new_head_adopts_the_ranks_until_the_head_timeout(socket_dir):
    with Deployment(socket_dir) as deployment:
        port = next(deployment.free_ports)
        deployment.start_agents(f"127.0.0.1:{port}")
        first = deployment.start_head("a", port).__enter__()
        wait_until(lambda: deployment.probe("readyz") == {200}, 60, "the agents are ready")
        httpx.post(f"{first.url}/ranks/3/drain", json={}, timeout=60).raise_for_status()
        first.wait_for(lambda: 3 not in rank_pids(first))
        pids = rank_pids(first)
        crash_during_a_stream(first)
        assert deployment.probe("livez") == {200}

        second = deployment.start_head("b", port, "--head-timeout", "8")
        second.wait_for(lambda: second.active() == [0, 1, 2] and second.events("frontend_ready"), START_TIMEOUT_S)
        second.url = f"http://127.0.0.1:{second.events('starting')[0]['port']}"
        assert rank_pids(second) == pids  # and the operator's drain still holds
        assert_correct_output(second)
        assert_correct_output(second, during=lambda: os.kill(second.supervisor_pid, signal.SIGKILL))
        httpx.post(f"{second.url}/ranks/3/release", json={}, timeout=60).raise_for_status()
        second.wait_until_ok()
        assert_correct_output(second, during=lambda: second.kill(0))
        second.wait_until_ok()
        second.verify_experts()

        pids = rank_pids(second)
        crash_during_a_stream(second)
        wait_until_gone(pids.values())
        assert deployment.probe("livez") == {200}
        deployment.assert_no_agent_errors()


@pytest.mark.newer_vllm
def test_streams_on_a_workers_port_continue_on_the_next_head(socket_dir):
    def replace_head():
        signal_all(first, signal.SIGKILL)
        first.process.wait(20)
        deployment.start_head("b", port, "--host", "0.0.0.0")

    with Deployment(socket_dir) as deployment:
        port, client_port = next(deployment.free_ports), next(deployment.free_ports)
        deployment.start_agents(f"127.0.0.1:{port}", client_port=client_port)
        first = deployment.start_head("a", port, "--host", "0.0.0.0").__enter__()
        wait_until(lambda: "clients_admitted" in deployment.agents[0].log.read_text(), 60, "the worker serves clients")
        assert_correct_output(SimpleNamespace(url=f"http://127.0.0.1:{client_port}"), during=replace_head)
        deployment.assert_no_agent_errors()


def test_a_head_with_ranks_restarts_only_its_own_and_a_stop_frees_all(socket_dir):
    with Deployment(socket_dir) as deployment:
        port, flags = next(deployment.free_ports), ("--local-ranks", "1", "--data-parallel-size", "5")
        deployment.start_agents(f"127.0.0.1:{port}")
        first = deployment.start_head("a", port, *flags).__enter__()
        pids = rank_pids(first)
        crash_during_a_stream(first)
        with deployment.start_head("b", port, *flags) as second:
            assert [rank for rank, pid in rank_pids(second).items() if pid != pids[rank]] == [0]
            assert_correct_output(second)
            pids = rank_pids(second)
            crash_during_a_stream(second)
        with deployment.start_head("c", port, *flags, "--max-model-len", "256") as other_settings:
            assert not other_settings.events("ranks_adopted")
            wait_until_gone(pids.values())
            assert_correct_output(other_settings)
            pids = rank_pids(other_settings)
        wait_until_gone(pids.values())
        deployment.assert_no_agent_errors()


def test_standby_heads_take_over_from_a_stopping_and_a_frozen_leader(socket_dir):
    with FakeApiServer(socket_dir) as api, Deployment(socket_dir) as deployment:
        free = deployment.free_ports
        ports = {name: SimpleNamespace(leader=next(free), clients=next(free)) for name in "abc"}

        def make_service(label: str) -> ServiceProxy:
            def backend() -> int | None:
                return next((getattr(ports[pod], label) for pod in api.labelled(f"elastic-daemon/{label}")), None)

            return deployment.enter_context(contextlib.closing(ServiceProxy(backend)))

        def start_head(name: str) -> Cluster:
            flags = ("--leader-lease", "moe", "--shutdown-timeout", "60", "--port", str(ports[name].clients))
            flags += "--gateway-key", str(write_key(socket_dir / "heads.key", KEY))
            return deployment.start_head(name, ports[name].leader, *flags, env=api.add_head(name, "moe"))

        def start_standby(name: str) -> Cluster:
            head = start_head(name)
            wait_until(lambda: head.logged("standing_by"), START_TIMEOUT_S, "the standby is ready")
            return head

        clients = deployment.enter_context(Gateway(socket_dir, f"http://{make_service('clients').address}"))
        deployment.start_agents(make_service("leader").address)
        first = start_head("a").__enter__()
        pids = rank_pids(first)
        second = start_standby("b")
        with under_load(clients):
            first.process.terminate()
            assert first.process.wait(90) == 0
            second.wait_until_ok()
        assert rank_pids(second) == pids and clients.count("requests_moved_total", reason="stopping")

        # The frozen leader keeps its connections, and still believes that it leads when it wakes up.
        third = start_standby("c")
        with under_load(clients):
            api.unreachable.add("b")
            signal_all(second, signal.SIGSTOP)
            third.wait_until_ok()
        assert clients.count("requests_moved_total", reason="silent")
        signal_all(second, signal.SIGCONT)
        epoch = third.health()["epoch"]
        with under_load(clients):
            wait_until(lambda: len(second.logged("host_lost")) == 2, 60, "the deposed head has lost its nodes")
            api.unreachable.discard("b")
            assert second.process.wait(60) == 1
        assert (rank_pids(third), third.health()["epoch"]) == (pids, epoch)
        for agent in deployment.agents:
            assert [found["term"] for found in log_records(agent.log.read_text(), "head_found")] == [1, 2, 3]
        deployment.assert_no_agent_errors()


def test_a_replaced_head_that_gets_its_address_back_leaves_the_ranks_running(socket_dir):
    with Deployment(socket_dir) as deployment:
        ports = list(itertools.islice(deployment.free_ports, 2))
        service = deployment.enter_context(contextlib.closing(ServiceProxy(lambda: ports[0])))
        deployment.start_agents(service.address)
        first = deployment.start_head("a", ports[0]).__enter__()
        signal_all(first, signal.SIGSTOP)
        try:
            ports.reverse()
            second = deployment.start_head("b", ports[0]).__enter__()
        finally:
            signal_all(first, signal.SIGCONT)
        with second.control_client() as client:  # over TCP, this process is refused as a proxy
            client.post("/ranks/3/drain", json={}).raise_for_status()
        second.wait_for(lambda: 3 not in rank_pids(second))
        pids = rank_pids(second)
        crash_during_a_stream(second)

        ports.reverse()
        assert first.process.wait(60) == 1 and first.logged("head_deposed")
        restarted = deployment.start_head("c", ports[0])
        restarted.wait_for(lambda: restarted.active() == [0, 1, 2], START_TIMEOUT_S)
        assert rank_pids(restarted) == pids
        deployment.assert_no_agent_errors()


def test_a_standby_resets_clients_and_waits_for_a_leader_that_serves(socket_dir):
    with FakeApiServer(socket_dir) as api, Deployment(socket_dir) as deployment:
        ports = {name: next(deployment.free_ports) for name in "ab"}
        health_port, client_port = itertools.islice(deployment.free_ports, 2)

        def start_head(name: str, *flags: str) -> Cluster:
            env = api.add_head(name, "moe")
            return deployment.start_head(name, ports[name], "--leader-lease", "moe", *flags, env=env)

        service = ServiceProxy(lambda: next((ports[pod] for pod in api.labelled("elastic-daemon/leader")), None))
        deployment.start_agents(deployment.enter_context(contextlib.closing(service)).address)
        leader = start_head("a", "--health-port", str(health_port)).__enter__()
        api.set_health_port("a", health_port)
        pids = rank_pids(leader)
        standby = start_head("b", "--port", str(client_port))
        wait_until(lambda: standby.logged("starting"), START_TIMEOUT_S, "the standby listens")
        assert_reset(client_port)
        wait_until(lambda: standby.logged("standing_by"), START_TIMEOUT_S, "the standby is ready")
        assert_reset(client_port)

        api.unreachable.add("a")
        wait_until(lambda: standby.logged("lease_overdue"), 60, "the standby has asked the leader")
        outlasts_lease_at = time.monotonic() + 2 * LEASE_DURATION_S
        while time.monotonic() < outlasts_lease_at:
            assert_correct_output(leader)
        assert not standby.logged("leader_elected")

        crash_during_a_stream(leader)
        standby.wait_until_ok()
        standby.url = f"http://127.0.0.1:{client_port}"
        assert_correct_output(standby)
        assert rank_pids(standby) == pids
        deployment.assert_no_agent_errors()


def test_heads_keep_the_commit_that_the_ranks_serve(socket_dir):
    """One standby finds it in the Lease. The other starts without the API server, and learns it from the agents."""
    with HubMirror() as mirror, FakeApiServer(socket_dir) as api, Deployment(socket_dir) as deployment:
        served = mirror.publish("acme/moe", BUNDLED_MODEL)
        ports = {name: next(deployment.free_ports) for name in "abc"}

        def start_head(name: str) -> Cluster:
            model = ("--model", "acme/moe", "--served-model-name", "tiny-moe", "--dtype", "float32")
            flags = (*model, "--leader-lease", "moe", "--port", str(next(deployment.free_ports)))
            env = api.add_head(name, "moe") | mirror.environment(socket_dir / f"hf-{name}")
            return deployment.start_head(name, ports[name], *flags, env=env, warm=False)

        def hand_over(leader: Cluster, name: str) -> Cluster:
            standby = start_head(name)
            wait_until(lambda: standby.logged("standing_by"), START_TIMEOUT_S, "the standby is ready")
            api.unreachable.discard(name)
            leader.process.terminate()
            standby.wait_until_ok(START_TIMEOUT_S)
            standby.url = standby.health()["url"]
            assert rank_pids(standby) == pids
            assert_correct_output(standby)
            return standby

        service = ServiceProxy(lambda: next((ports[pod] for pod in api.labelled("elastic-daemon/leader")), None))
        deployment.enter_context(contextlib.closing(service))
        deployment.start_agents(service.address, mirror.environment(socket_dir / "hf-agents"), warm=False)
        first = start_head("a").__enter__()
        pids = rank_pids(first)
        config = json.loads((BUNDLED_MODEL / "config.json").read_text()) | {"max_position_embeddings": 8}
        newer = mirror.publish("acme/moe", BUNDLED_MODEL, {"config.json": json.dumps(config).encode()})

        second = hand_over(first, "b")
        assert not [path for path in mirror.requests if newer in path]
        api.unreachable.add("c")
        third = hand_over(second, "c")
        assert [(kept["commit"], kept["resolved"]) for kept in third.logged("commit_kept")] == [(served, newer)]
        deployment.assert_no_agent_errors()
