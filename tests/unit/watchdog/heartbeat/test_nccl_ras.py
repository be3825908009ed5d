"""NCCL RAS as evidence: what it answers, what becomes of no answer, and that it convicts nobody.

`data/nccl_ras_stopped.json` is what NCCL 2.30.7 answered on an H100 when one of three ranks was stopped.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.unit.watchdog.policy.test_tracker import docket
from watchdog.errors import RasError
from watchdog.heartbeat.layout import Granularity, PageSnapshot, Phase
from watchdog.heartbeat.monitor import HeartbeatMonitor
from watchdog.nccl import RasMonitor, RasReport, parse_ras_report, query_ras, ras_address

STOPPED = (Path(__file__).parent / "data" / "nccl_ras_stopped.json").read_bytes()
STOPPED_PID = 1243
WAIT_S = 10.0


@contextmanager
def listening(*answers: bytes, holds: bool = False) -> Iterator[tuple[str, int]]:
    """A server that answers one line after the other, the last one in two pieces. `holds`: it never closes."""

    def serve() -> None:
        connection, _ = server.accept()
        with connection:
            lines = connection.makefile("rb")
            for answer in answers:
                lines.readline()
                connection.sendall(answer[: len(answer) // 2])
                connection.sendall(answer[len(answer) // 2 :])
            if holds:
                lines.read()

    with socket.create_server(("127.0.0.1", 0)) as server:
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield server.getsockname()
        thread.join(WAIT_S)
        assert not thread.is_alive()


def test_a_recorded_answer() -> None:
    assert parse_ras_report(b"SERVER PROTOCOL 2\nOK\n" + STOPPED) == RasReport(frozenset({STOPPED_PID}))


def test_a_rank_that_is_missing_for_another_reason_is_not_unheard() -> None:
    assert parse_ras_report(b'{"communicators": [{"missing_ranks": [{"pid": 5, "status": {}}]}]}') == RasReport(
        frozenset()
    )


@pytest.mark.parametrize("answer", [b"", b"OK\n", b"{", b"[]", b"{}", b'{"communicators": [{"missing_ranks": [7]}]}'])
def test_what_is_no_report(answer: bytes) -> None:
    with pytest.raises(RasError):
        parse_ras_report(answer)


def test_asking() -> None:
    with listening(b"SERVER PROTOCOL 2\n", b"OK\n", STOPPED) as where:
        assert query_ras(where, WAIT_S).unresponsive_pids == {STOPPED_PID}


def test_a_server_that_never_ends_is_left_in_time() -> None:
    started = time.monotonic()
    with listening(b"SERVER PROTOCOL 2\n", b"OK\n", STOPPED[:100], holds=True) as where:
        with pytest.raises(RasError, match="timed out"):
            query_ras(where, 0.3)
    assert time.monotonic() - started < WAIT_S


def test_nobody_listens() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        where = server.getsockname()
    with pytest.raises(RasError, match="refused"):
        query_ras(where, WAIT_S)


def test_where_it_listens(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("NCCL_CONF_FILE", str(tmp_path / "user"))
    monkeypatch.setattr("watchdog.nccl.SYSTEM_CONF_FILE", str(tmp_path / "host"))
    monkeypatch.delenv("NCCL_RAS_ADDR", raising=False)
    assert ras_address() == ("localhost", 28028)
    for port, file in enumerate(("host", "user"), 3):
        (tmp_path / file).write_text(f"NCCL_RAS_ADDR=127.0.0.1:{port}\n")
        assert ras_address() == ("127.0.0.1", port)
    monkeypatch.setenv("NCCL_RAS_ADDR", "[::1]:5")
    assert ras_address() == ("::1", 5)
    monkeypatch.setenv("NCCL_RAS_ADDR", "here")
    with pytest.raises(RasError, match="HOST:PORT"):
        ras_address()


def until(holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_S
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.001)


def test_a_witness_asks_only_when_somebody_is_suspected_and_never_keeps_its_asker_waiting() -> None:
    asked = threading.Semaphore(0)
    answer = threading.Event()

    def slowly() -> RasReport:
        asked.release()
        assert answer.wait(WAIT_S)
        return RasReport(frozenset({7}))

    witness = RasMonitor(slowly)
    assert witness.unresponsive_pids(False, 0.0, 1) == frozenset()
    assert witness.unresponsive_pids(True, 1.0, 1) == frozenset()
    assert asked.acquire(timeout=WAIT_S)
    assert witness.unresponsive_pids(True, 3.0, 1) == frozenset(), "one question at a time"
    answer.set()
    until(lambda: witness.unresponsive_pids(False, 4.0, 1) == {7})
    assert not asked.acquire(blocking=False)
    assert witness.unresponsive_pids(False, 13.9, 1) == {7}
    assert witness.unresponsive_pids(False, 14.1, 1) == frozenset(), "an old answer says nothing"
    witness.close()


@pytest.mark.parametrize("error", [RasError("refused"), UnicodeError("label empty or too long"), MemoryError()])
def test_a_witness_that_cannot_be_asked_says_so_once(error: Exception, capsys: pytest.CaptureFixture[str]) -> None:
    def refused() -> RasReport:
        raise error

    witness = RasMonitor(refused)
    for second in range(5):
        witness.unresponsive_pids(True, float(second), 1)
        until(lambda: witness._pending is None or witness._pending.done())
    witness.unresponsive_pids(False, 6.0, 1)
    assert capsys.readouterr().err.count("nccl_ras_unavailable") == 1
    witness.close()


@pytest.mark.parametrize("under_way", [False, True])
def test_an_answer_is_of_the_epoch_that_it_was_asked_in(under_way: bool) -> None:
    witness = RasMonitor(lambda: RasReport(frozenset({7})))
    witness.unresponsive_pids(True, 1.0, 1)
    until(lambda: witness._pending is not None and witness._pending.done())
    if not under_way:
        assert witness.unresponsive_pids(False, 1.1, 1) == {7}
    assert witness.unresponsive_pids(False, 1.2, 2) == frozenset()
    witness.unresponsive_pids(True, 3.0, 2)
    until(lambda: witness.unresponsive_pids(False, 3.1, 2) == {7})
    witness.close()


class Missing:
    """A RAS that does not hear these processes."""

    def __init__(self, *pids: int) -> None:
        self._pids = frozenset(pids)

    def unresponsive_pids(self, *_: object) -> frozenset[int]:
        return self._pids


def stand_still(directory: Path, ras: Missing, behind: bool) -> tuple[HeartbeatMonitor, list[tuple[int, Any]]]:
    """All ranks are in one step, unless rank 0 (pid 100) is `behind`. Returns each turn at which one is hung."""
    case, heartbeats, hung = docket(directory), HeartbeatMonitor(ras), []
    for turn in range(50):
        heartbeats._read_page = lambda one: PageSnapshot(
            one.rank, one.incarnation, 100 + one.rank, 0, Granularity.STEP, epoch=1, phase=Phase.DECODE,
            entered=(0, 0, 0, 0 if behind and one.rank == 0 else 1),
        )  # fmt: skip
        heartbeats.observe(case.bindings, case, turn / 10)
        found = (one for rank in case.ranks.values() for one in rank.log.entries(turn / 10))
        hung += [(turn, one.detail) for one in found if one.signal == "hung"]
    return heartbeats, hung


def test_a_rank_that_nccl_does_not_hear_is_not_blamed_for_a_standstill(tmp_path: Path) -> None:
    """It may be sound, behind two cuts of the ring. The fence tells."""
    heartbeats, hung = stand_still(tmp_path, Missing(100), behind=False)
    assert not hung
    assert heartbeats.standstill is not None


def test_it_is_evidence_on_a_rank_that_hangs_and_confirms_none_sooner(tmp_path: Path) -> None:
    _, [(heard_at, heard), *_] = stand_still(tmp_path, Missing(101), behind=True)
    _, [(missed_at, missed), *_] = stand_still(tmp_path, Missing(100), behind=True)
    assert missed_at == heard_at
    assert "nccl_unheard" not in heard
    assert missed == {**heard, "nccl_unheard": True}
