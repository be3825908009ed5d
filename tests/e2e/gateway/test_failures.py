"""Real processes die or fall silent under every kind of request, and the clients lose nothing."""

import asyncio
import contextlib
import signal
from functools import partial

import pytest

from bench.lib.ports import find_free_ports
from bench.lib.request_kinds import LONG_PROMPT
from tests.e2e.cluster import run_streams
from tests.e2e.gateway.conftest import processes_of, signal_all, start_daemon
from tests.e2e.gateway.sdk_load import KINDS, assert_same_responses, send_all
from tests.e2e.metrics import metric_total
from tests.e2e.service_manager import wait_until
from tests.support import proc
from tests.support.gateway import Gateway

MAX_BLOCK_TOKENS = 128

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

AT_CHUNKS = 5 * sum(kind.streamed for kind in KINDS)


@pytest.fixture(scope="module")
def expected(daemon):
    return asyncio.run(send_all(daemon.url))


def assert_nothing_is_lost(gateway, expected, fault, reason):
    assert_same_responses(asyncio.run(send_all(gateway.url, during=fault, at_chunks=AT_CHUNKS)), expected)
    assert gateway.count("requests_moved_total", reason=reason) > 0 == gateway.count("requests_lost_total")


def test_the_front_end_of_the_only_daemon_is_killed(daemon, expected, tmp_path):
    pids = daemon.reset().find_processes("front end")
    with Gateway(tmp_path, daemon.url, "--workers", "2") as gateway:
        assert_nothing_is_lost(gateway.wait_until_ready(), expected, lambda: signal_all(pids, signal.SIGKILL), "broken")
        assert "--gateway-key" not in gateway.log
    assert not daemon.events("requests_lost")


@pytest.mark.newer_vllm
def test_streams_survive_the_front_end_with_this_vllm(daemon, tmp_path):
    """Few and short, because the newer vLLM is slow on CPU."""
    kinds = [kind for kind in KINDS if kind.streamed and kind.name in ("greedy", "chat, logprobs", "message")]
    expected, pids = asyncio.run(send_all(daemon.reset().url, kinds)), daemon.find_processes("front end")
    with Gateway(tmp_path, daemon.url) as gateway:
        kill = partial(signal_all, pids, signal.SIGKILL)
        assert_same_responses(asyncio.run(send_all(gateway.wait_until_ready().url, kinds, kill, 15)), expected)
        assert gateway.count("requests_moved_total") > 0


def test_long_contexts_return_to_the_ranks_that_have_their_blocks(daemon, tmp_path):
    def count_computed():
        return metric_total(daemon.url, "elastic_moved_tokens_total")

    pids, salts = daemon.reset().find_processes("front end"), [{"cache_salt": str(number)} for number in range(4)]
    before = count_computed()
    with Gateway(tmp_path, daemon.url) as gateway:
        kill = partial(signal_all, pids, signal.SIGKILL)
        streams = run_streams(gateway.wait_until_ready(), [LONG_PROMPT] * len(salts), 400, kill, 400, salts)
        assert {stream.usage for stream in streams} == {400} and gateway.count("requests_moved_total") == len(salts)
    daemon.wait_for(lambda: daemon.health()["in_flight"] == 0)  # the same report has the token counts
    assert 0 < count_computed() - before <= len(salts) * MAX_BLOCK_TOKENS, "each has about 900 tokens"


def test_the_master_is_killed_and_the_daemon_restarted(expected, tmp_path, socket_dir):
    port = "--port", str(find_free_ports(1))
    with contextlib.ExitStack() as stack:
        first = stack.enter_context(start_daemon(socket_dir, "b", *port, free_port=False))

        def kill_and_restart():
            pids = processes_of(first)
            first.process.kill()
            wait_until(lambda: not proc.alive(pids), 60, "the daemon's processes have ended")
            stack.enter_context(start_daemon(socket_dir, "c", *port, free_port=False))

        with Gateway(tmp_path, first.url) as gateway:
            assert_nothing_is_lost(gateway.wait_until_ready(), expected, kill_and_restart, "broken")


def test_an_api_server_is_killed(expected, tmp_path, socket_dir):
    with start_daemon(socket_dir, "b", "--api-server-count", "2") as other, Gateway(tmp_path, other.url) as gateway:
        pids = other.find_processes("API server 0") + other.find_processes("API server 1")
        assert len(pids) == 2
        assert_nothing_is_lost(gateway.wait_until_ready(), expected, lambda: signal_all(pids, signal.SIGKILL), "broken")
        assert not other.events("requests_lost")


@pytest.mark.parametrize(("fault", "api_servers"), [("ranks", "2"), ("ranks", "1"), ("front end", "2")])
def test_streams_leave_a_daemon_that_answers_but_does_not_work(
    daemon, expected, tmp_path, socket_dir, fault, api_servers
):
    """Its ranks stay dead, or its front end is frozen. It would hold the requests for longer than the test may take."""
    flags = "--api-server-count", api_servers, "--hold-timeout", "3600"
    with start_daemon(socket_dir, "b", *flags) as other, Gateway(tmp_path, daemon.reset().url, other.url) as gateway:
        pids = [other.pid(0), other.pid(1)] if fault == "ranks" else other.find_processes(fault)
        cause = partial(signal_all, pids, signal.SIGKILL if fault == "ranks" else signal.SIGSTOP)
        try:
            assert_nothing_is_lost(gateway.wait_until_ready(2), expected, cause, "stalled")
        finally:
            signal_all(pids, signal.SIGCONT)
        assert not other.events("requests_lost")


@pytest.mark.parametrize(
    ("number", "reason"),
    [(signal.SIGKILL, "broken"), (signal.SIGSTOP, "silent")],
    ids=["killed", "silent"],
)
def test_one_of_two_daemons_fails(daemon, expected, tmp_path, socket_dir, number, reason):
    with start_daemon(socket_dir, "b") as other, Gateway(tmp_path, daemon.reset().url, other.url) as gateway:
        pids = processes_of(other)
        try:
            assert_nothing_is_lost(gateway.wait_until_ready(2), expected, lambda: signal_all(pids, number), reason)
        finally:
            signal_all(pids, signal.SIGKILL)


def test_a_daemon_dies_and_then_the_front_end_of_the_other(daemon, expected, tmp_path, socket_dir):
    with start_daemon(socket_dir, "b") as other, Gateway(tmp_path, daemon.reset().url, other.url) as gateway:
        pids, front_end = processes_of(other), daemon.find_processes("front end")

        def kill_both():
            signal_all(pids, signal.SIGKILL)
            daemon.wait_for(lambda: gateway.count("requests_moved_total") and not gateway.count("requests_held"))
            signal_all(front_end, signal.SIGKILL)

        assert_nothing_is_lost(gateway.wait_until_ready(2), expected, kill_both, "broken")


def test_a_stopping_daemon_hands_its_streams_over(daemon, expected, tmp_path, socket_dir):
    with start_daemon(socket_dir, "b") as other, Gateway(tmp_path, daemon.reset().url, other.url) as gateway:
        assert_nothing_is_lost(gateway.wait_until_ready(2), expected, other.process.terminate, "stopping")
        assert other.process.wait(60) == 0
