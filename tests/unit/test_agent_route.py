"""An agent that starts before its network is up."""

import errno
import os
import subprocess
import sys
from unittest.mock import Mock

import pytest

from elastic_daemon.cli import agent_command
from elastic_daemon.host.links.gates import FirstHost
from watchdog.notify import Notifier, Supervision


@pytest.mark.parametrize("number", [errno.EADDRNOTAVAIL, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH])
def test_an_agent_waits_for_a_route(monkeypatch, number):
    error = OSError(number, os.strerror(number))
    monkeypatch.setattr(agent_command, "own_address_towards", Mock(side_effect=[error, error, "10.0.0.2"]))
    monkeypatch.setattr(agent_command, "NAME_S", 0.0)
    monkeypatch.setattr(agent_command.signal, "signal", lambda *_: None)
    told = []
    notifier = Notifier(Supervision("/nowhere"), lambda **fields: told.append(fields))
    assert agent_command._address_towards(FirstHost("10.0.0.1", 7700), notifier) == "10.0.0.2"
    assert told[0]["STATUS"] == f"waiting for the first host (10.0.0.1: {error.strerror})"


HUNG_UP_WHILE_IT_WAITS = """
import errno, signal
from elastic_daemon.cli import agent_command
from elastic_daemon.host.links.gates import FirstHost
from watchdog.notify import Notifier, Supervision

def towards(*_):
    agent_command.own_address_towards = lambda *_: "10.0.0.2"
    signal.raise_signal(signal.SIGHUP)
    raise OSError(errno.ENETUNREACH, "not yet")

signal.signal(signal.SIGHUP, signal.SIG_DFL)
agent_command.own_address_towards, agent_command.NAME_S = towards, 0.0
print(agent_command._address_towards(FirstHost("10.0.0.1", 7700), Notifier(Supervision("/nowhere"), lambda **_: None)))
"""


def test_an_order_to_reload_does_not_end_the_wait():
    command = [sys.executable, "-c", HUNG_UP_WHILE_IT_WAITS]
    done = subprocess.run(command, capture_output=True, text=True, start_new_session=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines()[-1] == "10.0.0.2"
