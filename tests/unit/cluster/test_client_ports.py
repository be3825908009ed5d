"""A worker node's client ports are open only while its head allows, and never less protected than the head's."""

import os
import signal
import socket
import ssl
import time
from dataclasses import replace

import httpx
import pytest
import structlog

from bench.lib.ports import find_free_ports
from elastic_daemon.cluster.client_ports import ClientPorts, PortsConfig, find_refusal
from elastic_daemon.settings.tls import TlsConfig
from elastic_daemon.wire.agent_messages import ClientPolicy
from tests.support.certificates import make_hosts_key

OPEN = ClientPolicy(is_loopback=False, requires_tls=False, requires_client_certs=False, max_body_bytes=2048)
HTTPS = replace(OPEN, requires_tls=True)
MUTUAL = replace(HTTPS, requires_client_certs=True)


def make_config(host, head, tls=None):
    return PortsConfig(host, (8000,), tls, (head, 8400), "hosts.pem", 30.0)


@pytest.mark.parametrize(
    ("policy", "cert_reqs", "is_refused"),
    [
        (OPEN, None, False),
        (OPEN, ssl.CERT_NONE, False),
        (replace(OPEN, is_loopback=True), ssl.CERT_REQUIRED, True),
        (HTTPS, None, True),
        (HTTPS, ssl.CERT_NONE, False),
        (MUTUAL, ssl.CERT_OPTIONAL, True),
        (MUTUAL, ssl.CERT_REQUIRED, False),
    ],
)
def test_ports_need_the_protection_of_the_head(policy, cert_reqs, is_refused):
    tls = None if cert_reqs is None else TlsConfig("cert.pem", cert_reqs=cert_reqs)
    assert (find_refusal(policy, make_config("0.0.0.0", "head.example", tls)) is not None) is is_refused


@pytest.mark.parametrize(
    ("host", "head", "is_refused"),
    [("127.0.0.1", "127.0.0.1", False), ("0.0.0.0", "127.0.0.1", True), ("127.0.0.1", "192.0.2.1", True)],
)
def test_a_head_on_loopback_is_reachable_only_from_its_own_host(host, head, is_refused):
    assert (find_refusal(replace(OPEN, is_loopback=True), make_config(host, head)) is not None) is is_refused


@pytest.fixture
def port():
    return find_free_ports(1)


@pytest.fixture
async def ports(tmp_path, port):
    """Their head never answers."""
    key = str(make_hosts_key(tmp_path / "hosts.pem"))
    with socket.create_server(("127.0.0.1", 0)) as head:
        yield (ports := ClientPorts(PortsConfig("127.0.0.1", (port,), None, head.getsockname(), key, 0.0)))
        await ports.close()
    assert not ports.pids


def send_too_much(port):
    """The gateway refuses this request by itself."""
    return httpx.post(f"http://127.0.0.1:{port}/v1/completions", content=b" " * 4096, timeout=60).status_code


def poll_until(ports, policy, condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        ports.poll(policy)
        time.sleep(0.01)


async def test_ports_follow_the_policy(ports, port):
    for closed in (None, HTTPS):
        ports.poll(OPEN)
        assert send_too_much(port) == 413
        poll_until(ports, closed, lambda: not ports.pids)
        with pytest.raises(httpx.ConnectError):
            send_too_much(port)


async def test_a_killed_gateway_is_replaced(ports, port):
    ports.poll(OPEN)
    [pid] = ports.pids
    os.kill(pid, signal.SIGKILL)
    poll_until(ports, OPEN, lambda: ports.pids - {pid, 0})
    assert send_too_much(port) == 413


async def test_port_taken_by_another_server_is_retried(ports, port):
    with structlog.testing.capture_logs() as logs:
        with socket.create_server(("127.0.0.1", port)):
            poll_until(ports, OPEN, lambda: logs)
        poll_until(ports, OPEN, lambda: len(logs) > 1)
    assert [entry["event"] for entry in logs] == ["clients_refused", "clients_admitted"]
    assert send_too_much(port) == 413


async def test_close_ends_a_waiting_request_with_an_error(ports, port):
    ports.poll(OPEN)
    with socket.create_connection(("127.0.0.1", port), timeout=60) as client:
        client.sendall(b"POST /v1/completions HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}")
        assert send_too_much(port) == 413  # so the gateway has the first request too
        await ports.close()
        assert client.recv(4096).startswith(b"HTTP/1.1 503")
