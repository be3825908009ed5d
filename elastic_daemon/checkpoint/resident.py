"""Keeps a checkpoint in host memory for experts without a copy there: all clients wait while ranks read them.

A start leaves in the page cache what the ranks of this host hold, which is the least that they will need after a loss,
and it may be lost in the months until a GPU fails. So the disk is asked now and then for what is missing. Nothing is
locked: whoever needs the memory gets it.

Whether a mount keeps what was read of a file: FUSE forgets it at each open, unless it is told otherwise.
"""

from __future__ import annotations

import asyncio
import ctypes
import mmap
import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import structlog

from elastic_daemon.checkpoint.watch import wait_for_storage
from elastic_daemon.concurrency import run_in_daemon_thread
from elastic_daemon.errors import ConfigError
from elastic_daemon.model_size.estimate import vllm_weight_files
from elastic_daemon.model_size.safetensors_io import Extent, read_ahead
from elastic_daemon.process.resources import require_memory
from elastic_daemon.settings.early_flags import peek_flag

_libc = ctypes.CDLL(None)  # unlike the module mmap, it lets other threads run while the storage hangs
_libc.mmap.restype = ctypes.c_ssize_t


def drops_cache_on_open(path: Path) -> bool:
    """True only if it surely is: seen twice, since memory may be short at any moment. Raises OSError."""
    return _is_evicted_on_reopen(path) and _is_evicted_on_reopen(path)


def _is_evicted_on_reopen(path: Path) -> bool:
    with path.open("rb", buffering=0) as file:
        os.pread(file.fileno(), 1, 0)
        if not _is_first_page_cached(file.fileno()):  # ZFS has a cache of its own
            return False
    with path.open("rb", buffering=0) as file:
        return _is_first_page_cached(file.fileno()) is False


def _is_first_page_cached(fd: int) -> bool | None:
    """None: not known. Linux says yes to whoever neither owns the file nor may write it."""
    size, state = ctypes.c_size_t(mmap.PAGESIZE), ctypes.c_ubyte()
    if (address := _libc.mmap(None, size, mmap.PROT_READ, mmap.MAP_SHARED, fd, ctypes.c_int64(0))) == -1:
        return None
    try:
        return None if _libc.mincore(ctypes.c_void_p(address), size, ctypes.byref(state)) else bool(state.value & 1)
    finally:
        _libc.munmap(ctypes.c_void_p(address), size)


log = structlog.get_logger(__name__)

PREFETCH_INTERVAL_S = 600.0
POLL_INTERVAL_S = 1.0


def prefetch_checkpoint(directory: Path, vllm_flags: Sequence[str] = ()) -> None:
    """Raises ConfigError; and OSError, also where the weights would not stay: if not all fit, the last ones push the
    first ones out."""
    wait_for_storage(directory)
    files = [
        Extent(str(path), 0, path.stat().st_size) for path in vllm_weight_files(directory, _get_load_format(vllm_flags))
    ]
    require_memory(sum(file.size for file in files))
    if files and drops_cache_on_open(Path(files[0].path)):  # or all of it would be fetched each time, for nothing
        raise OSError(
            f"the mount of {directory} drops the page cache whenever a file is opened: mount it so that it keeps it "
            "(FUSE: kernel_cache), or serve a copy on a local disk"
        )
    read_ahead(files)


def _get_load_format(vllm_flags: Sequence[str]) -> str:
    """Of flags that vLLM has taken."""
    return (peek_flag(vllm_flags, "--load-format") or "auto").lower()


class ResidentCheckpoint:
    """On this host."""

    def __init__(self) -> None:
        self._is_resident: bool | None = None
        self._reading = False

    async def prefetch(self, directory: Path, vllm_flags: Sequence[str]) -> None:
        """Nothing while the disk is still at the last time."""
        if self._reading:
            return
        self._reading, began = True, time.monotonic()
        try:
            await run_in_daemon_thread(partial(prefetch_checkpoint, directory, vllm_flags))
        except (OSError, ConfigError) as error:
            if self._is_resident is not False:
                log.warning("checkpoint_not_kept", reason=str(error), hint="after a loss it may come from the disk")
            self._is_resident = False
        else:
            if not self._is_resident:
                log.info("checkpoint_kept", seconds=round(time.monotonic() - began, 1))
            self._is_resident = True
        finally:
            self._reading = False


async def keep_resident(
    directory: Path,
    is_wanted: Callable[[], bool],
    prefetch_remote: Callable[[], None],
    interval_s: float = PREFETCH_INTERVAL_S,
    vllm_flags: Sequence[str] = (),
) -> None:
    """Until it is cancelled. `elsewhere`: has the other hosts do the same, once."""
    here = ResidentCheckpoint()
    while True:
        while not is_wanted():
            await asyncio.sleep(min(POLL_INTERVAL_S, interval_s))
        prefetch_remote()
        await here.prefetch(directory, vllm_flags)
        await asyncio.sleep(interval_s)
