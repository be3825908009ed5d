"""One directory in the hands of one daemon: what it puts there has names of its own, and nothing else is touched.

Any directory can be named as runtime directory, also one that somebody works in. So a file goes only if its name, its
kind and its place say that a daemon made it, and where something of another's has such a name the start is refused.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import shutil
import socket
import stat
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import IO, Final

from elastic_daemon.errors import StartError

LOCK_FILE: Final = "daemon.lock"

SOCKET_NAMES: Final = ("control.sock", "http.sock", "input.sock", "output.sock")

FALLBACK_HOME: Final = "elastic-daemon-home"
"""In `scratch`, for a user who has no home to write to. It goes with all in it, so it has nobody else's name."""

SUBDIR_PATTERNS: Final[Mapping[str, re.Pattern[str]]] = {
    "scratch": re.compile(r"fence|store|torch-\d+|lifeline-\d+(-\d+)?"),
    "experts": re.compile(r"\d+-\d+\.expert|\.rank-\d+(-\d+)?\.tmp"),
}
"""What daemons make in each."""

PROC_FD_LINK: Final = re.compile(r"/proc/\d+/fd/\d+")
"""Where a name leads that was restored: to what a daemon holds open."""

STALE_SOCKET_TIMEOUT_S: Final = 2.0
"""How long the processes of a daemon that was killed may take to let go of their sockets."""

RUNTIME_DIR_HINT: Final = "give this daemon another --runtime-dir"


