"""The private directory on tmpfs that links to a node's KV segments, and the names of those links.

It has a random name, because /dev/shm is shared with other users. Ranks reach it through a link in the runtime
directory to a descriptor of its owner, the master process or the agent, so nobody can redirect them by taking that name
after a cleanup job. The owner also locks it, which tells the next daemon whether it is a leftover.
"""

import contextlib
import fcntl
import os
import re
import shutil
import tempfile
from pathlib import Path
from typing import Final

from elastic_daemon.node.kv_pool.files import FileHolder
from elastic_daemon.node.kv_pool.sizing import Demand, Room, largest_segment
from elastic_daemon.node.resources import file_system_capacity, is_memory_backed, memory_capacities
from elastic_daemon.node.runtime.directory import RuntimePaths
from elastic_daemon.node.runtime.rank_files import try_unlink

SHARED_MEMORY_DIR: Final = Path("/dev/shm")
DIRECTORY_PREFIX: Final = "elastic-daemon-kv-pool-"
FILE_NAME: Final = re.compile(r"\.?(\d+)-.*")
"""Matches all files of a rank, including temporary ones. The group is its incarnation."""

_OPEN_FLAGS: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


def segment_path(directory: Path, incarnation: int, number: int = 0) -> Path:
    return directory / f"{incarnation}-{number}.kv"


def list_files(directory: Path) -> dict[int, list[Path]]:
    """Return the files of each incarnation."""
    files: dict[int, list[Path]] = {}
    with contextlib.suppress(OSError):  # its owner is about to replace it
        for path in directory.iterdir():
            if match := FILE_NAME.fullmatch(path.name):
                files.setdefault(int(match[1]), []).append(path)
    return files


def measure_room(directory: Path) -> Room:
    """Raises OSError."""
    return Room(memory_capacities(), file_system_capacity(directory))


def affordable_bytes(directory: Path, wanted: int) -> int:
    """Return how much of `wanted` a rank may allocate right now. Memory may have become short since it was forked."""
    try:
        return min(wanted, largest_segment(measure_room(directory), Demand(ranks=1)))
    except OSError:
        return 0


class PoolDirectory:
    """Owns the directory behind `runtime.kv_pool_dir`, and its files. That link is absent while no tmpfs is usable."""

    def __init__(self, runtime: RuntimePaths, *, wanted: bool) -> None:
        """Remove the directories of this user's killed daemons, even if no pool is `wanted` now."""
        self.wanted = wanted
        self._runtime = runtime
        self._pid = os.getpid()
        self._fd: int | None = None
        self._path = Path()
        self._files = FileHolder()
        for parent in self._parents:
            _remove_leftovers(parent)

    @property
    def _parents(self) -> tuple[Path, ...]:
        return SHARED_MEMORY_DIR, self._runtime.path

    def ensure(self) -> None:
        """Create the directory, its spare files and the link, unless they exist. Call this periodically."""
        if not self.wanted:
            return
        with contextlib.suppress(OSError):  # the next call retries
            if self._fd is None or not os.fstat(self._fd).st_nlink:
                self._create()
            link = self._runtime.kv_pool_dir
            target = Path(f"/proc/{self._pid}/fd/{self._fd}")
            if not link.is_symlink() or link.readlink() != target:
                link.unlink(missing_ok=True)
                link.symlink_to(target)
        if self._fd is not None:  # even if the runtime directory is unusable
            with contextlib.suppress(OSError):
                self._files.restock(Path(f"/proc/{self._pid}/fd/{self._fd}"))

    def _create(self) -> None:
        """Create the directory on the tmpfs with the most free space. Raise OSError."""
        free = {}
        for parent in self._parents:
            with contextlib.suppress(OSError):
                if is_memory_backed(parent) and os.access(parent, os.W_OK):
                    free[parent] = file_system_capacity(parent).free
        if not free:
            raise FileNotFoundError("no writable tmpfs")
        parent = max(free, key=free.__getitem__)
        if SHARED_MEMORY_DIR in free and parent.stat().st_dev == SHARED_MEMORY_DIR.stat().st_dev:
            parent = SHARED_MEMORY_DIR  # every daemon looks for leftovers there
        while True:
            path = Path(tempfile.mkdtemp(prefix=DIRECTORY_PREFIX, dir=parent.absolute()))
            # Until it is locked, another daemon that starts may remove it as a leftover.
            with contextlib.suppress(FileNotFoundError, BlockingIOError):
                fd = _lock_own_directory(path)
                break
        os.fchmod(fd, 0o700)  # regardless of the umask
        if self._fd is None:
            self._fd = fd
        else:
            os.dup2(fd, self._fd, inheritable=False)
            os.close(fd)
        self._path = path

    def close(self) -> None:
        """Remove the directory with all segments, and the link."""
        self.wanted = False
        if self._fd is not None:
            try_unlink(self._runtime.kv_pool_dir)
            shutil.rmtree(self._path, ignore_errors=True)
            self._files.close()
            os.close(self._fd)
            self._fd = None


def _lock_own_directory(path: Path) -> int:
    """Return a locked descriptor. Raise OSError if the directory is locked, gone or another user's."""
    fd = os.open(path, _OPEN_FLAGS)
    try:
        if os.fstat(fd).st_uid != os.geteuid():
            raise PermissionError(f"{path} belongs to another user")
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if not os.fstat(fd).st_nlink:
            raise FileNotFoundError(path)
    except OSError:
        os.close(fd)
        raise
    return fd


def _remove_leftovers(parent: Path) -> None:
    with contextlib.suppress(OSError):
        for path in list(parent.glob(f"{DIRECTORY_PREFIX}*")):
            with contextlib.suppress(OSError):
                fd = _lock_own_directory(path)
                shutil.rmtree(path, ignore_errors=True)
                os.close(fd)
