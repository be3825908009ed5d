"""Telling a SIGHUP that requests a reload from one sent by a closing terminal."""

import pytest

from elastic_daemon.head.supervisor.reload import HANGUP_WINDOW_S, TerminalMonitor


class Session:
    attached = True

    def has_terminal(self) -> bool:
        return self.attached


def start(*, attached: bool = True, ignored: bool = False) -> tuple[Session, TerminalMonitor]:
    session = Session()
    session.attached = attached
    return session, TerminalMonitor(session.has_terminal, sighup_ignored=ignored)


def test_sighup_from_a_closing_terminal() -> None:
    session, terminal = start()
    assert not terminal.has_closed(10.0), "this is a reload request"
    session.attached = False
    assert terminal.has_closed(20.0)


def test_terminal_lost_shortly_before_the_sighup() -> None:
    session, terminal = start()
    session.attached = False
    terminal.poll(20.0)
    assert terminal.has_closed(20.0 + HANGUP_WINDOW_S)


def test_sighup_long_after_logout_is_a_reload() -> None:
    session, terminal = start()
    session.attached = False
    for second in range(20, 30):
        terminal.poll(float(second))
    assert not terminal.has_closed(30.0)


@pytest.mark.parametrize(("attached", "ignored"), [(False, False), (True, True)], ids=["no terminal", "nohup"])
def test_sighup_is_a_reload_without_a_terminal_or_under_nohup(attached: bool, ignored: bool) -> None:
    session, terminal = start(attached=attached, ignored=ignored)
    session.attached = False
    assert not terminal.has_closed(5.0)
