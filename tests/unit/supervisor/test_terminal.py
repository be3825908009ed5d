"""Whether a SIGHUP is an order to reload or the end of the terminal that the daemon was started in."""

from __future__ import annotations

import pytest

from elastic_daemon.supervisor.reload import HANGUP_WINDOW_S, TerminalMonitor


class Session:
    there = True

    def has_terminal(self) -> bool:
        return self.there


def started(*, there: bool = True, ignored: bool = False) -> tuple[Session, TerminalMonitor]:
    session = Session()
    session.there = there
    return session, TerminalMonitor(session.has_terminal, sighup_ignored=ignored)


def test_a_terminal_that_closes_ends_the_daemon_that_was_started_in_it() -> None:
    session, terminal = started()
    assert not terminal.has_closed(10.0), "somebody asks for a reload"
    session.there = False
    assert terminal.has_closed(20.0)


def test_the_control_loop_may_have_noticed_it_a_moment_before() -> None:
    session, terminal = started()
    session.there = False
    terminal.poll(20.0)
    assert terminal.has_closed(20.0 + HANGUP_WINDOW_S)


def test_long_after_a_logout_it_is_an_order() -> None:
    session, terminal = started()
    session.there = False
    for second in range(20, 30):
        terminal.poll(float(second))
    assert not terminal.has_closed(30.0)


@pytest.mark.parametrize(("there", "ignored"), [(False, False), (True, True)], ids=["no terminal", "nohup"])
def test_who_does_not_depend_on_a_terminal_only_reloads(there: bool, ignored: bool) -> None:
    session, terminal = started(there=there, ignored=ignored)
    session.there = False
    assert not terminal.has_closed(5.0)
