"""NCCL RAS: whom the other processes of a job do not hear. Evidence for people, on which no verdict rests.

Each process with a communicator runs a RAS thread (NCCL 2.24 and newer, unless `NCCL_RAS_ENABLE=0`). All of them listen
on `NCCL_RAS_ADDR`, by default localhost:28028, so the kernel may hand the question to one that is stopped, on standby,
or of another job. That one asks the others over a ring: behind two cuts, sound processes are missed too. One whose main
thread alone hangs does answer. It is asked only while some rank is suspected: it wakes a thread in each rank.

NCCL's files of settings, which count where the environment says nothing. The daemon reads them with this too.

What NCCL's result codes mean to the watchdog (`ncclResult_t`, nccl.h of NCCL 2.28).
"""

from __future__ import annotations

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

NCCL_ERROR_NAMES = {
    1: "unhandled CUDA error",
    2: "system error",
    3: "internal error",
    4: "invalid argument",
    5: "invalid usage",
    6: "remote error",
}
NCCL_IN_PROGRESS = 7
"""Not an error: the communicator is at work."""

NCCL_PEER_ERRORS = frozenset({2, 6})
"""That speak of a peer or the way to it: a call to the system failed, such as on a socket that the peer has closed; a
call failed because of the network or a remote process that ended early. Who reports one is not the one that is broken.
"""


def describe_nccl_error(code: int) -> str:
    """'remote error (6)'."""
    return f"{NCCL_ERROR_NAMES.get(code, 'error')} ({code})"


SYSTEM_CONF_FILE = "/etc/nccl.conf"


def read_nccl_conf(names: Collection[str]) -> dict[str, str]:
    """As NCCL reads them: the first line for a name counts, and the user's file comes before the host's."""
    found: dict[str, str] = {}
    for file in (*_user_conf_files(), SYSTEM_CONF_FILE):
        with contextlib.suppress(OSError):
            for line in Path(file).read_text(encoding="ascii", errors="ignore").splitlines():
                name, _, value = line.partition("=")
                if name in names and value.strip():
                    found.setdefault(name, value.strip())
    return found


def _user_conf_files() -> list[str]:
    """NCCL 2.30 looks in `$HOME`, which need not be the home of the account. Other versions may look there."""
    if named := os.environ.get("NCCL_CONF_FILE"):
        return [named]
    homes = [os.environ.get("HOME")]
    with contextlib.suppress(KeyError):  # a user without a name
        homes.append(pwd.getpwuid(os.getuid()).pw_dir)
    return [f"{home}/.nccl.conf" for home in homes if home]


RAS_TIMEOUT_S = 6.0
"""For the whole question. NCCL itself waits about 5 s for a process that does not answer."""
RAS_QUERY_INTERVAL_S = 1.0
RAS_REPORT_TTL_S = 10.0
"""For how long an answer counts, since it was given."""

_RAS_HANDSHAKE = (b"CLIENT PROTOCOL 2\n", b"SET FORMAT json\n")
"""Each is answered by a line."""
_RAS_QUERY = b"VERBOSE STATUS\n"
"""Answered until the connection is closed."""


@dataclass(frozen=True)
class RasReport:
    """`unheard`: pids of processes that a communicator misses, since they do not answer or are taken for dead."""

    unresponsive_pids: frozenset[int]


def parse_ras_report(response: bytes) -> RasReport:
    """An answer in JSON, behind lines of the protocol. Raises RasError."""
    start = response.find(b"{")
    try:
        report = json.loads(response[start:] if start >= 0 else b"")
        missing = [rank for one in report["communicators"] for rank in one.get("missing_ranks", ())]
        return RasReport(frozenset(int(rank["pid"]) for rank in missing if _is_unresponsive(rank.get("status", {}))))
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise RasError(f"NCCL RAS answered {response[:80]!r}, which is no report in JSON: {error}") from error


def _is_unresponsive(status: dict[str, Any]) -> bool:
    return bool(status.get("unresponsive") or status.get("considered_dead"))


def ras_address() -> tuple[str, int]:
    """Where RAS listens, from `NCCL_RAS_ADDR` in the environment or in NCCL's files. Raises RasError."""
    name = "NCCL_RAS_ADDR"
    text = os.environ.get(name) or read_nccl_conf([name]).get(name, "localhost:28028")
    host, _, port = text.rpartition(":")
    if not port.isdecimal():
        raise RasError(f"NCCL_RAS_ADDR {text!r} is not HOST:PORT")
    return host.strip("[]") or "localhost", int(port)


def query_ras(address: tuple[str, int], timeout_s: float = RAS_TIMEOUT_S) -> RasReport:
    """Blocks for as long as NCCL asks around. Raises RasError."""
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
    """What comes until it ends with `end`, or the connection is closed."""
    received = bytearray()
    while terminator is None or not received.endswith(terminator):
        connection.settimeout(max(0.001, deadline - time.monotonic()))
        if not (chunk := connection.recv(1 << 16)):
            break
        received += chunk
    return bytes(received)


class RasMonitor:
    """Asks RAS in a thread of its own while somebody is suspected, and keeps the answer for a while."""

    def __init__(self, query: Callable[[], RasReport] = lambda: query_ras(ras_address())) -> None:
        self._query = query
        self._pending: Future[RasReport] | None = None
        self._executor: ThreadPoolExecutor | None = None
        self._queried_at = self._reported_at = -RAS_REPORT_TTL_S
        self._report = RasReport(frozenset())
        self._epoch = 0
        self._last_error: str | None = None

    def unresponsive_pids(self, hang_suspected: bool, now: float, epoch: int) -> frozenset[int]:
        """Pids that a fresh answer misses. Never blocks. `suspicious`: somebody is suspected, so ask (again)."""
        if epoch != self._epoch:  # what was asked before is about another group
            if self._pending is not None:
                self._pending.cancel()
            self._epoch, self._pending, self._report = epoch, None, RasReport(frozenset())
        if self._pending is not None and self._pending.done():
            self._collect_result(self._pending, now)
            self._pending = None
        if hang_suspected and self._pending is None and now - self._queried_at >= RAS_QUERY_INTERVAL_S:
            if self._executor is None:
                self._executor = ThreadPoolExecutor(1, "nccl-ras")
            self._queried_at = now
            with contextlib.suppress(RuntimeError):  # no thread: no evidence
                self._pending = self._executor.submit(self._query)
        return self._report.unresponsive_pids if now - self._reported_at < RAS_REPORT_TTL_S else frozenset()

    def close(self) -> None:
        if self._executor is not None:
            self._executor.shutdown(wait=False, cancel_futures=True)

    def _collect_result(self, future: Future[RasReport], now: float) -> None:
        try:
            self._report, self._reported_at, self._last_error = future.result(), now, None
        except Exception as error:  # whatever it is: the watchdog must not end just when a rank may hang
            if str(error) != self._last_error:  # once: without GPUs nobody listens there
                log.info("nccl_ras_unavailable", error=str(error))
            self._last_error = str(error)
