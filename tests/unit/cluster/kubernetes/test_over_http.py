"""The election, the eviction and the startup check, through the client library and a fake API server."""

import asyncio
import json
import socket
import ssl
import subprocess
import sys
from contextlib import aclosing

import pytest
from structlog.testing import capture_logs

from bench.lib.ports import find_free_ports
from elastic_daemon.cluster.health_server import HealthServer
from elastic_daemon.cluster.kubernetes.client import ApiFailure, KubernetesClient
from elastic_daemon.cluster.kubernetes.decisions import (
    CLIENTS_LABEL,
    DELETION_COST_ANNOTATION,
    LEADER_LABEL,
    ServingLeader,
)
from elastic_daemon.cluster.kubernetes.election import LeaderElection
from elastic_daemon.cluster.kubernetes.eviction import evict_worker
from elastic_daemon.cluster.kubernetes.leader_probe import ask_leader
from elastic_daemon.cluster.kubernetes.preflight import check_access
from elastic_daemon.errors import ConfigError
from elastic_daemon.telemetry.events import EventLog
from tests.support.kubernetes_api import FakeApiServer

LEASE, WORKERS = "moe", "role=worker,release=moe"
WORKER_LABELS = {"role": "worker", "release": "moe"}


@pytest.fixture
def enter(monkeypatch):
    def enter(environment):
        for name, value in environment.items():
            monkeypatch.setenv(name, value)

    return enter


@pytest.fixture
def api(tmp_path, enter):
    with FakeApiServer(tmp_path) as api:
        enter(api.add_head("a", LEASE))
        yield api


async def until(condition):
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.01)


async def test_handover_moves_clients_and_then_the_lease(api, enter):
    api.leases[LEASE] = {"metadata": {"name": LEASE, "uid": "u", "resourceVersion": "0", "labels": {"owner": "chart"}}}
    first = LeaderElection(LEASE, "1", EventLog())
    enter(api.add_head("b", LEASE))
    second = LeaderElection(LEASE, "2", EventLog())
    async with aclosing(first), aclosing(second), asyncio.timeout(60), asyncio.TaskGroup() as tasks:
        tasks.create_task(first.run())
        assert await first.wait_until_leader() == ("u", 1)
        running = tasks.create_task(second.run())
        assert await first.redirect_clients()
        assert (api.labelled(LEADER_LABEL), api.labelled(CLIENTS_LABEL)) == ({"a"}, {"b"})
        await first.release()
        assert await second.wait_until_leader() == ("u", 2)
        await until(lambda: api.labelled(LEADER_LABEL) == {"b"})
        running.cancel()
    assert [DELETION_COST_ANNOTATION in pod["metadata"]["annotations"] for pod in api.pods.values()] == [False, True]
    metadata = api.leases[LEASE]["metadata"]
    assert metadata["labels"] == {"owner": "chart"} and not metadata["annotations"]


async def test_outage_is_reported_once_and_the_lease_is_created_after_it(api):
    api.unreachable.add("a")
    async with aclosing(LeaderElection(LEASE, "1", events := EventLog())) as election:
        running = asyncio.create_task(election.run())
        await until(lambda: events.newest_id)
        api.unreachable.clear()
        await until(lambda: events.newest_id == 3)
        running.cancel()
        assert await election.wait_until_leader() == (api.leases[LEASE]["metadata"]["uid"], 1)
    names = [event["event"] for event in events.since(0)]
    assert names == ["kubernetes_api_failed", "leader_elected", "kubernetes_api_recovered"]


async def test_leader_is_asked_on_the_health_port_of_its_pod(api):
    api.set_health_port("a", port := find_free_ports(1))
    api.add_head("without-port", LEASE)
    async with aclosing(KubernetesClient()) as client:
        address, missing = (pod.health_address for pod in await client.list_pods(f"elastic-daemon/lease={LEASE}"))
    assert (address, missing) == (("127.0.0.1", port), None)
    answers = [None, ServingLeader("a", 3)]
    health = HealthServer(port, lambda: None, answers.pop)
    serving = asyncio.create_task(health.serve())
    try:
        assert [await ask_leader(address), await ask_leader(address)] == [ServingLeader("a", 3), None]
    finally:
        health._server.should_exit = True
        await serving


async def test_silent_or_absent_leader_gives_no_answer(monkeypatch):
    monkeypatch.setattr("elastic_daemon.cluster.kubernetes.leader_probe.PROBE_TIMEOUT_S", 0.1)
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        assert await ask_leader(port.getsockname()) is None
        port.listen()
        assert await ask_leader(port.getsockname()) is None


