"""vLLM's external load balancer modes: every port on which vLLM would serve responds, and requests survive faults."""

import copy
import os
import signal
import ssl
import time
from collections.abc import Callable
from pathlib import Path

import httpx
import pytest

from bench.lib.ports import find_free_ports
from elastic_daemon.wire.agent_messages import GATEWAY_SERVER_NAME
from elastic_daemon.wire.tls import load_client_context
from tests.e2e.cluster import PROMPTS, Cluster, assert_same, expected_streams, run_streams
from tests.e2e.metrics import serving_rank
from tests.support import fork_server
from tests.support.certificates import make_hosts_key, write_self_signed

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def status(port: int, path: str = "/health") -> int:
    """Return the HTTP status, or 0 if the port refuses connections."""
    try:
        return httpx.get(f"http://127.0.0.1:{port}{path}", timeout=10).status_code
    except httpx.ConnectError:
        return 0


def assert_correct_output_at(cluster: Cluster, port: int, during: Callable[[], object]) -> None:
    there = copy.copy(cluster)
    there.url = f"http://127.0.0.1:{port}"
    assert_same(run_streams(there, PROMPTS, during=during), expected_streams())


def test_external_lb_with_one_server_per_rank(tmp_path: Path, socket_dir: Path) -> None:
    """These are the flags of vLLM's fault tolerance. On one machine, its servers need no --hosts-key."""
    rpc_port, port = find_free_ports(1), find_free_ports(1)
    line = ("--data-parallel-size", "3", "--data-parallel-rpc-port", str(rpc_port), "--state-dir", str(tmp_path / "s"))
    line += ("--host", "127.0.0.1")
    line += ("--enable-fault-tolerance", "--fault-tolerance-config", '{"engine_recovery_timeout_sec": 20}')
    second = (*line, "--data-parallel-rank", "1", "--port", str(port), "--shutdown-timeout", "60")
    log = tmp_path / "second.log"
    with log.open("w") as output:
        run = ("--runtime-dir", str(socket_dir / "b"))
        environment = {**os.environ, "ELASTIC_LOG_FORMAT": "json"}
        other = fork_server.start("elastic_daemon.cli", "serve", *second, *run, output=output.fileno(), env=environment)
    third = (
        *line,
        "--data-parallel-rank",
        "2",
        "--port",
        str(find_free_ports(1)),
        "--runtime-dir",
        str(socket_dir / "c"),
    )
    with (tmp_path / "third.log").open("w") as output:
        last = fork_server.start("elastic_daemon.cli", "serve", *third, output=output.fileno(), env=environment)
    try:
        assert status(port) == 0, "the port stays closed until the node can serve"
        first = (*line, "--data-parallel-rank", "0", "--data-parallel-size-local", "1")
        with Cluster(socket_dir / "a", *first, env={"ELASTIC_RESTORE": "auto"}) as cluster:
            assert {row["host"].rpartition("-")[2] for row in cluster.health()["ranks"]} > {"rank1", "rank2"}
            cluster.wait_for(lambda: status(port) == 200)

            assert [serving_rank(cluster, rank) for rank in (0, 1)] == [0, 0], "the rank header is ignored in this mode"
            assert_correct_output_at(cluster, port, lambda: cluster.kill(2))
            cluster.wait_for(lambda: len(cluster.active()) == 3, 60)

            # The worker's gateway holds the clients' sockets, so their streams outlive the front end.
            [frontend] = cluster.find_processes("front end")
            assert_correct_output_at(cluster, port, lambda: os.kill(frontend, signal.SIGKILL))
            cluster.wait_until_ok()
            assert "vllm:num_requests_running" in httpx.get(f"http://127.0.0.1:{port}/metrics").text

            # When the node shuts down, its port closes and its running requests complete.
            def stop() -> None:
                other.send_signal(signal.SIGTERM)
                deadline = time.monotonic() + 10
                while status(port) and time.monotonic() < deadline:
                    time.sleep(0.01)
                assert status(port) == 0

            assert_correct_output_at(cluster, port, stop)
            assert other.wait(30) == 0
            cluster.wait_for(lambda: len(cluster.active()) == 2)
    finally:
        other.kill()
        last.kill()
    assert "clients_admitted" in log.read_text()


@pytest.mark.newer_vllm
def test_external_lb_with_one_port_per_rank_and_a_probe_port(socket_dir: Path) -> None:
    port = find_free_ports(3)
    line = ("--data-parallel-size", "2", "--data-parallel-size-local", "2", "--data-parallel-multi-port-external-lb")
    line += ("--data-parallel-supervisor-port", str(port + 2), "--port", str(port))
    with Cluster(socket_dir / "run", *line, free_port=False) as cluster:
        for one in range(port, port + 3):
            assert [status(one, path) for path in ("/health", "/ready", "/readyz")] == [200] * 3
        with cluster.without_front_end():
            assert status(port + 1, "/livez") == 200
        cluster.wait_until_ok()
        assert_correct_output_at(cluster, port + 1, lambda: cluster.kill(0))


def test_worker_ports_have_the_heads_tls_and_keys(tmp_path: Path, socket_dir: Path) -> None:
    key, (certificate, private) = make_hosts_key(tmp_path / "hosts.pem"), write_self_signed(tmp_path)
    hub_port, port = find_free_ports(1), find_free_ports(1)
    head, tls = f"127.0.0.1:{hub_port}", ("--ssl-certfile", str(certificate), "--ssl-keyfile", str(private))
    line = ("agent", head, "--hosts-key", str(key), "--device", "cpu", "--runtime-dir", str(socket_dir / "b"))
    with (log := tmp_path / "agent.log").open("w") as output:
        line += ("--ports", str(port), *tls)
        agent = fork_server.start("elastic_daemon.cli", *line, output=output.fileno(), env=dict(os.environ))
    line = ("--data-parallel-size", "2", "--local-ranks", "1", "--hosts-listen", head, "--hosts-key", str(key))
    try:
        with Cluster(socket_dir / "a", *line, *tls, "--host", "0.0.0.0", "--api-key", "secret") as cluster:
            cluster.wait_for(lambda: "clients_admitted" in log.read_text())
            trusted, body = ssl.create_default_context(cafile=certificate), {"prompt": "1+1=", "max_tokens": 2}
            with httpx.Client(base_url=f"https://localhost:{port}", verify=trusted, timeout=60) as client:
                assert client.post("/v1/completions", json=body).status_code == 401
                assert client.post("/v1/completions", json=body, headers={"x-api-key": "secret"}).status_code == 200
            as_gateway = {"sni_hostname": GATEWAY_SERVER_NAME}
            with httpx.Client(verify=load_client_context(key)) as node:
                assert node.get(f"https://{head}/readyz", extensions=as_gateway).status_code == 200
            with httpx.Client(verify=False) as stranger, pytest.raises(httpx.TransportError):
                stranger.get(f"https://{head}/readyz", extensions=as_gateway)
    finally:
        agent.kill()
