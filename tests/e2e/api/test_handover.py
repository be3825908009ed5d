"""A leader that hands over serves every request that still arrives on a keep-alive connection."""

import contextlib
import json
from http.client import HTTPConnection

import httpx
import pytest

from bench.lib.ports import find_free_ports
from elastic_daemon.cluster.kubernetes.decisions import CLIENTS_LABEL
from tests.e2e.agent import Agent
from tests.e2e.cluster import Cluster
from tests.support.certificates import make_hosts_key
from tests.support.kubernetes_api import FakeApiServer

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def complete(connection, **body):
    headers = {"Content-Type": "application/json"}
    connection.request("POST", "/v1/completions", json.dumps({"prompt": "1+1=", "max_tokens": 1, **body}), headers)
    return connection.getresponse()


def outcome(response):
    response.read()
    return response.status, response.headers["Connection"]


@pytest.mark.parametrize("api_servers", [1, 2])
def test_keep_alive_connections_lose_no_request(socket_dir, api_servers):
    key, address = make_hosts_key(socket_dir / "hosts.pem"), f"127.0.0.1:{find_free_ports(1)}"
    nodes = "--hosts-listen", address, "--hosts-key", str(key), "--local-ranks", "0", "--ranks-per-host", "2"
    flags = "--data-parallel-size", "2", "--api-server-count", str(api_servers), "--shutdown-timeout", "120"
    with contextlib.ExitStack() as stack:
        api = stack.enter_context(FakeApiServer(socket_dir))
        environment = api.add_head("a", "moe")
        api.add_head("b", "moe")
        agent = Agent(socket_dir, key, "x", address, None, "agent", address, "--name", "x", "--ranks", "2")
        stack.callback(agent.process.kill)
        head = stack.enter_context(Cluster(socket_dir / "a", *nodes, *flags, "--leader-lease", "moe", env=environment))
        streaming, abandoned, *idle = (
            stack.enter_context(contextlib.closing(HTTPConnection(head.url.removeprefix("http://"), timeout=120)))
            for _ in range(6)
        )
        for connection in (abandoned, *idle):
            assert outcome(complete(connection)) == (200, None)
        stream = complete(streaming, max_tokens=200, ignore_eos=True, stream=True)

        head.process.terminate()
        head.wait_for(lambda: httpx.get(f"{head.url}/health").json()["status"] == "stopping")
        assert api.labelled(CLIENTS_LABEL) == {"b"}
        idle[0].request("GET", "/events")  # a control route
        assert outcome(idle[0].getresponse()) == (200, "close")
        assert [outcome(complete(connection)) for connection in idle[1:]] == [(200, "close")] * 3
        assert stream.headers["Connection"] is None and stream.read().endswith(b"data: [DONE]\n\n")
        assert outcome(complete(streaming)) == (200, "close")

        assert head.process.wait(60) == 0
        assert abandoned.sock.recv(1) == b""
        assert not head.logged("requests_lost") and "holderIdentity" not in api.leases["moe"]["spec"]
