"""Requests that arrive while the front end restarts, over mutual TLS. The tests share a daemon and run in order."""

import contextlib
import http.client
import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.cluster import Cluster
from tests.e2e.workstation import Workstation

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

BODY = {"prompt": "add 384 + 729 =", "max_tokens": 20, "temperature": 0}


@pytest.fixture(scope="module")
def workstation(tmp_path_factory):
    return Workstation.create(tmp_path_factory.mktemp("restart"))


@pytest.fixture(scope="module")
def cluster(workstation):
    (file := workstation.directory / "daemon.toml").write_text(workstation.settings)
    options = ("--data-parallel-size", "1", "--survive-losses", "0", "--watchdog", "off", "--api-key", "secret")
    with Cluster(workstation.directory / "run", "--config", str(file), *options) as running:
        yield running


@pytest.fixture
def send(cluster, workstation):
    """Return a function that sends a completion, after a probe on the same connection, and does not wait for it."""
    with contextlib.ExitStack() as stack:

        def send_request(key="secret", **fields):
            port = int(cluster.url.rpartition(":")[2])
            connection = http.client.HTTPSConnection("localhost", port, timeout=90, context=workstation.context())
            stack.callback(connection.close)
            connection.request("GET", "/livez")
            assert json.load(connection.getresponse()) == {"turning": True}
            headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}
            connection.request("POST", "/v1/completions", json.dumps(BODY | fields), headers)
            return connection

        yield send_request


def read_text(connection):
    response = connection.getresponse()
    assert response.status == 200, response.read()
    return json.load(response)["choices"][0]["text"]


@pytest.mark.newer_vllm
def test_requests_wait_for_the_next_front_end(cluster, send):
    expected = read_text(send())
    with cluster.without_front_end():
        plain, large, streamed = send(), send(padding="x" * 3_000_000), send(stream=True)
        assert send(key="wrong").getresponse().status == 401
    assert read_text(plain) == read_text(large) == expected
    *events, done = streamed.getresponse().read().decode().split("\n\n")[:-1]
    assert "".join(json.loads(event.removeprefix("data:"))["choices"][0]["text"] for event in events) == expected
    assert done == "data: [DONE]"
    plain.request("GET", "/v1/models", headers={"Authorization": "Bearer secret"})
    assert plain.getresponse().status == 200


def test_next_supervisor_holds_requests_too(cluster, send):
    with ThreadPoolExecutor() as clients:
        with cluster.without_front_end():
            dropped = send()
            os.kill(cluster.supervisor_pid, signal.SIGKILL)
            with pytest.raises(OSError):
                dropped.getresponse()
            held = clients.submit(lambda: read_text(send()))
            cluster.wait_for(lambda: cluster.logged("supervisor_replaced"))
        assert held.result()
    cluster.wait_until_ok()


def test_stop_refuses_waiting_requests(cluster, send):
    with contextlib.suppress(ProcessLookupError), cluster.without_front_end():  # the stop kills the paused process
        held = send()
        send(key="wrong").getresponse()  # the supervisor has then read the first request too
        cluster.process.terminate()
        response = held.getresponse()
        assert response.status == 503 and response.getheader("Retry-After")
    assert cluster.wait_for_exit()[0] == 0
