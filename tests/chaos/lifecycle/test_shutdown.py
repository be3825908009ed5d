"""Shutdown under load: running requests complete, and those that exceed the timeout fail with a counted error."""

import asyncio
import contextlib
import json
import os
import signal
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import httpx
import pytest

from bench.lib.ports import find_free_ports
from bench.lib.process_stats import descendants
from elastic_daemon.cluster.agent import JOB_STOP_WINDOW_S
from elastic_daemon.controller.shutdown import REASON_DRAIN_TIMEOUT, REASON_NOT_SERVING
from tests.e2e.agent import Agent
from tests.e2e.cluster import PROMPTS, TOKENS, Cluster, assert_same, expected_streams, run_streams
from tests.e2e.metrics import metric_total
from tests.support import proc
from tests.support.certificates import make_hosts_key

pytestmark = pytest.mark.chaos

STREAMS = PROMPTS[:8]
STORE_RESPONSES = {"VLLM_ENABLE_RESPONSES_API_STORE": "1"}


def stop_reason(cluster: Cluster) -> str:
    """Wait for a clean exit, and return its logged reason."""
    assert cluster.process.wait(30) == 0
    [stopped] = cluster.logged("stopped")
    return stopped["reason"]


def assert_failed_by_stop(cluster: Cluster, *errors: str) -> None:
    """Wait for a clean exit, and assert that each error is a 503 with a reason that the shutdown logged."""
    reasons = [stop_reason(cluster), *(lost["reason"] for lost in cluster.logged("requests_lost"))]
    for line in errors:
        error = json.loads(line.removeprefix("data: "))["error"]
        assert error["code"] == 503 and any(reason in error["message"] for reason in reasons), error


def test_running_requests_complete_before_the_daemon_exits(tmp_path: Path) -> None:
    with Cluster(tmp_path / "run", "--data-parallel-size", "2", "--shutdown-timeout", "60") as cluster:

        def stop() -> None:
            os.kill(cluster.process.pid, signal.SIGTERM)

        assert_same(run_streams(cluster, STREAMS, TOKENS, stop, at_tokens=5 * len(STREAMS)), expected_streams(STREAMS))
        assert cluster.process.wait(30) == 0
        assert "requests_lost" not in cluster.log


def start_job(http, tokens):
    """Start a background response, and return its path."""
    body = {"input": "count", "max_output_tokens": tokens, "ignore_eos": True, "background": True}
    return f"/v1/responses/{http.post('/v1/responses', json=body).raise_for_status().json()['id']}"


def assert_only_generation_is_refused(cluster, url):
    """Check a draining daemon, with a new connection for each request."""
    cluster.wait_for(lambda: httpx.post(f"{url}/v1/completions", json={}).status_code == 503)
    assert httpx.post(f"{url}/v1/responses", json={"input": "count"}).status_code == 503
    assert [httpx.get(f"{url}{path}").status_code for path in ("/readyz", "/health_generate")] == [503, 503]
    assert [httpx.get(f"{url}{path}").status_code for path in ("/livez", "/v1/models")] == [200, 200]
    assert httpx.post(f"{url}/tokenize", json={"prompt": "count"}).json()["count"] > 0
    assert "\nvllm:num_requests_running{" in httpx.get(f"{url}/metrics").text


@pytest.mark.slow
@pytest.mark.newer_vllm
def test_background_responses_can_be_polled_and_finish_despite_a_rank_loss(tmp_path):
    flags = ("--data-parallel-size", "2", "--shutdown-timeout", "600", "--enable-server-load-tracking")
    with (
        Cluster(tmp_path / "run", *flags, "--watchdog", "off", env=STORE_RESPONSES) as cluster,
        httpx.Client(base_url=cluster.url, timeout=60) as http,
        socket.create_connection(("127.0.0.1", http.base_url.port)),  # idle connections do not delay the exit
    ):
        survivor, victim = cluster.pid(0), cluster.pid(1)
        os.kill(survivor, signal.SIGSTOP)  # no step can finish until it continues
        job, cancelled = start_job(http, TOKENS), start_job(http, 1500)
        cluster.process.terminate()
        assert_only_generation_is_refused(cluster, cluster.url)
        assert "server_load" in http.get("/load").json()
        assert http.get(job).json()["status"] in ("queued", "in_progress")
        assert http.post(f"{cancelled}/cancel").json()["status"] == "cancelled"
        os.kill(victim, signal.SIGKILL)
        os.kill(survivor, signal.SIGCONT)
        # The result has not been fetched, so the daemon stays, with the last tokens in its metrics.
        cluster.wait_for(lambda: metric_total(cluster.url, "vllm:request_success_total"))
        assert cluster.wait_for(lambda: http.get(job).json()["usage"])["output_tokens"] == TOKENS
        assert stop_reason(cluster) == "drained"
        assert cluster.logged("rank_excluded") and not cluster.logged("requests_lost")


