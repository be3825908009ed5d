"""The shared record survives its writer, even one that is killed during a write."""

import os
import signal

import pytest

from elastic_daemon.node.runtime import shared_memory
from elastic_daemon.node.runtime.shared_memory import SharedRecord


def test_last_record_is_visible_across_forks() -> None:
    record = SharedRecord()
    assert record.read() is None
    for written in (b"first", b"", b"x" * 100_000, b"last"):
        if (child := os.fork()) == 0:
            record.write(written)
            os.kill(os.getpid(), signal.SIGKILL)
        os.waitpid(child, 0)
        assert record.read() == written


def test_interrupted_write_keeps_old_record() -> None:
    record = SharedRecord()
    record.write(b"whole")
    if (child := os.fork()) == 0:
        with pytest.MonkeyPatch.context() as patch:
            # The child dies in the middle of the write.
            patch.setattr(shared_memory, "_slot_offset", lambda slot: os.kill(os.getpid(), signal.SIGKILL))
            record.write(b"another")
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL
    assert record.read() == b"whole"


def test_oversized_record_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_memory, "MAX_RECORD_BYTES", 10)
    record = SharedRecord()
    record.write(b"whole")
    with pytest.raises(ValueError, match=r"\b11\b.*\b10\b"):
        record.write(b"x" * 11)
    assert record.read() == b"whole"
