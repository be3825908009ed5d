"""SIGHUP handling of an agent that was started in a terminal."""

import asyncio
import signal
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from elastic_daemon.cli.commands import agent as agent_command
from elastic_daemon.head.supervisor.reload import HANGUP_WINDOW_S

TIMEOUT_S = 30


@pytest.fixture(autouse=True)
def handlers():
    before = {sig: signal.getsignal(sig) for sig in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1)}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.parametrize(
    ("inherited", "closed_for_s", "stops"),
    [
        pytest.param(signal.SIG_DFL, None, False, id="terminal open"),
        pytest.param(signal.SIG_DFL, 0.0, True, id="terminal closes"),
        pytest.param(signal.SIG_IGN, 0.0, False, id="terminal closes under nohup"),
        pytest.param(signal.SIG_DFL, 10 * HANGUP_WINDOW_S, False, id="terminal closed long ago"),
    ],
)
def test_only_sighup_from_a_closing_terminal_stops_the_agent(monkeypatch, inherited, closed_for_s, stops):
    state = SimpleNamespace(now=100.0, has_terminal=True)
    missed, handled = asyncio.Event(), asyncio.Event()

    def has_terminal():
        if not state.has_terminal:
            missed.set()
        return state.has_terminal

    async def run():
        state.has_terminal = closed_for_s is None
        if closed_for_s:  # without a signal, as for a job that its shell has disowned
            await asyncio.wait_for(missed.wait(), TIMEOUT_S)
            state.now += closed_for_s
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, handled.set)
        signal.raise_signal(signal.SIGHUP)
        signal.raise_signal(signal.SIGUSR1)  # the loop handles signals in the sequence of their arrival
        await asyncio.wait_for(handled.wait(), TIMEOUT_S)

    agent = Mock(run=run)
    monkeypatch.setattr(agent_command, "Agent", lambda *_: agent)
    monkeypatch.setattr(agent_command, "has_controlling_terminal", has_terminal)
    monkeypatch.setattr(agent_command, "time", SimpleNamespace(monotonic=lambda: state.now))
    signal.signal(signal.SIGHUP, inherited)
    asyncio.run(agent_command._run_agent_loop(*(Mock() for _ in range(6))))
    assert agent.stop.called == stops
