"""An agent that starts before its network is up."""

import errno
import os
import subprocess
import sys
from unittest.mock import Mock

import pytest

from elastic_daemon.cli.commands import agent
from elastic_daemon.multinode.rank_proxy import HeadAddress
from watchdog.system.sd_notify import NotifyConfig, SystemdNotifier


@pytest.mark.parametrize("number", [errno.EADDRNOTAVAIL, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH])
def test_an_agent_waits_for_a_route(monkeypatch, number):
    error = OSError(number, os.strerror(number))
    monkeypatch.setattr(agent, "get_source_address", Mock(side_effect=[error, error, "10.0.0.2"]))
    monkeypatch.setattr(agent, "RESOLVE_RETRY_S", 0.0)
    monkeypatch.setattr(agent.signal, "signal", lambda *_: None)
    told = []
    notifier = SystemdNotifier(NotifyConfig("/nowhere"), lambda **fields: told.append(fields))
    assert agent._wait_for_local_address(HeadAddress("10.0.0.1", 7700), notifier) == "10.0.0.2"
    assert told[0]["STATUS"] == f"waiting for the first host (10.0.0.1: {error.strerror})"


HUNG_UP_WHILE_IT_WAITS = """
import errno, signal
from elastic_daemon.cli.commands import agent as agent_command
from elastic_daemon.multinode.rank_proxy import HeadAddress
from watchdog.system.sd_notify import SystemdNotifier, NotifyConfig

def towards(*_):
    agent_command.get_source_address = lambda *_: "10.0.0.2"
    signal.raise_signal(signal.SIGHUP)
    raise OSError(errno.ENETUNREACH, "not yet")

signal.signal(signal.SIGHUP, signal.SIG_DFL)
agent_command.get_source_address, agent_command.RESOLVE_RETRY_S = towards, 0.0
notifier = SystemdNotifier(NotifyConfig("/nowhere"), lambda **_: None)
print(agent_command._wait_for_local_address(HeadAddress("10.0.0.1", 7700), notifier))
"""


def test_an_order_to_reload_does_not_end_the_wait():
    command = [sys.executable, "-c", HUNG_UP_WHILE_IT_WAITS]
    done = subprocess.run(command, capture_output=True, text=True, start_new_session=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines()[-1] == "10.0.0.2"
