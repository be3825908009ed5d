"""The reading side of heartbeat pages: consistent snapshots, whatever the writer is doing or has died of.

A page is read with pread(2), not through a mapping: a file that somebody cuts short is then an error and no SIGBUS.
A reading counts as consistent when two successive ones are equal ("double collect": Afek et al., "Atomic Snapshots of
Shared Memory", JACM 1993) and the sequence is even. The second reading comes a microsecond later, long after stores
that a processor reordered have become visible, and it covers words that a device writes outside the sequence.
"""

from __future__ import annotations

import os
import stat
from dataclasses import replace
from pathlib import Path
from types import TracebackType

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

MAX_READ_ATTEMPTS = 8
"""Readings before a page counts as torn. An update takes under a microsecond, so more than two are rare."""


class HeartbeatReader:
    """Reads one page, of whatever process."""

    def __init__(self, path: Path) -> None:
        """Raises PageMissing, PageInvalid, PageVersionMismatch or PageCorrupt."""
        self.path = path
        self._last_consistent: PageSnapshot | None = None
        try:
            self._fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK)
        except FileNotFoundError as error:
            raise PageMissing(f"heartbeat page {path}: no such file") from error
        except OSError as error:
            raise PageInvalid(f"heartbeat page {path}: {error.strerror}") from error
        try:
            self._check_file()
            self._header = self._pread()[:HEADER_BYTES]
            self._check_header()
        except BaseException:
            os.close(self._fd)
            raise

    def read(self) -> PageSnapshot:
        """The page as it is now, with the state of its process. Never blocks.

        Raises PageInvalid when the file was cut short or cannot be read, PageCorrupt when its header changed or a field
        is impossible.
        """
        first = self._pread()
        for _ in range(MAX_READ_ATTEMPTS):
            second = self._pread()
            if first == second and not PAGE_STRUCT.unpack(second)[layout.SEQUENCE] & 1:
                self._last_consistent = self._parse(second, torn=False)
                return self._with_process_state(self._last_consistent)
            first = second
        words = self._parse(first, torn=True)
        if self._last_consistent is not None:
            words = replace(
                self._last_consistent,
                sequence=words.sequence,
                async_error=words.async_error,
                async_error_ns=words.async_error_ns,
                torn=True,
            )
        return self._with_process_state(words)

    def close(self) -> None:
        os.close(self._fd)

    def __enter__(self) -> HeartbeatReader:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _with_process_state(self, snapshot: PageSnapshot) -> PageSnapshot:
        state = snapshot.remote_state or read_rank_state(snapshot.pid, snapshot.pid_start, snapshot.tp_worker_pids)
        compiles = state is layout.ProcessState.COMPILING and snapshot.phase.serving
        return replace(snapshot, process=state, phase=Phase.COMPILING if compiles else snapshot.phase)

    def _pread(self) -> bytes:
        try:
            page = os.pread(self._fd, USED_BYTES, 0)
        except OSError as error:
            raise PageInvalid(f"heartbeat page {self.path}: {error.strerror}") from error
        if len(page) != USED_BYTES:
            raise PageInvalid(f"heartbeat page {self.path}: cut short to {len(page)} bytes")
        return page

    def _check_file(self) -> None:
        found = os.fstat(self._fd)
        if not stat.S_ISREG(found.st_mode):
            raise PageInvalid(f"heartbeat page {self.path}: not a regular file")
        if found.st_uid not in (os.geteuid(), 0):
            raise PageInvalid(f"heartbeat page {self.path}: owned by uid {found.st_uid}, not by this user")
        if found.st_size != PAGE_BYTES:
            raise PageInvalid(f"heartbeat page {self.path}: {found.st_size} bytes instead of {PAGE_BYTES}")

    def _check_header(self) -> None:
        words = PAGE_STRUCT.unpack(self._header.ljust(USED_BYTES, b"\0"))
        if words[0] != layout.MAGIC:
            raise PageInvalid(f"heartbeat page {self.path}: no heartbeat page (magic {words[0]:#018x})")
        if words[1] != layout.VERSION:
            raise PageVersionMismatch(
                f"heartbeat page {self.path}: layout version {words[1]}, this reader knows {layout.VERSION}; "
                "daemon and watchdog must come from one release"
            )
        if words[2] != PAGE_BYTES or words[layout.GRANULARITY] not in tuple(Granularity):
            raise PageCorrupt(f"heartbeat page {self.path}: impossible header")

    def _parse(self, page: bytes, torn: bool) -> PageSnapshot:
        if page[:HEADER_BYTES] != self._header:
            raise PageCorrupt(f"heartbeat page {self.path}: its header changed")
        words = PAGE_STRUCT.unpack(page)
        if words[layout.PHASE] not in tuple(Phase):
            raise PageCorrupt(f"heartbeat page {self.path}: unknown phase {words[layout.PHASE]}")
        entered, completed = words[layout.ENTERED : layout.COMPLETED], words[layout.COMPLETED : layout.WORKED]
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
            entered=(entered[0], entered[1], entered[2], entered[3]),
            completed=(completed[0], completed[1], completed[2], completed[3]),
            worked_ns=words[layout.WORKED],
            waited_ns=words[layout.WAITED],
            timed=words[layout.TIMED],
            starved_ns=words[layout.STARVED],
            allowance_ns=words[layout.ALLOWANCE],
            async_error=words[layout.ASYNC_ERROR],
            async_error_ns=words[layout.ASYNC_ERROR_AT],
            torn=torn,
            tp_worker_pids=tuple(filter(None, words[layout.TP_WORKER_PIDS :])),
            remote_state=None
            if not (state := words[layout.REMOTE_STATE])
            else PROCESS_STATES[(state - 1) % len(PROCESS_STATES)],
        )
