"""Heartbeat pages of ranks on other hosts: read there, and copied to where the watchdog of the first host looks.

The state of the process travels with the page, since nobody else can ask that kernel. Whoever judges a page goes by
when it changes, and not by the clock of its host.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

from watchdog.heartbeat import layout
from watchdog.heartbeat.layout import PAGE_BYTES, PAGE_STRUCT, PROCESS_STATES, USED_BYTES, ProcessState
from watchdog.heartbeat.process_state import is_compiling, read_rank_state
from watchdog.heartbeat.writer import page_path


def export_page(runtime_dir: Path, incarnation: int, tp_worker_pids: Iterable[int] = ()) -> bytes:
    """The words of a page on this host, with the state of its process. Raises OSError when it is not there.

    `followers`: its other processes, which the page names only once the rank has started.
    """
    words = _read_words(runtime_dir, incarnation)
    state = read_rank_state(words[layout.PID], words[layout.PID_START], filter(None, words[layout.TP_WORKER_PIDS :]))
    if state is ProcessState.RUNNING and not words[layout.TP_WORKER_PIDS] and any(map(is_compiling, tp_worker_pids)):
        state = ProcessState.COMPILING
    words[layout.REMOTE_STATE] = 1 + PROCESS_STATES.index(state)
    return PAGE_STRUCT.pack(*words)


def write_page_copy(runtime_dir: Path, incarnation: int, words: bytes) -> None:
    """Raises OSError; and ValueError for what is no page."""
    if len(words) != USED_BYTES:
        raise ValueError(f"{len(words)} bytes are no heartbeat page")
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
    """Until the next copy is written. Raises OSError when there is none."""
    words = _read_words(runtime_dir, incarnation)
    words[layout.REMOTE_STATE] = 1 + PROCESS_STATES.index(ProcessState.UNREACHABLE)
    write_page_copy(runtime_dir, incarnation, PAGE_STRUCT.pack(*words))


def remove_page_copy(runtime_dir: Path, incarnation: int) -> None:
    """Emptied first: a reader that has it open would go on with it. Raises OSError when there is none."""
    path = page_path(runtime_dir, incarnation)
    os.close(os.open(path, os.O_WRONLY | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC))
    path.unlink()


def page_shows_compiling(words: bytes) -> bool:
    """Whether a compiler held up the rank when `export_page` read this."""
    return bool(PAGE_STRUCT.unpack(words)[layout.REMOTE_STATE] == 1 + PROCESS_STATES.index(ProcessState.COMPILING))


def _read_words(runtime_dir: Path, incarnation: int) -> list[int]:
    with open(page_path(runtime_dir, incarnation), "rb", buffering=0) as page:
        words = page.read(USED_BYTES)
    if len(words) != USED_BYTES:
        raise OSError(f"heartbeat page {page.name}: cut short to {len(words)} bytes")
    return list(PAGE_STRUCT.unpack(words))


def _create_copy(path: Path, words: bytes) -> None:
    """Under its final name once it is whole."""
    path.parent.mkdir(mode=0o700, exist_ok=True)
    unfinished = path.with_suffix(".copy")
    fd = os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    try:
        os.write(fd, words.ljust(PAGE_BYTES, b"\0"))
    finally:
        os.close(fd)
    os.rename(unfinished, path)