@pytest.mark.slow
def test_zero_timeout_fails_running_requests_at_once(tmp_path):
    flags = ("--data-parallel-size", "2", "--shutdown-timeout", "0", "--watchdog", "off")
    with (
        Cluster(tmp_path / "run", *flags, env=STORE_RESPONSES) as cluster,
        httpx.Client(base_url=cluster.url, timeout=60) as http,
    ):
        os.kill(cluster.pid(0), signal.SIGSTOP)
        start_job(http, TOKENS)
        with http.stream("POST", "/v1/completions", json={"prompt": "count", "stream": True}) as stream:
            cluster.wait_for(lambda: cluster.health()["in_flight"] == 2)
            cluster.process.terminate()
            *_, error, _ = filter(None, stream.iter_lines())
        assert_failed_by_stop(cluster, error)
        assert sum(lost["count"] for lost in cluster.logged("requests_lost")) == 2
        assert "Traceback" not in cluster.log


def terminate_all(main: int) -> None:
    """Send SIGTERM to every process, as `systemctl kill` does and Slurm may. The main process gets it last."""
    for pid in reversed(descendants(main)):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)


@pytest.mark.slow
def test_requests_complete_when_every_process_on_every_node_gets_sigterm(tmp_path: Path, socket_dir: Path) -> None:
    key = make_hosts_key(tmp_path / "hosts.pem")
    with socket.create_server(("127.0.0.1", 0)) as free:
        head = f"127.0.0.1:{free.getsockname()[1]}"
    arguments = ("--data-parallel-size", "2", "--tensor-parallel-size", "2", "--api-server-count", "2")
    arguments += ("--hosts-listen", head, "--hosts-key", str(key), "--local-ranks", "1", "--shutdown-timeout", "120")
    arguments += ("--host", "0.0.0.0")  # a worker node serves no clients of a head on loopback
    worker_port = find_free_ports(1)
    agent = Agent(socket_dir, key, "b", head, None, "agent", head, "--name", "b", "--ports", str(worker_port))
    try:
        with Cluster(socket_dir / "run", *arguments) as cluster, socket.socket() as late:
            ranks = [pid for row in cluster.health()["ranks"] for pid in row["pids"]]
            # A request whose body never arrives keeps the daemon running, however quickly the others finish.
            late.connect(("127.0.0.1", httpx.URL(cluster.url).port))
            late.sendall(b"POST /v1/completions HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 2\r\n\r\n")

            def stop() -> None:
                terminate_all(agent.process.pid)
                time.sleep(JOB_STOP_WINDOW_S / 4)
                terminate_all(cluster.process.pid)
                time.sleep(JOB_STOP_WINDOW_S + 0.5)

            assert_same(
                run_streams(cluster, STREAMS, TOKENS, stop, at_tokens=5 * len(STREAMS)), expected_streams(STREAMS)
            )
            assert proc.alive(ranks) == ranks
            for url in (cluster.url, f"http://127.0.0.1:{worker_port}"):
                assert_only_generation_is_refused(cluster, url)
                assert metric_total(url, "vllm:request_success_total") == len(STREAMS)
            late.close()
            assert cluster.process.wait(30) == 0
            assert agent.process.wait(20) == 0
            assert not cluster.logged("requests_lost")
    finally:
        agent.process.kill()


@pytest.mark.parametrize(("number", "servers"), [(signal.SIGKILL, "2"), (signal.SIGSTOP, "1")], ids=["dies", "hangs"])
def test_requests_complete_when_a_rank_is_lost_during_shutdown(
    tmp_path: Path, number: signal.Signals, servers: str
) -> None:
    arguments = ("--data-parallel-size", "2", "--api-server-count", servers, "--shutdown-timeout", "60")
    with Cluster(tmp_path / "run", *arguments, "--restore", "auto") as cluster:
        victim = cluster.pid(1)

        def stop_and_lose() -> None:
            cluster.process.terminate()
            cluster.wait_for(lambda: cluster.health()["status"] == "stopping")
            os.kill(victim, number)

        seen = run_streams(cluster, STREAMS, 3 * TOKENS, stop_and_lose, at_tokens=5 * len(STREAMS))
        assert_same(seen, expected_streams(STREAMS, 3 * TOKENS))
        assert stop_reason(cluster) not in (REASON_DRAIN_TIMEOUT, REASON_NOT_SERVING), "the requests drained"
        assert [event["members"] for event in cluster.logged("regrouping")] == [[0, 1], [0]]
        assert not cluster.logged("requests_lost")


