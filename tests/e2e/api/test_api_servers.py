"""Several API server processes that share one request ledger."""

import contextlib
import os
import signal
from collections.abc import Iterator

import httpx
import pytest

from tests.e2e.cluster import PROMPTS, TOKENS, Cluster, assert_correct_output
from tests.e2e.metrics import metric_total
from tests.support import proc
from tests.support.messages import numbers_in

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

SERVERS = 3
MOST_REQUESTS = 20
GENERATED = "vllm:generation_tokens_total"
OPTIONS = ("--data-parallel-size", "2", "--api-server-count", str(SERVERS), "--restore", "auto")
LONG_SHUTDOWN = ("--shutdown-timeout", "600")
"""On a busy machine a stream takes longer than the default 5 s, because CPU ranks run at low priority."""


@pytest.fixture(scope="module")
def settings(tmp_path_factory):
    file = tmp_path_factory.mktemp("settings") / "daemon.toml"
    file.write_text("max-waiting = 64")
    return file


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory, settings) -> Iterator[Cluster]:
    limits = ("--config", str(settings), "--max-num-queued-reqs", str(MOST_REQUESTS))
    with Cluster(tmp_path_factory.mktemp("api") / "run", *OPTIONS, *LONG_SHUTDOWN, *limits) as running:
        yield running


@pytest.fixture
def cluster(shared: Cluster) -> Cluster:
    """The shared daemon, once it is idle and has replaced what another test killed."""
    shared.wait_for(lambda: len(servers(shared)) == SERVERS, 60)
    shared.wait_until_ok()
    shared.wait_for(lambda: shared.active() == [0, 1] and shared.health()["in_flight"] == 0, 60)
    return shared


@pytest.fixture
def reloaded(cluster: Cluster, settings) -> Iterator[None]:
    """Lower `max-waiting` to 48 for one test."""

    def reload(text):
        before = len(cluster.events("reloaded"))
        settings.write_text(text)
        cluster.process.send_signal(signal.SIGHUP)
        cluster.wait_for(lambda: any(event["applied"] for event in cluster.events("reloaded")[before:]))

    original = settings.read_text()
    reload("max-waiting = 48")
    yield
    reload(original)


def servers(cluster: Cluster) -> list[int]:
    return [pid for number in range(SERVERS) for pid in cluster.find_processes(f"API server {number}")]


def kill_and_wait_for_replacement(cluster, pid):
    before = len(cluster.logged("api_server_replaced"))
    os.kill(pid, signal.SIGKILL)
    cluster.wait_for(lambda: len(cluster.logged("api_server_replaced")) > before)


@contextlib.contextmanager
def long_stream(cluster, tokens):
    """Yield the remaining lines of a stream that has started."""
    body = {"model": "tiny-moe", "prompt": "copy 1 2 3", "max_tokens": tokens, "ignore_eos": True, "stream": True}
    with httpx.stream("POST", f"{cluster.url}/v1/completions", json=body, timeout=60) as response:
        lines = response.iter_lines()
        assert next(lines).startswith("data: ")
        yield lines


def is_truncated(lines):
    try:
        return "data: [DONE]" not in list(lines)
    except httpx.TransportError:
        return True


@pytest.mark.newer_vllm
def test_rank_kill_is_invisible_to_clients_of_all_servers(cluster: Cluster) -> None:
    assert len(servers(cluster)) == SERVERS
    tokens = metric_total(cluster.url, GENERATED)
    assert_correct_output(cluster, lambda: cluster.kill(0), prompts=PROMPTS)
    assert metric_total(cluster.url, GENERATED) - tokens == len(PROMPTS) * TOKENS, "summed over all servers"


def test_request_is_aborted_when_its_client_disconnects(cluster: Cluster) -> None:
    with long_stream(cluster, 1900) as lines:
        cluster.wait_for(lambda: cluster.health()["in_flight"] == 1)
        lines.close()
    cluster.wait_for(lambda: cluster.health()["in_flight"] == 0)


def test_batch_larger_than_the_shared_queue_is_refused(cluster: Cluster) -> None:
    with httpx.Client(base_url=cluster.url, timeout=30) as client:
        response = client.post("/v1/completions", json={"model": "tiny-moe", "prompt": ["a"] * 65, "max_tokens": 1})
        assert response.status_code == 400
        assert {64, 65} <= set(numbers_in(response.json()["error"]["message"]))