class LockedDirectory:
    """A directory that no other live daemon has. A lock on a file in it tells a live owner from what a dead one left.

    The directory is locked too, since systemd-tmpfiles leaves those alone that are.
    """

    def __init__(self, path: Path) -> None:
        """Changes nothing in a directory that is there but the lock file. Raises StartError."""
        self.path = path
        try:
            self._created = _make_private_dir(path)
            self.fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except OSError as error:
            raise _unusable_error(path, error) from error
        try:
            _check_owner(path, os.fstat(self.fd))
            self._lock, self._had_stale_lock = self._acquire_lock()
        except BaseException:
            os.close(self.fd)
            raise
        with contextlib.suppress(OSError):  # somebody cleans up there right now
            fcntl.flock(self.fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
        self._owned_subdirs: set[str] = set()  # to be removed when they are empty

    @property
    def is_at_path(self) -> bool:
        """Whether its path still leads to it."""
        with contextlib.suppress(OSError):
            return os.path.samestat(os.stat(self.path), os.fstat(self.fd))
        return False

    def restore_lock(self) -> None:
        """Make the lock file anew if somebody has removed it. Who has it by now finds that we listen, and gives up."""
        with contextlib.suppress(FileNotFoundError):
            os.stat(LOCK_FILE, dir_fd=self.fd)
            return
        with contextlib.suppress(StartError):
            before, (self._lock, _) = self._lock, self._acquire_lock()
            before.close()

    def initialize(self, timeout_s: float = STALE_SOCKET_TIMEOUT_S) -> None:
        """Remove what a dead daemon left, and make the folders. Raises StartError.

        `timeout_s`: for processes of that daemon that still end.
        """
        try:
            _remove_fd_links(self.fd)
            for name in SOCKET_NAMES:
                self._remove_stale_socket(name, timeout_s)
            for name in SUBDIR_PATTERNS:
                _clear_subdir(self.fd, name)
                with contextlib.suppress(FileExistsError):
                    os.mkdir(name, 0o700, dir_fd=self.fd)
                    self._owned_subdirs.add(name)
                if self._had_stale_lock:
                    self._owned_subdirs.add(name)
        except OSError as error:
            raise _unusable_error(self.path, error) from error

    def release(self) -> None:
        """Remove what this daemon made: nothing of whoever has this path by now."""
        with contextlib.suppress(OSError):
            _remove_fd_links(self.fd)
        for name in SOCKET_NAMES:
            with contextlib.suppress(OSError):
                if stat.S_ISSOCK(os.stat(name, dir_fd=self.fd, follow_symlinks=False).st_mode):
                    os.unlink(name, dir_fd=self.fd)
        for name in SUBDIR_PATTERNS:
            with contextlib.suppress(OSError):
                _clear_subdir(self.fd, name)
                if name in self._owned_subdirs:
                    os.rmdir(name, dir_fd=self.fd)
        with contextlib.suppress(OSError):
            if os.path.samestat(os.fstat(self._lock.fileno()), os.stat(LOCK_FILE, dir_fd=self.fd)):
                os.unlink(LOCK_FILE, dir_fd=self.fd)  # while it is locked
        with contextlib.suppress(OSError):
            if self._created and os.path.samestat(os.stat(self.path), os.fstat(self.fd)):
                os.rmdir(self.path)
        self._lock.close()
        os.close(self.fd)

    def _acquire_lock(self) -> tuple[IO[str], bool]:
        """The lock file with our pid in it, and whether a daemon had left one."""
        while True:
            try:
                lock = os.fdopen(os.open(LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600, dir_fd=self.fd), "r+")
            except OSError as error:
                raise _unusable_error(self.path, error) from error
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                # An owner that closed after our open has removed this file, and the next one locks another.
                if not os.path.samestat(os.fstat(lock.fileno()), os.stat(LOCK_FILE, dir_fd=self.fd)):
                    raise FileNotFoundError
            except FileNotFoundError:
                lock.close()
                continue
            except BlockingIOError as error:
                owner = lock.read(32).strip() or "unknown"
                lock.close()
                raise StartError(
                    f"another daemon (pid {owner}) uses {self.path}; stop it, or give this one --runtime-dir"
                ) from error
            before = lock.read(32)
            if before.strip() and not before.strip().isdecimal():
                lock.close()
                raise StartError(f"{self.path / LOCK_FILE} is not the lock of a daemon: {RUNTIME_DIR_HINT}")
            with contextlib.suppress(OSError):  # a full disk has no room for the pid, and the lock holds without it
                os.ftruncate(lock.fileno(), 0)
                os.pwrite(lock.fileno(), b"%d\n" % os.getpid(), 0)
            return lock, bool(before)

    def _remove_stale_socket(self, name: str, timeout_s: float) -> None:
        """Remove what is left of a socket where nobody listens any more. Raises StartError for anything else."""
        until = time.monotonic() + timeout_s
        while True:
            try:
                if not stat.S_ISSOCK(os.stat(name, dir_fd=self.fd, follow_symlinks=False).st_mode):
                    raise StartError(f"{self.path / name} is no socket of a daemon: {RUNTIME_DIR_HINT}")
                if not is_listening(f"/proc/self/fd/{self.fd}/{name}"):
                    return os.unlink(name, dir_fd=self.fd)
            except FileNotFoundError:
                return None
            if time.monotonic() > until:
                raise StartError(f"somebody listens on {self.path / name}: {RUNTIME_DIR_HINT}")
            time.sleep(0.05)


def _make_private_dir(path: Path) -> bool:
    """Whether there was none. Only what is made here is made private: the mode of all else is somebody's choice."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    try:
        path.mkdir(mode=0o700)
    except FileExistsError:
        return False
    path.chmod(0o700)  # whatever the umask is
    return True


def _check_owner(path: Path, status: os.stat_result) -> None:
    """Whoever may replace our sockets could speak for this daemon. Raises StartError."""
    if os.geteuid() not in (0, status.st_uid) and status.st_uid != 0:
        raise StartError(f"runtime directory {path} belongs to another user (uid {status.st_uid}): {RUNTIME_DIR_HINT}")
    if status.st_mode & stat.S_IWOTH and not status.st_mode & stat.S_ISVTX:
        raise StartError(f"everybody may write to the runtime directory {path}: `chmod o-w` it, or {RUNTIME_DIR_HINT}")


def _remove_fd_links(dir_fd: int) -> None:
    """Remove names that were restored. Raises OSError."""
    with os.scandir(dir_fd) as entries:
        links = [entry.name for entry in entries if entry.is_symlink()]
    for name in links:
        if PROC_FD_LINK.fullmatch(os.readlink(name, dir_fd=dir_fd)):
            os.unlink(name, dir_fd=dir_fd)


def is_listening(path: str) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as client:
        client.setblocking(False)
        try:
            client.connect(path)
        except (ConnectionRefusedError, FileNotFoundError):
            return False
        except OSError:  # it is busy, speaks otherwise, or is not for us
            return True
    return True


def _clear_subdir(dir_fd: int, subdir: str) -> None:
    """Remove what daemons make in one of the folders, if that is there. Raises OSError."""
    with _open_subdir(dir_fd, subdir) as fd:
        if fd is None:
            return
        if subdir == "scratch":
            shutil.rmtree(FALLBACK_HOME, ignore_errors=True, dir_fd=fd)  # it follows no link
        with os.scandir(fd) as entries:
            ours = [entry.name for entry in entries if SUBDIR_PATTERNS[subdir].fullmatch(entry.name)]
        for name in ours:
            with contextlib.suppress(FileNotFoundError, IsADirectoryError):
                os.unlink(name, dir_fd=fd)


@contextlib.contextmanager
def _open_subdir(dir_fd: int, subdir: str) -> Iterator[int | None]:
    try:
        fd = os.open(subdir, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=dir_fd)
    except FileNotFoundError:
        yield None
        return
    try:
        yield fd
    finally:
        os.close(fd)


def _unusable_error(path: Path, error: OSError) -> StartError:
    name = f"{error.filename}: " if isinstance(error.filename, str) and error.filename != str(path) else ""
    return StartError(f"runtime directory {path} cannot be used: {name}{error.strerror}")
