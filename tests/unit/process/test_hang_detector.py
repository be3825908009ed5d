"""A process hangs when it has said nothing for a time in which somebody listened."""

from __future__ import annotations

from elastic_daemon.process.hang_detector import HANG_TIMEOUT_S, HangDetector


def found_at(looks, heard=()):
    silence, found = HangDetector(), []
    for now in looks:
        if now in heard:
            silence.reset()
        if silence.check_hung(now, HANG_TIMEOUT_S):
            found.append(now)
    return found


def test_it_is_found_once_for_each_time():
    assert found_at(range(150)) == [HANG_TIMEOUT_S, 2 * HANG_TIMEOUT_S]


def test_a_word_begins_the_time_anew():
    assert not found_at(range(150), heard=(50, 100))


def test_a_pause_of_the_whole_daemon_does_not_count():
    assert not found_at([0, 1, 3600, 3601])
