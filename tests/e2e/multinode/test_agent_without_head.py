"""Signals to an agent whose head node is unreachable."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.e2e.service_manager import wait_until
from tests.support.certificates import make_hosts_key

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


@pytest.fixture
def agent(socket_dir: Path) -> Iterator[subprocess.Popen[str]]:
    """An agent whose log has been read up to its first failed connection attempt."""
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        command = [sys.executable, "-m", "elastic_daemon.cli", "agent", f"127.0.0.1:{refusing.getsockname()[1]}"]
        command += ["--hosts-key", str(make_hosts_key(socket_dir / "k.pem")), "--runtime-dir", str(socket_dir / "b")]
        environ = {**os.environ, "ELASTIC_LOG_LEVEL": "info"}
        with subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=environ, start_new_session=True
        ) as process:
            try:
                assert any("head_unreachable" in line for line in process.stdout)
                yield process
            finally:
                process.kill()


def test_agent_stops_when_its_log_pipe_is_closed(agent: subprocess.Popen[str]) -> None:
    agent.stdout.close()
    agent.terminate()
    assert agent.wait(60) == 0


def test_agent_survives_sighup_and_restarts_its_log_relay(agent: subprocess.Popen[str]) -> None:
    def relays() -> list[psutil.Process]:
        living = (one for one in psutil.Process(agent.pid).children() if one.status() != psutil.STATUS_ZOMBIE)
        return [one for one in living if "watchdog.log_relay" in one.cmdline()]

    agent.send_signal(signal.SIGHUP)
    [relay] = relays()
    relay.kill()
    wait_until(lambda: set(relays()) - {relay}, 60, "a new log relay")
    agent.terminate()
    assert agent.wait(60) == 0
