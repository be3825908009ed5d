"""Writes a rank's heartbeat page, whose fields `layout.py` defines.

The page is a memory-mapped file, so a write needs no system call and stays readable wherever the process is killed. An
update makes the sequence odd, stores its fields, and makes it even again (a sequence lock: Boehm, "Can Seqlocks Get
Along With Programming Language Memory Models?", MSPC 2012). Python has no memory fences, so `reader.py` does not trust
an even sequence alone.

Only the thread that launches collectives may write, except for `report_async_error`. A beat from another thread would
prove nothing about it.
"""

import contextlib
import mmap
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from time import monotonic_ns

from watchdog.heartbeat import layout
from watchdog.heartbeat.layout import (
    COMPLETED,
    DIRECTORY_NAME,
    ENTERED,
    LAST_BEAT,
    LAST_COMPLETED,
    LAST_ENTERED,
    PAGE_BYTES,
    PHASE,
    PHASE_SINCE,
    SEQUENCE,
    STARVED,
    STEP,
    TIMED,
    WAITED,
    WORD_MASK,
    WORKED,
    Collective,
    Granularity,
    PageNotCreated,
    Phase,
)
from watchdog.heartbeat.process_state import process_start_time


def page_path(runtime_dir: Path, incarnation: int) -> Path:
    """Return the path of an incarnation's page. Incarnations are unique for the lifetime of a daemon."""
    return runtime_dir / DIRECTORY_NAME / f"rank-{incarnation}.page"


def temp_page_path(page: Path, pid: int) -> Path:
    """Return the path under which process `pid` initializes a page."""
    return page.with_suffix(f".{pid}.tmp")


