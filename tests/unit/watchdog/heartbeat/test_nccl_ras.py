"""NCCL RAS adds evidence to a finding, but never causes one.

`data/nccl_ras_stopped.json` is the response of NCCL 2.30.7 on an H100 while one of three ranks was stopped.
"""

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from watchdog.bindings import Binding, Bindings
from watchdog.errors import RasError
from watchdog.heartbeat.layout import Granularity, PageSnapshot, Phase
from watchdog.heartbeat.monitor import HeartbeatMonitor
from watchdog.nccl import RasMonitor, RasReport, parse_ras_report, query_ras, ras_address
from watchdog.policy.signals import load_signal_table
from watchdog.policy.state import StateStore
from watchdog.policy.tracker import HealthTracker, Mode
from watchdog.policy.verdict import VerdictPolicy

STOPPED = (Path(__file__).parent / "data" / "nccl_ras_stopped.json").read_bytes()
STOPPED_PID = 1243
WAIT_S = 10.0


@contextmanager
def listening(*responses: bytes, holds: bool = False) -> Iterator[tuple[str, int]]:
    """Serve one response for each request line, in two pieces. With `holds`, never close the connection."""

    def serve() -> None:
        connection, _ = server.accept()
        with connection:
            lines = connection.makefile("rb")
            for response in responses:
                lines.readline()
                connection.sendall(response[: len(response) // 2])
                connection.sendall(response[len(response) // 2 :])
            if holds:
                lines.read()

    with socket.create_server(("127.0.0.1", 0)) as server:
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield server.getsockname()
        thread.join(WAIT_S)
        assert not thread.is_alive()


def test_recorded_response_is_parsed() -> None:
    assert parse_ras_report(b"SERVER PROTOCOL 2\nOK\n" + STOPPED) == RasReport(frozenset({STOPPED_PID}))


def test_rank_missing_for_another_reason_is_not_unresponsive() -> None:
    assert parse_ras_report(b'{"communicators": [{"missing_ranks": [{"pid": 5, "status": {}}]}]}') == RasReport(
        frozenset()
    )


@pytest.mark.parametrize("response", [b"", b"OK\n", b"{", b"[]", b"{}", b'{"communicators": [{"missing_ranks": [7]}]}'])
def test_malformed_response_raises(response: bytes) -> None:
    with pytest.raises(RasError):
        parse_ras_report(response)


def test_query() -> None:
    with listening(b"SERVER PROTOCOL 2\n", b"OK\n", STOPPED) as address:
        assert query_ras(address, WAIT_S).unresponsive_pids == {STOPPED_PID}


def test_query_times_out() -> None:
    started = time.monotonic()
    with listening(b"SERVER PROTOCOL 2\n", b"OK\n", STOPPED[:100], holds=True) as address:
        with pytest.raises(RasError, match="timed out"):
            query_ras(address, 0.3)
    assert time.monotonic() - started < WAIT_S


def test_refused_connection_raises() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
    with pytest.raises(RasError, match="refused"):
        query_ras(address, WAIT_S)


def test_address_follows_nccl_configuration(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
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


def test_monitor_queries_only_on_suspicion_and_never_blocks() -> None:
    queried = threading.Semaphore(0)
    response = threading.Event()

    def slow_query() -> RasReport:
        queried.release()
        assert response.wait(WAIT_S)
        return RasReport(frozenset({7}))

    ras = RasMonitor(slow_query)
    assert ras.unresponsive_pids(False, 0.0, 1) == frozenset()
    assert ras.unresponsive_pids(True, 1.0, 1) == frozenset()
    assert queried.acquire(timeout=WAIT_S)
    assert ras.unresponsive_pids(True, 3.0, 1) == frozenset(), "only one query runs at a time"
    response.set()
    until(lambda: ras.unresponsive_pids(False, 4.0, 1) == {7})
    assert not queried.acquire(blocking=False)
    assert ras.unresponsive_pids(False, 13.9, 1) == {7}
    assert ras.unresponsive_pids(False, 14.1, 1) == frozenset(), "an old response expires"
    ras.close()


@pytest.mark.parametrize("error", [RasError("refused"), UnicodeError("label empty or too long"), MemoryError()])
def test_query_failure_is_logged_once(error: Exception, capsys: pytest.CaptureFixture[str]) -> None:
    def refused() -> RasReport:
        raise error

    ras = RasMonitor(refused)
    for second in range(5):
        ras.unresponsive_pids(True, float(second), 1)
        until(lambda: ras._pending is None or ras._pending.done())
    ras.unresponsive_pids(False, 6.0, 1)
    assert capsys.readouterr().err.count("nccl_ras_unavailable") == 1
    ras.close()


@pytest.mark.parametrize("in_flight", [False, True])
def test_response_only_applies_to_the_epoch_of_its_query(in_flight: bool) -> None:
    ras = RasMonitor(lambda: RasReport(frozenset({7})))
    ras.unresponsive_pids(True, 1.0, 1)
    until(lambda: ras._pending is not None and ras._pending.done())
    if not in_flight:
        assert ras.unresponsive_pids(False, 1.1, 1) == {7}
    assert ras.unresponsive_pids(False, 1.2, 2) == frozenset()
    ras.unresponsive_pids(True, 3.0, 2)
    until(lambda: ras.unresponsive_pids(False, 3.1, 2) == {7})
    ras.close()


class FakeRas:
    """A RAS monitor that reports these processes as unresponsive."""

    def __init__(self, *pids: int) -> None:
        self._pids = frozenset(pids)

    def unresponsive_pids(self, *_: object) -> frozenset[int]:
        return self._pids


def stall(directory: Path, ras: FakeRas, behind: bool) -> tuple[HeartbeatMonitor, list[tuple[int, Any]]]:
    """Stall all ranks in one step, or with rank 0 (pid 100) `behind`. Return the monitor and the hang evidence."""
    tracker = HealthTracker(load_signal_table(), VerdictPolicy(), Mode.ACT, StateStore.load(directory))
    tracker.set_bindings(Bindings(1, tuple(Binding(rank, 10 + rank, gpu) for rank, gpu in enumerate("abcd")), 1))
    monitor, hung = HeartbeatMonitor(ras), []
    for tick in range(50):
        monitor._read_page = lambda binding: PageSnapshot(
            binding.rank, binding.incarnation, 100 + binding.rank, 0, Granularity.STEP, epoch=1, phase=Phase.DECODE,
            entered=(0, 0, 0, 0 if behind and binding.rank == 0 else 1),
        )  # fmt: skip
        monitor.observe(tracker.bindings, tracker, tick / 10)
        entries = (entry for rank in tracker.ranks.values() for entry in rank.log.entries(tick / 10))
        hung += [(tick, entry.detail) for entry in entries if entry.signal == "hung"]
    return monitor, hung


def test_unresponsive_rank_is_not_blamed_for_a_standstill(tmp_path: Path) -> None:
    """It may be healthy and only cut off by two breaks in RAS's ring. The fence will show that."""
    monitor, hung = stall(tmp_path, FakeRas(100), behind=False)
    assert not hung
    assert monitor.standstill is not None


def test_unresponsive_flag_is_evidence_but_does_not_confirm_earlier(tmp_path: Path) -> None:
    _, [(responsive_at, responsive), *_] = stall(tmp_path, FakeRas(101), behind=True)
    _, [(unresponsive_at, unresponsive), *_] = stall(tmp_path, FakeRas(100), behind=True)
    assert unresponsive_at == responsive_at
    assert "nccl_unheard" not in responsive
    assert unresponsive == {**responsive, "nccl_unheard": True}
