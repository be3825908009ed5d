"""Keeps the checkpoint in the page cache, because all clients wait while a repair reads experts from it.

Startup caches only the experts that this node's ranks already hold, which a repair needs least, and pages may be
evicted in the months before a GPU fails. So missing pages are read periodically. Nothing is locked in memory.
"""

import ctypes
import mmap
import os
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import structlog

from elastic_daemon.checkpoint.safetensors_io import Extent, read_ahead
from elastic_daemon.checkpoint.size.estimate import vllm_weight_files
from elastic_daemon.concurrency import run_in_daemon_thread
from elastic_daemon.errors import ConfigError
from elastic_daemon.node.checkpoint_watch import wait_for_storage
from elastic_daemon.node.resources import require_memory
from elastic_daemon.settings.early_flags import peek_flag

log = structlog.get_logger(__name__)

_libc = ctypes.CDLL(None)  # unlike the mmap module, ctypes releases the GIL while the storage hangs
_libc.mmap.restype = ctypes.c_ssize_t


def drops_cache_on_open(path: Path) -> bool:
    """Return True if opening the file evicts it from the page cache, which is FUSE's default. Raises OSError."""
    # Test twice, because memory pressure can evict a page at any moment.
    return _is_evicted_on_reopen(path) and _is_evicted_on_reopen(path)


def _is_evicted_on_reopen(path: Path) -> bool:
    with path.open("rb", buffering=0) as file:
        os.pread(file.fileno(), 1, 0)
        if not _is_first_page_cached(file.fileno()):  # ZFS has a cache of its own
            return False
    with path.open("rb", buffering=0) as file:
        return _is_first_page_cached(file.fileno()) is False


def _is_first_page_cached(fd: int) -> bool | None:
    """Return None if unknown. Linux always reports True to a user who neither owns the file nor may write it."""
    size, state = ctypes.c_size_t(mmap.PAGESIZE), ctypes.c_ubyte()
    if (address := _libc.mmap(None, size, mmap.PROT_READ, mmap.MAP_SHARED, fd, ctypes.c_int64(0))) == -1:
        return None
    try:
        return None if _libc.mincore(ctypes.c_void_p(address), size, ctypes.byref(state)) else bool(state.value & 1)
    finally:
        _libc.munmap(ctypes.c_void_p(address), size)


def list_weight_files(directory: Path, vllm_flags: Sequence[str]) -> list[Path]:
    """Return the files that ranks load. Call this in a thread. Raises ConfigError or OSError."""
    wait_for_storage(directory)
    return vllm_weight_files(directory, (peek_flag(vllm_flags, "--load-format") or "auto").lower())


def _list_extents(directory: Path, vllm_flags: Sequence[str]) -> list[Extent]:
    return [Extent(str(path), 0, path.stat().st_size) for path in list_weight_files(directory, vllm_flags)]


def prefetch_checkpoint(directory: Path, vllm_flags: Sequence[str] = ()) -> None:
    """Read the weight files into the page cache.

    Raises ConfigError or OSError, also if they would not stay cached: unless all fit, the last evict the first.
    """
    files = _list_extents(directory, vllm_flags)
    require_memory(sum(file.size for file in files))
    if files and drops_cache_on_open(Path(files[0].path)):  # every round would fetch all files again
        raise OSError(
            f"the mount of {directory} drops the page cache whenever a file is opened. Mount it with caching "
            "(FUSE: kernel_cache), or serve a copy on a local disk"
        )
    read_ahead(files)


class ResidentCheckpoint:
    """Prefetches the checkpoint on this node, and logs when that starts or stops working."""

    def __init__(self) -> None:
        self._is_resident: bool | None = None
        self._reading = False

    async def prefetch(self, directory: Path, vllm_flags: Sequence[str]) -> None:
        """Prefetch once, unless the previous call is still running."""
        if self._reading:
            return
        self._reading, started = True, time.monotonic()
        try:
            await run_in_daemon_thread(partial(prefetch_checkpoint, directory, vllm_flags))
        except (OSError, ConfigError) as error:
            if self._is_resident is not False:
                log.warning("checkpoint_not_kept", reason=str(error), hint="a recovery may have to read from disk")
            self._is_resident = False
        else:
            if not self._is_resident:
                log.info("checkpoint_kept", seconds=round(time.monotonic() - started, 1))
            self._is_resident = True
        finally:
            self._reading = False
