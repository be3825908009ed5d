"""A full queue and an outage, with priorities and two API servers. The tests share a daemon and run in order."""

import contextlib
import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor, as_completed

import httpx
import pytest

from tests.e2e.cluster import Cluster

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.newer_vllm]

MAX_WAITING = 4
OPTIONS = (
    *("--data-parallel-size", "2", "--survive-losses", "0", "--watchdog", "off", "--api-server-count", "2"),
    *("--max-waiting", str(MAX_WAITING), "--scheduling-policy", "priority", "--sse-keep-alive-interval", "1"),
    *("--enable-request-id-headers", "--enable-scale-out", "--max-num-seqs", "2"),
)
MESSAGES = {"model": "tiny-moe", "max_tokens": 4, "messages": [{"role": "user", "content": "add 1 + 2"}]}
BODIES = {
    "/v1/completions": {"prompt": "add 1 + 2 =", "max_tokens": 4},
    "/v1/chat/completions": MESSAGES,
    "/v1/messages": MESSAGES,
    "/v1/responses": {"input": "add 1 + 2", "max_output_tokens": 4},
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("gates") / "run", *OPTIONS) as running:
        yield running


def post(cluster, path, body, priority=0):
    headers = {"X-Request-Id": "mine", "X-Vllm-Priority": str(priority)}
    return httpx.post(cluster.url + path, json=body, headers=headers, timeout=120)


@contextlib.contextmanager
def waiting_streams(cluster, priority):
    """Fill the queue with one stream per route, and yield the lines that follow each one's first comment."""
    with contextlib.ExitStack() as stack:
        http = stack.enter_context(httpx.Client(base_url=cluster.url, timeout=120))
        streams, headers = {}, {"X-Vllm-Priority": str(priority)}
        for path, body in BODIES.items():
            response = stack.enter_context(http.stream("POST", path, json=body | {"stream": True}, headers=headers))
            assert response.status_code == 200 and response.headers["x-request-id"]
            streams[path] = response.iter_lines()
            assert ": keep-alive" in streams[path]
        yield streams


@contextlib.contextmanager
def paused_ranks(cluster):
    pids = [cluster.pid(rank) for rank in range(2)]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def last_event(lines):
    return json.loads([line for line in lines if line.startswith("data: {")][-1].removeprefix("data: "))


def assert_only_generation_is_rejected(cluster, priority):
    tokens = post(cluster, "/tokenize", {"prompt": "add 1 + 2 ="}).json()["tokens"]
    rendered = {path: post(cluster, f"{path}/render", body) for path, body in BODIES.items()}
    assert [response.status_code for response in rendered.values()] == [200] * 4
    assert rendered["/v1/completions"].json()[0]["token_ids"] == tokens
    assert post(cluster, "/v1/responses/resp_1/cancel", {}).status_code == 404
    assert post(cluster, "/unknown", {}).status_code == 404
    rejected = post(cluster, "/v1/messages", MESSAGES, priority)
    assert (rejected.status_code, rejected.headers["x-request-id"], rejected.json()["type"]) == (503, "mine", "error")


def test_request_overtakes_a_batch_that_has_every_slot(cluster):
    batch = {"prompt": "add 1 + 2 =", "n": 4, "max_tokens": 2000, "ignore_eos": True, "stream": True}
    with httpx.stream("POST", f"{cluster.url}/v1/completions", json=batch, timeout=120) as response:
        lines, started = response.iter_lines(), set()
        while len(started) < batch["n"]:
            if (line := next(lines)).startswith("data: {"):
                started.add(last_event([line])["choices"][0]["index"])
        assert post(cluster, "/v1/completions", BODIES["/v1/completions"]).is_success
        cluster.wait_for(lambda: count_in_flight(cluster) == batch["n"])
    cluster.wait_for(lambda: count_in_flight(cluster) == 0)


def count_in_flight(cluster):
    gauges = ("vllm:num_requests_running{", "vllm:num_requests_waiting{")
    lines = httpx.get(f"{cluster.url}/metrics", timeout=120).text.splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(gauges))


def test_urgent_requests_displace_queued_ones(cluster):
    batch = {"prompt": ["add 1 + 2 ="] * 2, "max_tokens": 4}  # a larger one would count as only half of the queue
    with ThreadPoolExecutor() as clients:
        with paused_ranks(cluster), waiting_streams(cluster, 10) as streams:
            assert_only_generation_is_rejected(cluster, 10)
            assert post(cluster, "/v1/completions", batch | {"model": "unknown"}, -1).status_code == 404
            assert all(": keep-alive" in lines for lines in streams.values()), "an invalid request displaces nothing"
            displacing = [clients.submit(post, cluster, "/v1/completions", batch, 5) for _ in range(2)]
            assert all("error" in last_event(lines) for lines in streams.values())
            urgent = [clients.submit(post, cluster, "/v1/completions", batch, -1) for _ in range(2)]
            for displaced in displacing:
                assert (displaced.result().status_code, displaced.result().headers["retry-after"]) == (503, "5")
        assert [len(one.result().json()["choices"]) for one in urgent] == [2, 2]
    cluster.wait_for(lambda: cluster.control("/totals").json()["requests"]["refused"] == 7)
    assert cluster.control("/totals").json()["requests"]["lost"] == 0


def test_supervisor_rejects_in_the_same_format(cluster):
    with ThreadPoolExecutor(MAX_WAITING + 1) as clients:
        with cluster.without_front_end():
            posts = [clients.submit(post, cluster, "/v1/messages", MESSAGES) for _ in range(MAX_WAITING + 1)]
            rejected = next(as_completed(posts)).result()
        assert sorted(held.result().status_code for held in posts) == [200] * MAX_WAITING + [503]
    assert (rejected.status_code, rejected.headers["x-request-id"], rejected.json()["type"]) == (503, "mine", "error")
    cluster.wait_until_ok()


def test_held_streams_get_comments_and_error_events(cluster):
    cluster.kill(1)
    cluster.wait_for(lambda: cluster.health()["status"] == "unavailable")
    with waiting_streams(cluster, 0) as streams:
        assert_only_generation_is_rejected(cluster, 0)
        cluster.process.terminate()
        assert all("error" in last_event(lines) for lines in streams.values())
