"""An agent that starts before its network is up."""

import errno
import os
import subprocess
import sys
from unittest.mock import Mock

import pytest

from elastic_daemon.cli.commands import agent
from elastic_daemon.cluster.rank_proxy import HeadAddress
from watchdog.system.sd_notify import NotifyConfig, SystemdNotifier


@pytest.mark.parametrize("code", [errno.EADDRNOTAVAIL, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH])
def test_agent_waits_for_a_route(monkeypatch, code):
    error = OSError(code, os.strerror(code))
    monkeypatch.setattr(agent, "get_source_address", Mock(side_effect=[error, error, "10.0.0.2"]))
    monkeypatch.setattr(agent, "RESOLVE_RETRY_S", 0.0)
    monkeypatch.setattr(agent.signal, "signal", lambda *_: None)
    notifications = []
    notifier = SystemdNotifier(NotifyConfig("/nowhere"), lambda **fields: notifications.append(fields))
    assert agent._wait_for_local_address(HeadAddress("10.0.0.1", 7700), notifier) == "10.0.0.2"
    assert f"10.0.0.1: {error.strerror}" in notifications[0]["STATUS"]


SIGHUP_DURING_WAIT = """
import errno, signal
from elastic_daemon.cli.commands import agent
from elastic_daemon.cluster.rank_proxy import HeadAddress
from watchdog.system.sd_notify import SystemdNotifier, NotifyConfig

def fail_once(*_):
    agent.get_source_address = lambda *_: "10.0.0.2"
    signal.raise_signal(signal.SIGHUP)
    raise OSError(errno.ENETUNREACH, "not yet")

signal.signal(signal.SIGHUP, signal.SIG_DFL)
agent.get_source_address, agent.RESOLVE_RETRY_S = fail_once, 0.0
notifier = SystemdNotifier(NotifyConfig("/nowhere"), lambda **_: None)
print(agent._wait_for_local_address(HeadAddress("10.0.0.1", 7700), notifier))
"""


def test_sighup_does_not_interrupt_the_wait():
    command = [sys.executable, "-c", SIGHUP_DURING_WAIT]
    result = subprocess.run(command, capture_output=True, text=True, start_new_session=True, timeout=60, check=False)
    assert result.returncode == 0, result.stderr
    assert result.stdout.splitlines()[-1] == "10.0.0.2"