@pytest.mark.newer_vllm(slow=True)
def test_vllm_request_limit_applies_across_servers(cluster):
    body = {"model": "tiny-moe", "prompt": "a", "max_tokens": 1}
    with contextlib.ExitStack() as clients:
        streams = [clients.enter_context(long_stream(cluster, 1900)) for _ in range(MOST_REQUESTS)]
        assert httpx.post(f"{cluster.url}/v1/completions", json=body, timeout=30).status_code == 503
        streams[0].close()
        cluster.wait_for(lambda: httpx.post(f"{cluster.url}/v1/completions", json=body, timeout=30).is_success)


def test_other_servers_continue_when_one_dies(cluster: Cluster) -> None:
    before, front_end = servers(cluster), cluster.find_processes("front end")
    losses, replaced = len(cluster.events("requests_lost")), len(cluster.logged("api_server_replaced"))
    total = cluster.control("/totals").json()["requests"]["lost"]
    with contextlib.ExitStack() as clients:
        streams = [clients.enter_context(long_stream(cluster, 500)) for _ in range(4 * SERVERS)]
        succeeded = metric_total(cluster.url, "vllm:request_success_total")
        os.kill(before[0], signal.SIGKILL)
        [lost] = cluster.wait_for(lambda: cluster.events("requests_lost")[losses:])
        after = metric_total(cluster.url, "vllm:request_success_total")
        assert after >= succeeded, "Prometheus would read a decrease as a counter reset"
        assert 0 < lost["count"] == sum(map(is_truncated, streams)) < len(streams)
    assert cluster.control("/totals").json()["requests"]["lost"] == total + lost["count"], "counted before any recovery"
    assert_correct_output(cluster)
    assert cluster.find_processes("front end") == front_end
    cluster.wait_for(lambda: len(cluster.logged("api_server_replaced")) > replaced)


def test_sighup_to_all_processes_kills_none(cluster):
    """Like `systemctl kill -s HUP`. The supervisor is signalled last, so its reload follows all other signals."""
    supervisor, reloads = cluster.supervisor_pid, len(cluster.events("reloaded"))
    # NVML children are short-lived.
    others = {pid for pid in cluster.descendants() if "watchdog.nvml.child_main" not in proc.read(pid, "cmdline")}
    others.remove(supervisor)
    for pid in (*others, supervisor):
        os.kill(pid, signal.SIGHUP)
    cluster.wait_for(lambda: len(cluster.events("reloaded")) > reloads)
    assert_correct_output(cluster, max_tokens=5)
    assert others <= set(cluster.descendants())


def test_replacement_servers_use_the_reloaded_settings(cluster, reloaded):
    before, front_end = servers(cluster), cluster.find_processes("front end")
    tokens = metric_total(cluster.url, GENERATED)
    for pid in before:
        kill_and_wait_for_replacement(cluster, pid)
    assert len(servers(cluster)) == SERVERS and not set(servers(cluster)) & set(before)
    response = httpx.post(f"{cluster.url}/v1/completions", json={"model": "tiny-moe", "prompt": ["a"] * 49})
    assert {48, 49} <= set(numbers_in(response.json()["error"]["message"]))
    assert_correct_output(cluster, lambda: cluster.kill(1), prompts=PROMPTS)
    assert metric_total(cluster.url, GENERATED) - tokens == len(PROMPTS) * TOKENS
    assert cluster.find_processes("front end") == front_end


def test_front_end_restarts_when_all_servers_die(cluster):
    ranks, before, lost = [cluster.pid(rank) for rank in (0, 1)], servers(cluster), cluster.events("requests_lost")
    [front_end], [zygote] = cluster.find_processes("front end"), cluster.find_processes("zygote")
    os.kill(zygote, signal.SIGSTOP)  # so that no replacement starts before the last server has died
    try:
        for pid in before:
            os.kill(pid, signal.SIGKILL)
        cluster.wait_for(lambda: not proc.alive([front_end]))
    finally:
        os.kill(zygote, signal.SIGCONT)
    cluster.wait_for(lambda: len(new := servers(cluster)) == SERVERS and not set(new) & set(before), 60)
    cluster.wait_until_ok()
    assert_correct_output(cluster)
    assert [cluster.pid(rank) for rank in (0, 1)] == ranks, "ranks keep running"
    assert cluster.events("requests_lost") == lost, "no request was in flight"


def test_stop_lets_running_requests_finish(tmp_path_factory: pytest.TempPathFactory) -> None:
    with Cluster(tmp_path_factory.mktemp("stop") / "run", *OPTIONS, *LONG_SHUTDOWN) as cluster:
        kill_and_wait_for_replacement(cluster, servers(cluster)[0])
        assert_correct_output(cluster, cluster.process.terminate)
        assert cluster.process.wait(30) == 0, "it exits after the last request, not at the timeout"
        assert not cluster.logged("requests_lost")
