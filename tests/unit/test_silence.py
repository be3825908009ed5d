"""A process hangs when it has said nothing for a time in which somebody listened."""

from __future__ import annotations

from elastic_daemon.host.silence import HUNG_S, Silence


def found_at(looks, heard=()):
    silence, found = Silence(), []
    for now in looks:
        if now in heard:
            silence.end()
        if silence.is_too_long(now, HUNG_S):
            found.append(now)
    return found


def test_it_is_found_once_for_each_time():
    assert found_at(range(150)) == [HUNG_S, 2 * HUNG_S]


def test_a_word_begins_the_time_anew():
    assert not found_at(range(150), heard=(50, 100))


def test_a_pause_of_the_whole_daemon_does_not_count():
    assert not found_at([0, 1, 3600, 3601])