@pytest.mark.parametrize("node", ["node1", "w1"])
async def test_eviction_picks_one_pod_by_node_or_name_and_spares_its_replacement(api, node):
    api.add_pod("w1", WORKER_LABELS, "node1")
    api.add_pod("w2", WORKER_LABELS, "node2")
    api.add_pod("other", WORKER_LABELS | {"release": "other"}, "node1")
    assert await evict_worker(WORKERS, node) is None
    api.add_pod("replacement", WORKER_LABELS, "node1")
    assert await evict_worker(WORKERS, node) is None
    assert api.evicted == ["w1"]


async def test_refused_eviction_returns_the_reason(api):
    assert "node1" in await evict_worker(WORKERS, "node1")
    api.add_pod("w1", WORKER_LABELS, "node1")
    api.disruptions_allowed = False
    assert "disruption budget" in await evict_worker(WORKERS, "node1")
    api.disruptions_allowed = True
    api.add_pod("w2", WORKER_LABELS, "node1")
    assert await evict_worker(WORKERS, "node1") is not None, "two pods match"
    api.unreachable.add("a")
    assert await evict_worker(WORKERS, "w1") is not None
    assert not api.evicted


async def test_eviction_without_a_response_has_an_unknown_outcome(api, monkeypatch):
    api.add_pod("w1", WORKER_LABELS)
    respond = api.respond

    def fail_after_listing(*request):
        api.unreachable.add("a")
        return respond(*request)

    monkeypatch.setattr(api, "respond", fail_after_listing)
    with pytest.raises(TimeoutError):
        await evict_worker(WORKERS, "w1")


async def test_eviction_spares_a_new_pod_of_the_same_name(api):
    api.add_pod("w1", WORKER_LABELS)
    async with aclosing(KubernetesClient()) as client:
        (pod,) = await client.list_pods(WORKERS)
        api.add_pod("w1", WORKER_LABELS)
        with pytest.raises(ApiFailure) as raised:
            await client.evict(pod)
    assert raised.value.status == 409 and not api.evicted


async def test_startup_needs_only_the_rights_of_its_flags(api):
    await check_access(LEASE, WORKERS)
    api.denied = {"create pods/eviction"}
    await check_access(LEASE, None)
    api.denied = {"update leases", "patch pods"}
    await check_access(None, WORKERS)
    with pytest.raises(ConfigError, match=r"update leases.*patch pods"):
        await check_access(LEASE, WORKERS)


@pytest.mark.parametrize(
    ("environment", "lease", "selector", "named"),
    [
        ({"POD_NAME": ""}, LEASE, None, "POD_NAME"),
        ({"KUBECONFIG": "/nonexistent"}, LEASE, None, "KUBECONFIG"),
        ({"KUBECONFIG": "/dev/null"}, LEASE, None, "KUBECONFIG"),
        ({"KUBECONFIG": ""}, None, WORKERS, "service account"),
        ({}, "another", None, "elastic-daemon/lease=another"),
        ({}, None, "a=b=c", "a=b=c"),
    ],
)
async def test_startup_names_what_is_wrong(api, enter, monkeypatch, environment, lease, selector, named):
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)  # the tests may run in a pod
    enter(environment)
    with pytest.raises(ConfigError, match=named):
        await check_access(lease, selector)


async def test_startup_fails_if_the_api_server_cannot_be_verified(api, enter, tmp_path):
    key, certificate = tmp_path / "key.pem", tmp_path / "certificate.pem"
    command = f"openssl req -x509 -newkey ed25519 -nodes -subj /CN=other -keyout {key} -out {certificate}"
    await asyncio.to_thread(subprocess.run, command.split(), check=True, capture_output=True)
    (context := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(certificate, key)
    async with await asyncio.start_server(lambda *_: None, "127.0.0.1", 0, ssl=context) as server:
        cluster = {"name": "a", "cluster": {"server": f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"}}
        config = {"clusters": [cluster], "users": [{"name": "a", "user": {"token": "a"}}], "current-context": "a"}
        config["contexts"] = [{"name": "a", "context": {"cluster": "a", "user": "a"}}]
        (tmp_path / "untrusted.yaml").write_text(json.dumps(config))
        enter({"KUBECONFIG": str(tmp_path / "untrusted.yaml")})
        with pytest.raises(ConfigError, match="CERTIFICATE_VERIFY_FAILED"):
            await check_access(LEASE, WORKERS)


async def test_startup_survives_an_outage(api):
    api.unreachable.add("a")
    with capture_logs() as logs:
        await check_access(LEASE, WORKERS)
    assert [line["event"] for line in logs] == ["kubernetes_api_failed"]


@pytest.mark.long
def test_missing_library_names_the_extra():
    code = "import sys; sys.modules['lightkube'] = None; import elastic_daemon.cluster.kubernetes.preflight"
    error = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False).stderr
    assert "ConfigError" in error and "[kubernetes]" in error