@pytest.mark.parametrize("servers", ["1", "2"])
@pytest.mark.slow
def test_requests_complete_when_the_supervisor_dies_during_shutdown(tmp_path: Path, servers: str) -> None:
    arguments = ("--data-parallel-size", "2", "--api-server-count", servers, "--shutdown-timeout", "120")
    with Cluster(tmp_path / "run", *arguments) as cluster:
        supervisor = cluster.supervisor_pid

        def stop_and_lose() -> None:
            cluster.process.terminate()
            cluster.wait_for(lambda: cluster.health()["status"] == "stopping")
            os.kill(supervisor, signal.SIGKILL)

        seen = run_streams(cluster, STREAMS, 3 * TOKENS, stop_and_lose, at_tokens=5 * len(STREAMS))
        assert_same(seen, expected_streams(STREAMS, 3 * TOKENS))
        assert cluster.process.wait(60) == 0
        assert cluster.logged("supervisor_replaced")
        assert not cluster.logged("requests_lost")


@pytest.mark.parametrize("servers", ["1", "2"])
@pytest.mark.slow
def test_accepted_request_is_served_and_later_ones_are_refused(tmp_path: Path, servers: str) -> None:
    """A request may not have reached a rank yet: its body is late, as here, or it is being tokenized."""
    [right] = expected_streams(PROMPTS[:1])
    body = json.dumps({"prompt": right.prompt, "max_tokens": TOKENS, "temperature": 0}).encode()
    arguments = ("--data-parallel-size", "2", "--api-server-count", servers, "--shutdown-timeout", "60")
    with Cluster(tmp_path / "run", *arguments) as cluster:
        url = httpx.URL(cluster.url)

        def refusal(method, path):
            response = httpx.request(method, url.join(path))
            return response.json() if response.status_code == 503 else {}

        with socket.create_connection((url.host, url.port), timeout=90) as client, client.makefile("rb") as response:
            headers = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\nExpect: 100-continue"
            client.sendall(f"POST /v1/completions HTTP/1.1\r\nHost: {url.host}\r\n{headers}\r\n\r\n".encode())
            assert b" 100 " in response.readline() + response.readline(), "the server is reading the body"
            cluster.process.terminate()
            # The front end keeps accepting connections for a moment.
            reason = cluster.wait_for(lambda: (health := cluster.health())["status"] == "stopping" and health["reason"])
            cluster.wait_for(lambda: refusal("POST", "/v1/completions")["error"]["message"].endswith(reason))
            cluster.wait_for(lambda: refusal("GET", "/health")["status"] == "stopping")
            client.sendall(body)
            head, _, content = response.read().partition(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 200"), content
        assert json.loads(content)["choices"][0]["text"] == right.text

        assert cluster.process.wait(30) == 0


def long_request(cluster: Cluster, stream: bool, begun: Event) -> tuple[int, list[str]]:
    """Return the status and lines of a response that outlasts the shutdown timeout. Raise if it is truncated.

    `begun` is set when the head line arrives.
    """
    body = {"prompt": PROMPTS[0], "max_tokens": 1500, "temperature": 0, "ignore_eos": True, "stream": stream}
    with httpx.stream("POST", f"{cluster.url}/v1/completions", json=body, timeout=60) as response:
        lines = []
        for line in filter(None, response.iter_lines()):
            lines.append(line)
            begun.set()
        return response.status_code, lines


def test_requests_that_exceed_the_shutdown_timeout_fail_with_503(tmp_path: Path) -> None:
    arguments = ("--data-parallel-size", "2", "--shutdown-timeout", "3", "--max-model-len", "2048")
    with Cluster(tmp_path / "run", *arguments) as cluster, ThreadPoolExecutor() as clients:
        begun = Event()
        streamed, unstreamed = (
            clients.submit(long_request, cluster, *how) for how in ((True, begun), (False, Event()))
        )
        cluster.wait_for(lambda: cluster.health()["in_flight"] == 2)
        assert begun.wait(20)
        terminate_all(cluster.process.pid)
        status, lines = streamed.result(30)
        [error] = [line for line in lines if '"error"' in line]
        assert status == 200
        status, lines = unstreamed.result(30)
        assert status == 503
        assert_failed_by_stop(cluster, error, lines[0])
        [lost] = cluster.logged("requests_lost")
        assert lost["count"] == 2


@pytest.mark.parametrize("servers", ["1", "2"])
@pytest.mark.slow
def test_held_requests_fail_at_shutdown(tmp_path: Path, servers: str) -> None:
    """The daemon is stopped while too few ranks are left to serve."""
    arguments = ("--data-parallel-size", "2", "--survive-losses", "0", "--api-server-count", servers)
    with Cluster(tmp_path / "run", *arguments, "--hold-timeout", "600") as cluster, ThreadPoolExecutor() as clients:
        begun = Event()
        streamed = clients.submit(long_request, cluster, True, begun)
        assert begun.wait(60)
        cluster.kill(1)
        cluster.wait_for(lambda: cluster.health()["status"] == "unavailable")
        held = clients.submit(long_request, cluster, True, Event())
        cluster.wait_for(lambda: cluster.health()["in_flight"] == 2)
        cluster.process.terminate()
        status, lines = streamed.result(30)
        assert (status, lines[-1]) == (200, "data: [DONE]")
        status, held_lines = held.result(30)
        assert status == 503
        assert_failed_by_stop(cluster, lines[-2], held_lines[0])
        assert REASON_NOT_SERVING in lines[-2] and REASON_NOT_SERVING in held_lines[0]


@pytest.mark.parametrize("too_few", [True, False], ids=["too-few-ranks", "slow-recovery"])
@pytest.mark.slow
def test_stream_fails_when_no_recovery_can_finish_it(tmp_path: Path, too_few: bool) -> None:
    options = ("--survive-losses", "0", "--shutdown-timeout", "600") if too_few else ("--shutdown-timeout", "0.5")
    with Cluster(tmp_path / "run", "--data-parallel-size", "2", *options) as cluster, ThreadPoolExecutor() as clients:
        victim, other, begun = cluster.pid(1), cluster.pid(0), Event()
        streamed = clients.submit(long_request, cluster, True, begun)
        assert begun.wait(60)
        if too_few:
            cluster.process.terminate()
            cluster.wait_for(lambda: cluster.health()["status"] == "stopping")
            os.kill(victim, signal.SIGKILL)
        else:
            os.kill(other, signal.SIGSTOP)
            os.kill(victim, signal.SIGKILL)
            cluster.wait_for(lambda: cluster.logged("rank_excluded"))
            cluster.process.terminate()
        status, lines = streamed.result(60)
        assert (status, lines[-1]) == (200, "data: [DONE]")
        assert_failed_by_stop(cluster, lines[-2])
        assert not cluster.logged("hold_over"), "the stop failed the request, not the hold timeout"
        assert [lost["count"] for lost in cluster.logged("requests_lost")] == [1]


async def last_events(url: str, streams: int) -> list[str]:
    """Return the last event before `[DONE]` of each of many streams. Raise if one is truncated."""
    body = {"prompt": PROMPTS[0], "max_tokens": 1500, "temperature": 0, "ignore_eos": True, "stream": True}

    async def last(client: httpx.AsyncClient) -> str:
        async with client.stream("POST", f"{url}/v1/completions", json=body) as response:
            lines = [line async for line in response.aiter_lines() if line]
        assert lines[-1] == "data: [DONE]"
        return lines[-2]

    limits = httpx.Limits(max_connections=streams)
    async with httpx.AsyncClient(timeout=120, limits=limits) as client:
        return await asyncio.gather(*(last(client) for _ in range(streams)))


@pytest.mark.slow
def test_hundreds_of_streams_all_receive_the_error(tmp_path: Path) -> None:
    streams, arguments = 300, ("--data-parallel-size", "2", "--shutdown-timeout", "3", "--max-model-len", "2048")
    with Cluster(tmp_path / "run", *arguments) as cluster, ThreadPoolExecutor() as clients:
        ends = clients.submit(asyncio.run, last_events(cluster.url, streams))
        cluster.wait_for(lambda: cluster.health()["in_flight"] == streams)
        os.kill(cluster.process.pid, signal.SIGTERM)
        assert_failed_by_stop(cluster, *ends.result(60))
        assert "Traceback" not in cluster.log
