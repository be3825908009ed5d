"""The files of KV segments, which have no name on any file system, so that the kernel frees them with their holders.

KV blocks reveal the prompts, and no cleanup code runs after a SIGKILL. The master process or the agent therefore holds
each file open, and the pool's directory has only links to its descriptors. It keeps a few empty files in stock, and a
rank takes one by renaming its link, so neither has to send the other a request.
"""

import contextlib
import errno
import os
import stat
import tempfile
import time
from pathlib import Path
from typing import Final

from elastic_daemon.node.runtime.rank_files import try_unlink

SPARE_PREFIX: Final = "spare-"
SPARE_FILES: Final = 16
RESTOCK_TIMEOUT_S, RESTOCK_POLL_S = 5.0, 0.02


class FileHolder:
    """Keeps files open for as long as their links exist."""

    def __init__(self) -> None:
        self._links: dict[int, int] = {}  # a descriptor of the link itself, which follows renames, by that of its file

    def restock(self, directory: Path) -> None:
        """Free the files whose links were deleted, and replace the spare ones that were taken. Raises OSError."""
        for fd in [fd for fd, link in self._links.items() if not os.fstat(link).st_nlink]:
            self._free(fd)
        for _ in range(SPARE_FILES - len(_list_spares(directory))):
            with contextlib.ExitStack() as cleanup:
                fd, name = tempfile.mkstemp(dir=directory)
                cleanup.callback(os.close, fd)
                os.unlink(name)
                os.symlink(f"/proc/{os.getpid()}/fd/{fd}", name)
                cleanup.callback(try_unlink, Path(name))
                link = os.open(name, os.O_PATH | os.O_NOFOLLOW)
                cleanup.callback(os.close, link)
                os.rename(name, directory / f"{SPARE_PREFIX}{fd}")
                self._links[fd] = link
                cleanup.pop_all()

    def close(self) -> None:
        for fd in list(self._links):
            self._free(fd)

    def _free(self, fd: int) -> None:
        with contextlib.suppress(OSError):
            os.ftruncate(fd, 0)  # forks of this process may have it open too
        os.close(self._links.pop(fd))
        os.close(fd)


def _list_spares(directory: Path) -> list[str]:
    return [name for name in os.listdir(directory) if name.startswith(SPARE_PREFIX)]


def create_file(path: Path) -> int:
    """Return a descriptor of a new, empty file at `path`. Raises OSError.

    A daemon's pool is always behind a link. Any other directory has no holder, and gets an ordinary file.
    """
    directory = path.parent
    if os.path.isdir(directory) and not directory.is_symlink():
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    if os.path.lexists(path):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path))
    deadline = time.monotonic() + RESTOCK_TIMEOUT_S
    while time.monotonic() < deadline:
        for name in _list_spares(directory):
            with contextlib.suppress(FileNotFoundError):  # another rank was faster
                os.rename(directory / name, path)
                return open_file(path, os.O_RDWR)
        time.sleep(RESTOCK_POLL_S)
    raise TimeoutError(errno.ETIMEDOUT, "the master process or agent provides no file for a segment")


def open_file(path: Path, flags: int) -> int:
    """Open a regular file of this user, or raise OSError. A link counts only if its file has no name elsewhere."""
    fd = os.open(path, flags | os.O_NONBLOCK)
    status = os.fstat(fd)
    if stat.S_ISREG(status.st_mode) and status.st_uid == os.geteuid() and not (status.st_nlink and path.is_symlink()):
        return fd
    os.close(fd)
    raise PermissionError(errno.EPERM, "not a file of the KV pool", str(path))


def delete_file(path: Path) -> None:
    """Delete a file if possible. Its memory is freed here, because that would stall its holder's loop."""
    with contextlib.suppress(OSError), open(open_file(path, os.O_WRONLY), "wb", buffering=0) as file:
        file.truncate(0)
    try_unlink(path)
