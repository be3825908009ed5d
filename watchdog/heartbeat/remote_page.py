"""Copies the heartbeat pages of worker nodes to the head node, for its watchdog.

The process state is sent with the page, because only the worker node's kernel knows it. The watchdog only looks at when
a page changes, so the nodes' clocks need not agree.
"""

import os
from collections.abc import Iterable
from pathlib import Path

from watchdog.heartbeat import layout
from watchdog.heartbeat.layout import PAGE_BYTES, PAGE_STRUCT, USED_BYTES, ProcessState
from watchdog.heartbeat.process_state import is_compiling, read_rank_state
from watchdog.heartbeat.writer import page_path


def export_page(runtime_dir: Path, incarnation: int, tp_worker_pids: Iterable[int] = ()) -> bytes:
    """Return the words of a local page with its process state. Raises OSError if the page does not exist.

    `tp_worker_pids` is needed during startup, before the rank has written them to its page.
    """
    words = _read_words(runtime_dir, incarnation)
    state = read_rank_state(words[layout.PID], words[layout.PID_START], filter(None, words[layout.TP_WORKER_PIDS :]))
    if state is ProcessState.RUNNING and not words[layout.TP_WORKER_PIDS] and any(map(is_compiling, tp_worker_pids)):
        state = ProcessState.COMPILING
    words[layout.REMOTE_STATE] = state.code
    return PAGE_STRUCT.pack(*words)


def write_page_copy(runtime_dir: Path, incarnation: int, words: bytes) -> None:
    """Create or update the copy of a remote page. Raises OSError, or ValueError if `words` has the wrong length."""
    if len(words) != USED_BYTES:
        raise ValueError(f"a heartbeat page has {USED_BYTES} bytes, not {len(words)}")
    path = page_path(runtime_dir, incarnation)
    try:
        fd = os.open(path, os.O_WRONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
    except FileNotFoundError:
        return _create_copy(path, words)
    try:
        os.pwrite(fd, words, 0)
    finally:
        os.close(fd)


def mark_unreachable(runtime_dir: Path, incarnation: int) -> None:
    """Mark a copy as stale until its next update. Raises OSError if it does not exist."""
    words = _read_words(runtime_dir, incarnation)
    words[layout.REMOTE_STATE] = ProcessState.UNREACHABLE.code
    write_page_copy(runtime_dir, incarnation, PAGE_STRUCT.pack(*words))


def remove_page_copy(runtime_dir: Path, incarnation: int) -> None:
    """Truncate and remove a copy, so that a reader that has it open notices. Raises OSError if it does not exist."""
    path = page_path(runtime_dir, incarnation)
    os.close(os.open(path, os.O_WRONLY | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC))
    path.unlink()


def page_shows_compiling(words: bytes) -> bool:
    """Return True if the rank was waiting for a compiler when `export_page` read these words."""
    return bool(PAGE_STRUCT.unpack(words)[layout.REMOTE_STATE] == ProcessState.COMPILING.code)


def _read_words(runtime_dir: Path, incarnation: int) -> list[int]:
    with open(page_path(runtime_dir, incarnation), "rb", buffering=0) as page:
        words = page.read(USED_BYTES)
    if len(words) != USED_BYTES:
        raise OSError(f"heartbeat page {page.name}: truncated to {len(words)} bytes")
    return list(PAGE_STRUCT.unpack(words))


def _create_copy(path: Path, words: bytes) -> None:
    path.parent.mkdir(mode=0o700, exist_ok=True)
    temp = path.with_suffix(".copy")
    fd = os.open(temp, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    try:
        os.write(fd, words.ljust(PAGE_BYTES, b"\0"))
    finally:
        os.close(fd)
    os.rename(temp, path)
