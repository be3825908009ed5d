"""A record outlives the process that writes it, also one that is killed on the way."""

from __future__ import annotations

import os
import signal

import pytest

from elastic_daemon.process import shared_memory
from elastic_daemon.process.shared_memory import SharedRecord


def test_the_last_whole_record_is_there_for_all_forks() -> None:
    record = SharedRecord()
    assert record.read() is None
    for written in (b"first", b"", b"x" * 100_000, b"last"):
        if (child := os.fork()) == 0:
            record.write(written)
            os.kill(os.getpid(), signal.SIGKILL)
        os.waitpid(child, 0)
        assert record.read() == written


def test_a_record_that_is_cut_off_changes_nothing() -> None:
    record = SharedRecord()
    record.write(b"whole")
    if (child := os.fork()) == 0:
        with pytest.MonkeyPatch.context() as patch:
            # It dies with the first half written.
            patch.setattr(shared_memory, "_slot_offset", lambda place: os.kill(os.getpid(), signal.SIGKILL))
            record.write(b"another")
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL
    assert record.read() == b"whole"


def test_a_record_that_is_too_large_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_memory, "MAX_RECORD_BYTES", 10)
    record = SharedRecord()
    record.write(b"whole")
    with pytest.raises(ValueError, match="room for 10"):
        record.write(b"x" * 11)
    assert record.read() == b"whole"