class HeartbeatWriter:
    """The heartbeat page of this process. Create it after any fork.

    In a step, call `start_step`, then `enter` and `complete` around each collective. While idle or waiting for a
    collective, call `beat` at least five times a second.
    """

    def __init__(
        self,
        runtime_dir: Path,
        rank: int,
        incarnation: int,
        prepare: Callable[[mmap.mmap], Granularity] = lambda page: Granularity.COLLECTIVE,
    ) -> None:
        """Create the page in phase STARTING and epoch 0, replacing any stale one. Raises PageNotCreated.

        `prepare` gets the mapped page before any reader sees it, and returns the granularity. If it maps the page for a
        device, the device writes all counters except those of SYNC.
        """
        self.path = page_path(runtime_dir, incarnation)
        try:
            self._mmap, self.granularity = _create_page(self.path, rank, incarnation, prepare)
        except OSError as error:
            raise PageNotCreated(f"heartbeat page {self.path}: {error.strerror}") from error
        self._words = memoryview(self._mmap).cast("Q")
        self._sequence = 0
        self._host_timing = self.granularity is Granularity.COLLECTIVE
        self._worked = self._waited = self._timed = 0
        self._entered, self._completed = [0] * len(Collective), [0] * len(Collective)
        self._work_started_at = self._entered_at = monotonic_ns()

    def begin_epoch(self, epoch: int, phase: Phase = Phase.IDLE) -> None:
        """Join a group, which resets the counters, the step and the times."""
        words = self._words
        now = monotonic_ns()
        words[SEQUENCE] = self._sequence + 1
        for kind in Collective:
            words[ENTERED + kind] = words[COMPLETED + kind] = self._entered[kind] = self._completed[kind] = 0
        self._worked = self._waited = self._timed = 0
        words[WORKED] = words[WAITED] = words[TIMED] = words[STARVED] = words[STEP] = 0
        words[layout.EPOCH] = epoch
        words[PHASE] = phase
        words[PHASE_SINCE] = words[LAST_BEAT] = now
        self._end_update()
        self._work_started_at = now

    @property
    def phase(self) -> Phase:
        return Phase(self._words[PHASE])

    def set_phase(self, phase: Phase) -> None:
        """Change the phase. This also counts as a beat."""
        words = self._words
        now = monotonic_ns()
        words[SEQUENCE] = self._sequence + 1
        words[PHASE] = phase
        words[PHASE_SINCE] = words[LAST_BEAT] = now
        self._end_update()
        self._work_started_at = now

    def beat(self) -> None:
        """Show that the main thread is alive."""
        words = self._words
        words[SEQUENCE] = self._sequence + 1
        words[LAST_BEAT] = monotonic_ns()
        words[SEQUENCE] = self._sequence = self._sequence + 2

    def start_step(self, step: int, phase: Phase) -> None:
        """Start a step in phase PREFILL or DECODE. This also counts as a beat."""
        words = self._words
        now = monotonic_ns()
        words[SEQUENCE] = self._sequence + 1
        words[STEP] = step
        if words[PHASE] != phase:
            words[PHASE] = phase
            words[PHASE_SINCE] = now
        words[LAST_BEAT] = now
        words[SEQUENCE] = self._sequence = self._sequence + 2
        self._work_started_at = now

    def set_allowance(self, seconds: float) -> None:
        """Announce long work, which extends the hang timeouts of the whole group by `seconds`."""
        self._words[layout.ALLOWANCE] = int(seconds * 1e9)

    def enter(self, kind: int) -> None:
        """Count the start of a collective. `kind` is a `Collective`."""
        words = self._words
        sequence = self._sequence
        entered = self._entered
        now = monotonic_ns()
        words[SEQUENCE] = sequence + 1
        count = entered[kind] = entered[kind] + 1
        words[ENTERED + kind] = count
        words[LAST_ENTERED] = self._entered_at = now
        words[SEQUENCE] = self._sequence = sequence + 2

    def complete(self, kind: int) -> None:
        """Count the end of the last entered collective. A failed one is never completed."""
        words = self._words
        sequence = self._sequence
        completed = self._completed
        entered_at = self._entered_at
        now = monotonic_ns()
        words[SEQUENCE] = sequence + 1
        count = completed[kind] = completed[kind] + 1
        words[COMPLETED + kind] = count
        words[LAST_COMPLETED] = now
        if self._host_timing:
            words[WAITED] = self._waited = self._waited + now - entered_at
            # Masked because it is negative if the phase changed inside the collective, and a write must never raise.
            words[WORKED] = self._worked = (self._worked + entered_at - self._work_started_at) & WORD_MASK
            words[TIMED] = self._timed = self._timed + 1
        words[SEQUENCE] = self._sequence = sequence + 2
        self._work_started_at = self._entered_at = now

    def add_times(self, compute_ns: int, wait_ns: int, starved_ns: int, num_layers: int) -> None:
        """Add the times that a device measured for one step."""
        words = self._words
        words[SEQUENCE] = self._sequence + 1
        for word, value in ((WORKED, compute_ns), (WAITED, wait_ns), (STARVED, starved_ns), (TIMED, num_layers)):
            words[word] = (words[word] + value) & WORD_MASK
        self._end_update()

    def report_async_error(self, code: int) -> None:
        """Publish NCCL's asynchronous error, or 0 for none. Any single thread may call this: it takes no lock."""
        self._words[layout.ASYNC_ERROR_AT] = monotonic_ns()
        self._words[layout.ASYNC_ERROR] = code

    def set_tp_worker_pids(self, pids: Sequence[int]) -> None:
        """Publish as many TP worker pids as fit. They stay valid, because TP workers are reaped after this process."""
        for word, pid in zip(range(layout.TP_WORKER_PIDS, layout.USED_BYTES // 8), pids, strict=False):
            self._words[word] = pid

    def close(self) -> None:
        """Mark the exit as intended and unmap the page. The file stays until the supervisor removes it."""
        self.set_phase(Phase.STOPPED)
        self._words.release()
        with contextlib.suppress(BufferError):  # a device or a test may still hold it
            self._mmap.close()

    def _end_update(self) -> None:
        # The sequence is not read back from the page, so the next update repairs one that an exception interrupted.
        self._words[SEQUENCE] = self._sequence = self._sequence + 2


def _create_page(
    path: Path, rank: int, incarnation: int, prepare: Callable[[mmap.mmap], Granularity]
) -> tuple[mmap.mmap, Granularity]:
    """Initialize a page under a temporary name and rename it, so that no reader sees a partial header."""
    path.parent.mkdir(mode=0o700, exist_ok=True)
    pid = os.getpid()
    temp = temp_page_path(path, pid)
    fd = os.open(temp, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    try:
        os.posix_fallocate(fd, 0, PAGE_BYTES)  # a full file system fails here, instead of with a later SIGBUS
        page = mmap.mmap(fd, PAGE_BYTES)
        granularity = prepare(page)
        owner = (rank, incarnation, pid, process_start_time(pid))
        with memoryview(page).cast("Q") as words:
            for index, value in enumerate((layout.MAGIC, layout.VERSION, PAGE_BYTES, *owner, granularity)):
                words[index] = value
            words[PHASE_SINCE] = words[LAST_BEAT] = monotonic_ns()
        os.rename(temp, path)
    except BaseException:
        with contextlib.suppress(OSError):
            temp.unlink()
        raise
    finally:
        os.close(fd)
    return page, granularity
