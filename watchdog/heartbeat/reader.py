"""Reads consistent snapshots of a heartbeat page, even if its writer is busy or has died.

Pages are read with pread(2) instead of a mapping, so that a truncated file gives an error and not SIGBUS. A reading is
consistent if the sequence is even and two successive reads are equal ("double collect": Afek et al., "Atomic Snapshots
of Shared Memory", JACM 1993). The second read comes a microsecond later, long after reordered stores have become
visible, and also covers the words that a device writes outside the sequence lock.
"""

from __future__ import annotations

import os
import stat
from dataclasses import replace
from pathlib import Path

from watchdog.heartbeat import layout
from watchdog.heartbeat.layout import (
    HEADER_BYTES,
    PAGE_BYTES,
    PAGE_STRUCT,
    PROCESS_STATES,
    USED_BYTES,
    Granularity,
    PageCorrupt,
    PageInvalid,
    PageMissing,
    PageSnapshot,
    PageVersionMismatch,
    Phase,
)
from watchdog.heartbeat.process_state import read_rank_state

MAX_READ_ATTEMPTS = 8  # before a page counts as torn; an update takes under a microsecond, so more than two are rare


class HeartbeatReader:
    """The reader of one heartbeat page."""

    def __init__(self, path: Path) -> None:
        """Raises PageMissing, PageInvalid, PageVersionMismatch or PageCorrupt."""
        self.path = path
        self._last_consistent: PageSnapshot | None = None
        try:
            self._fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK)
        except FileNotFoundError as error:
            raise PageMissing(self._describe("no such file")) from error
        except OSError as error:
            raise PageInvalid(self._describe(error.strerror)) from error
        try:
            self._check_file()
            self._header = self._pread()[:HEADER_BYTES]
            self._check_header()
        except BaseException:
            os.close(self._fd)
            raise

    def read(self) -> PageSnapshot:
        """Return a snapshot with the state of the page's process. Never blocks. Raises PageInvalid or PageCorrupt."""
        first = self._pread()
        for _ in range(MAX_READ_ATTEMPTS):
            second = self._pread()
            if first == second and not PAGE_STRUCT.unpack(second)[layout.SEQUENCE] & 1:
                self._last_consistent = self._parse(second, torn=False)
                return self._with_process_state(self._last_consistent)
            first = second
        raw = self._parse(first, torn=True)
        current = {name: getattr(raw, name) for name in ("sequence", "async_error", "async_error_ns", "torn")}
        return self._with_process_state(replace(self._last_consistent or raw, **current))

    def close(self) -> None:
        os.close(self._fd)

    def __enter__(self) -> HeartbeatReader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _describe(self, problem: str | None) -> str:
        return f"heartbeat page {self.path}: {problem}"

    def _with_process_state(self, snapshot: PageSnapshot) -> PageSnapshot:
        state = snapshot.remote_state or read_rank_state(snapshot.pid, snapshot.pid_start, snapshot.tp_worker_pids)
        compiling = state is layout.ProcessState.COMPILING and snapshot.phase.serving
        return replace(snapshot, process=state, phase=Phase.COMPILING if compiling else snapshot.phase)

    def _pread(self) -> bytes:
        try:
            page = os.pread(self._fd, USED_BYTES, 0)
        except OSError as error:
            raise PageInvalid(self._describe(error.strerror)) from error
        if len(page) != USED_BYTES:
            raise PageInvalid(self._describe(f"truncated to {len(page)} bytes"))
        return page

    def _check_file(self) -> None:
        info = os.fstat(self._fd)
        if not stat.S_ISREG(info.st_mode):
            raise PageInvalid(self._describe("not a regular file"))
        if info.st_uid not in (os.geteuid(), 0):
            raise PageInvalid(self._describe(f"owned by uid {info.st_uid}, not by this user"))
        if info.st_size != PAGE_BYTES:
            raise PageInvalid(self._describe(f"{info.st_size} bytes instead of {PAGE_BYTES}"))

    def _check_header(self) -> None:
        words = PAGE_STRUCT.unpack(self._header.ljust(USED_BYTES, b"\0"))
        if words[0] != layout.MAGIC:
            raise PageInvalid(self._describe(f"wrong magic number {words[0]:#018x}"))
        if words[1] != layout.VERSION:
            problem = f"layout version {words[1]} instead of {layout.VERSION}"
            raise PageVersionMismatch(self._describe(f"{problem}; run the same release of the daemon and the watchdog"))
        if words[2] != PAGE_BYTES or words[layout.GRANULARITY] not in tuple(Granularity):
            raise PageCorrupt(self._describe("invalid header"))

    def _parse(self, page: bytes, torn: bool) -> PageSnapshot:
        if page[:HEADER_BYTES] != self._header:
            raise PageCorrupt(self._describe("the header changed"))
        words = PAGE_STRUCT.unpack(page)
        if words[layout.PHASE] not in tuple(Phase):
            raise PageCorrupt(self._describe(f"unknown phase {words[layout.PHASE]}"))
        remote_code = words[layout.REMOTE_STATE]
        return PageSnapshot(
            rank=words[layout.RANK],
            incarnation=words[layout.INCARNATION],
            pid=words[layout.PID],
            pid_start=words[layout.PID_START],
            granularity=Granularity(words[layout.GRANULARITY]),
            sequence=words[layout.SEQUENCE],
            epoch=words[layout.EPOCH],
            step=words[layout.STEP],
            phase=Phase(words[layout.PHASE]),
            phase_since_ns=words[layout.PHASE_SINCE],
            last_beat_ns=words[layout.LAST_BEAT],
            last_entered_ns=words[layout.LAST_ENTERED],
            last_completed_ns=words[layout.LAST_COMPLETED],
            entered=words[layout.ENTERED : layout.COMPLETED],
            completed=words[layout.COMPLETED : layout.WORKED],
            worked_ns=words[layout.WORKED],
            waited_ns=words[layout.WAITED],
            timed=words[layout.TIMED],
            starved_ns=words[layout.STARVED],
            allowance_ns=words[layout.ALLOWANCE],
            async_error=words[layout.ASYNC_ERROR],
            async_error_ns=words[layout.ASYNC_ERROR_AT],
            torn=torn,
            tp_worker_pids=tuple(filter(None, words[layout.TP_WORKER_PIDS :])),
            remote_state=PROCESS_STATES[(remote_code - 1) % len(PROCESS_STATES)] if remote_code else None,
        )
