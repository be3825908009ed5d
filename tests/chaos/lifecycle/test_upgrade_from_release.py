"""Upgrading from the last release: its state is read, and its agents are told why they cannot join."""

import socket

import pytest

from tests.e2e.agent import Agent
from tests.e2e.cluster import Cluster, assert_correct_output
from tests.support import fork_server, released
from tests.support.certificates import make_hosts_key

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


def test_state_of_the_release_is_read(tmp_path):
    installed = released.unpack_release(tmp_path / "release")
    flags = ("--data-parallel-size", "3", "--state-dir", str(tmp_path / "state"), "--restore", "auto")
    control = ("--runtime-dir", str(tmp_path / "run"))

    with Cluster(tmp_path / "run", *flags, env=released.source_environment(installed), warm=False) as old:
        assert fork_server.run("elastic_daemon.cli", "scale", "2", *control, timeout_s=90)[0] == 0
    assert old.process.returncode == 0

    with Cluster(tmp_path / "run", *flags) as new:
        assert new.health()["data_parallel_size"] == {"active": 2, "target": 2}
        assert_correct_output(new)


def test_agent_of_the_release_is_told_why_it_is_rejected(tmp_path):
    environment = released.source_environment(released.unpack_release(tmp_path / "release"))
    with socket.create_server(("127.0.0.1", 0)) as free:
        head = f"127.0.0.1:{free.getsockname()[1]}"
    key = make_hosts_key(tmp_path / "hosts.pem")
    flags = ("--data-parallel-size", "1", "--max-ranks", "2", "--local-ranks", "1")
    with Cluster(tmp_path / "run", *flags, "--hosts-listen", head, "--hosts-key", str(key)) as cluster:
        agent = Agent(tmp_path, key, "b", head, env=environment, warm=False)
        try:
            assert agent.process.wait(90) != 0
        finally:
            agent.process.kill()
        [refused] = cluster.events("host_refused")
        assert refused["reason"] in agent.log.read_text()
