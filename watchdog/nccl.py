"""NCCL result codes, configuration files, and a client for NCCL RAS, which reports unresponsive processes.

RAS reports are shown as evidence but never decide a verdict. Each process with a communicator runs a RAS thread (NCCL
2.24 and later, unless `NCCL_RAS_ENABLE=0`), and all of them listen on `NCCL_RAS_ADDR`. A query may therefore reach a
stopped or standby process, or another job. That process polls the others over a ring, so two breaks in the ring also
hide healthy processes, while a process that hangs only in its main thread still responds. A query wakes a thread in
every rank, so RAS is queried only while a hang is suspected.
"""

import contextlib
import json
import os
import pwd
import socket
import time
from collections.abc import Callable, Collection
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from watchdog.errors import RasError
from watchdog.system.logs import log

NCCL_ERROR_NAMES = {  # ncclResult_t in nccl.h of NCCL 2.28
    1: "unhandled CUDA error",
    2: "system error",
    3: "internal error",
    4: "invalid argument",
    5: "invalid usage",
    6: "remote error",
}
NCCL_IN_PROGRESS = 7  # not an error
NCCL_PEER_ERRORS = frozenset({2, 6})
"""Errors that point to a peer or the network, such as a closed socket, and not to the rank that reports them."""

SYSTEM_CONF_FILE = "/etc/nccl.conf"

RAS_TIMEOUT_S = 6.0  # for a whole query; NCCL itself waits about 5 s for an unresponsive process
RAS_QUERY_INTERVAL_S = 1.0
RAS_REPORT_TTL_S = 10.0
_RAS_HANDSHAKE = (b"CLIENT PROTOCOL 2\n", b"SET FORMAT json\n")  # each gets a one-line response
_RAS_QUERY = b"VERBOSE STATUS\n"  # the response ends when the connection closes


def describe_nccl_error(code: int) -> str:
    return f"{NCCL_ERROR_NAMES.get(code, 'error')} ({code})"


def read_nccl_conf(names: Collection[str]) -> dict[str, str]:
    """Read settings from NCCL's configuration files. As in NCCL, the first value wins, and user files come first."""
    settings: dict[str, str] = {}
    for file in (*_user_conf_files(), SYSTEM_CONF_FILE):
        with contextlib.suppress(OSError):
            for line in Path(file).read_text(encoding="ascii", errors="ignore").splitlines():
                name, _, value = line.partition("=")
                if name in names and value.strip():
                    settings.setdefault(name, value.strip())
    return settings


def _user_conf_files() -> list[str]:
    """Return the user's files. NCCL 2.30 looks in `$HOME`; other versions may use the account's home directory."""
    if path := os.environ.get("NCCL_CONF_FILE"):
        return [path]
    homes = [os.environ.get("HOME")]
    with contextlib.suppress(KeyError):  # the user has no passwd entry
        homes.append(pwd.getpwuid(os.getuid()).pw_dir)
    return [f"{home}/.nccl.conf" for home in homes if home]


@dataclass(frozen=True)
class RasReport:
    """The processes that some communicator finds unresponsive or considers dead."""

    unresponsive_pids: frozenset[int] = frozenset()


def parse_ras_report(response: bytes) -> RasReport:
    """Parse the JSON report that follows any protocol lines. Raise RasError if it is malformed."""
    start = response.find(b"{")
    try:
        report = json.loads(response[start:] if start >= 0 else b"")
        missing = [rank for comm in report["communicators"] for rank in comm.get("missing_ranks", ())]
        return RasReport(frozenset(int(rank["pid"]) for rank in missing if _is_unresponsive(rank.get("status", {}))))
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise RasError(f"NCCL RAS returned {response[:80]!r}, which is not a JSON report: {error}") from error


def _is_unresponsive(status: dict[str, Any]) -> bool:
    return bool(status.get("unresponsive") or status.get("considered_dead"))


def ras_address() -> tuple[str, int]:
    """Return `NCCL_RAS_ADDR` from the environment or NCCL's files. Raise RasError if it is malformed."""
    name = "NCCL_RAS_ADDR"
    text = os.environ.get(name) or read_nccl_conf([name]).get(name, "localhost:28028")
    host, _, port = text.rpartition(":")
    if not port.isdecimal():
        raise RasError(f"NCCL_RAS_ADDR {text!r} is not HOST:PORT")
    return host.strip("[]") or "localhost", int(port)


def query_ras(address: tuple[str, int], timeout_s: float = RAS_TIMEOUT_S) -> RasReport:
    """Query RAS, blocking while NCCL polls its processes. Raise RasError on any failure."""
    deadline = time.monotonic() + timeout_s
    try:
        with socket.create_connection(address, timeout=timeout_s) as connection:
            for line in _RAS_HANDSHAKE:
                connection.sendall(line)
                _receive(connection, deadline, b"\n")
            connection.sendall(_RAS_QUERY)
            return parse_ras_report(_receive(connection, deadline, None))
    except OSError as error:
        raise RasError(f"NCCL RAS at {address[0]}:{address[1]}: {error}") from error


def _receive(connection: socket.socket, deadline: float, terminator: bytes | None) -> bytes:
    """Receive until the data ends with `terminator` or the connection closes."""
    received = bytearray()
    while terminator is None or not received.endswith(terminator):
        connection.settimeout(max(0.001, deadline - time.monotonic()))
        if not (chunk := connection.recv(1 << 16)):
            break
        received += chunk
    return bytes(received)


class RasMonitor:
    """Queries RAS from a background thread while a hang is suspected, and caches the report."""

    def __init__(self, query: Callable[[], RasReport] = lambda: query_ras(ras_address())) -> None:
        self._query = query
        self._pending: Future[RasReport] | None = None
        self._executor = ThreadPoolExecutor(1, "nccl-ras")  # starts its thread at the first query
        self._queried_at = self._reported_at = -RAS_REPORT_TTL_S
        self._report = RasReport()
        self._epoch = 0
        self._last_error: str | None = None

    def unresponsive_pids(self, hang_suspected: bool, now: float, epoch: int) -> frozenset[int]:
        """Return the pids from a recent report, and start a new query if `hang_suspected`. This never blocks."""
        if epoch != self._epoch:  # earlier queries describe another group
            if self._pending is not None:
                self._pending.cancel()
            self._epoch, self._pending, self._report = epoch, None, RasReport()
        if self._pending is not None and self._pending.done():
            self._collect_result(self._pending, now)
            self._pending = None
        if hang_suspected and self._pending is None and now - self._queried_at >= RAS_QUERY_INTERVAL_S:
            self._queried_at = now
            with contextlib.suppress(RuntimeError):  # no thread could be started
                self._pending = self._executor.submit(self._query)
        return self._report.unresponsive_pids if now - self._reported_at < RAS_REPORT_TTL_S else frozenset()

    def close(self) -> None:
        self._executor.shutdown(wait=False, cancel_futures=True)

    def _collect_result(self, future: Future[RasReport], now: float) -> None:
        try:
            self._report, self._reported_at, self._last_error = future.result(), now, None
        except Exception as error:  # the watchdog must not crash just when a rank may be hanging
            if str(error) != self._last_error:  # log once: on a node without GPUs, every query fails
                log.info("nccl_ras_unavailable", error=str(error))
            self._last_error = str(error)
