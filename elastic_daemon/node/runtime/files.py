"""Locks a runtime directory for one daemon, and removes only files that a daemon created.

Any directory can be the runtime directory, even one that holds a user's work. A file is removed only if its name, type
and location identify it as a daemon's, and startup fails if a foreign file has a reserved name.
"""

import contextlib
import errno
import fcntl
import os
import re
import shutil
import socket
import stat
import time
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Final

from elastic_daemon.errors import StartError

LOCK_FILE: Final = "daemon.lock"

SOCKET_NAMES: Final = ("control.sock", "http.sock", "input.sock", "nodes.sock", "output.sock", "relay.sock")

FALLBACK_HOME: Final = "elastic-daemon-home"
"""A home in `scratch` for users without a writable one. It is removed recursively, hence the distinctive name."""

FALLBACK_TEMP_DIR: Final = "elastic-daemon-tmp"
"""Likewise, a temporary directory for systems without a writable one."""

ADAPTERS_DIR: Final = "adapters"
ADAPTER_FILE: Final = re.compile(r"[0-9a-f]{32}")

SUBDIR_PATTERNS: Final[Mapping[str, re.Pattern[str]]] = {
    "scratch": re.compile(
        r"fence|store|kv-pool|state-dir|torch-\d+|lifeline-\d+(-\d+)?|references-[\d.-]+|weights-\w+"
    ),
    "experts": re.compile(r"\d+-\d+\.expert|\.rank-\d+(-\d+)?\.tmp"),
    ADAPTERS_DIR: re.compile(rf"{ADAPTER_FILE.pattern}(\.part)?|incoming-[0-9a-f]{{16}}(\.json)?"),
}
"""The names of the files that a daemon creates in each subdirectory."""

PROC_FD_LINK: Final = re.compile(r"/proc/\d+/fd/\d+")
"""The symlink target of a restored file."""

STALE_SOCKET_TIMEOUT_S: Final = 2.0
"""How long a killed daemon's processes may take to close their sockets."""

RUNTIME_DIR_HINT: Final = "pass another --runtime-dir"


class LockedDirectory:
    """A directory held by one daemon. The lock file distinguishes a live owner from a dead one's leftovers.

    The directory itself is locked too, because systemd-tmpfiles skips locked directories.
    """

    def __init__(self, path: Path) -> None:
        """Create the directory if needed and take the lock, changing nothing else. Raise StartError."""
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
        with contextlib.suppress(OSError):  # a cleanup holds the lock right now
            fcntl.flock(self.fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
        self._owned_subdirs: set[str] = set()  # removed on release, if empty

    @property
    def is_at_path(self) -> bool:
        """Whether `path` still refers to this directory."""
        with contextlib.suppress(OSError):
            return os.path.samestat(os.stat(self.path), os.fstat(self.fd))
        return False

    def restore_lock(self) -> None:
        """Recreate a deleted lock file. A daemon that locked it meanwhile finds our sockets in use and exits."""
        with contextlib.suppress(FileNotFoundError):
            os.stat(LOCK_FILE, dir_fd=self.fd)
            return
        with contextlib.suppress(StartError):
            previous, (self._lock, _) = self._lock, self._acquire_lock()
            previous.close()

    def initialize(self, timeout_s: float = STALE_SOCKET_TIMEOUT_S) -> None:
        """Remove a dead daemon's files, waiting `timeout_s` for its sockets to close, and create the subdirectories.

        Raise StartError if the directory is unusable.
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
        """Remove this daemon's files, but none of a daemon that has taken over the path."""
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
                os.unlink(LOCK_FILE, dir_fd=self.fd)  # while still holding the lock
        with contextlib.suppress(OSError):
            if self._created and self.is_at_path:
                os.rmdir(self.path)
        self._lock.close()
        os.close(self.fd)

    def _acquire_lock(self) -> tuple[IO[str], bool]:
        """Lock the lock file and write our pid. Return the file, and whether a dead daemon had left it."""
        while True:
            try:
                lock = os.fdopen(os.open(LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600, dir_fd=self.fd), "r+")
            except OSError as error:
                raise _unusable_error(self.path, error) from error
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                # If the owner released it after our open, the file is unlinked and the next daemon locks another.
                if not os.path.samestat(os.fstat(lock.fileno()), os.stat(LOCK_FILE, dir_fd=self.fd)):
                    raise FileNotFoundError
            except FileNotFoundError:
                lock.close()
                continue
            except BlockingIOError as error:
                owner = lock.read(32).strip() or "unknown"
                lock.close()
                raise StartError(
                    f"another daemon (pid {owner}) uses {self.path}: stop it, or {RUNTIME_DIR_HINT}"
                ) from error
            content = lock.read(32)
            if content.strip() and not content.strip().isdecimal():
                lock.close()
                raise StartError(f"{self.path / LOCK_FILE} is not a daemon's lock file: {RUNTIME_DIR_HINT}")
            with contextlib.suppress(OSError):  # on a full disk, the lock works without the pid
                os.ftruncate(lock.fileno(), 0)
                os.pwrite(lock.fileno(), b"%d\n" % os.getpid(), 0)
            return lock, bool(content)

    def _remove_stale_socket(self, name: str, timeout_s: float) -> None:
        """Remove a socket without a listener. Raise StartError if it stays in use or is another type of file."""
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                if not stat.S_ISSOCK(os.stat(name, dir_fd=self.fd, follow_symlinks=False).st_mode):
                    raise StartError(f"{self.path / name} exists and is not a socket: {RUNTIME_DIR_HINT}")
                if not is_listening(f"/proc/self/fd/{self.fd}/{name}"):
                    return os.unlink(name, dir_fd=self.fd)
            except FileNotFoundError:
                return None
            if time.monotonic() > deadline:
                raise StartError(f"another process listens on {self.path / name}: {RUNTIME_DIR_HINT}")
            time.sleep(0.05)


def _make_private_dir(path: Path) -> bool:
    """Create `path` with mode 0700, and return whether it is new. An existing directory keeps its mode."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    try:
        path.mkdir(mode=0o700)
    except FileExistsError:
        return False
    path.chmod(0o700)  # regardless of the umask
    return True


def _check_owner(path: Path, status: os.stat_result) -> None:
    """Raise StartError if another user could replace our sockets and impersonate the daemon."""
    if os.geteuid() not in (0, status.st_uid) and status.st_uid != 0:
        raise StartError(f"runtime directory {path} belongs to another user (uid {status.st_uid}): {RUNTIME_DIR_HINT}")
    if status.st_mode & stat.S_IWOTH and not status.st_mode & stat.S_ISVTX:
        raise StartError(f"runtime directory {path} is world-writable: `chmod o-w` it, or {RUNTIME_DIR_HINT}")


def _remove_fd_links(dir_fd: int) -> None:
    """Remove the symlinks of restored files."""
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
        except OSError:  # the listener is busy, uses another socket type, or denies access
            return True
    return True


def _clear_subdir(dir_fd: int, subdir: str) -> None:
    """Remove a daemon's files from `subdir`, if it exists."""
    try:
        fd = os.open(subdir, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=dir_fd)
    except FileNotFoundError:
        return
    try:
        if subdir == "scratch":
            for name in (FALLBACK_HOME, FALLBACK_TEMP_DIR):
                shutil.rmtree(name, ignore_errors=True, dir_fd=fd)  # does not follow symlinks
        for name in filter(SUBDIR_PATTERNS[subdir].fullmatch, os.listdir(fd)):
            with contextlib.suppress(FileNotFoundError, IsADirectoryError):
                os.unlink(name, dir_fd=fd)
    finally:
        os.close(fd)


def _unusable_error(path: Path, error: OSError) -> StartError:
    name = f"{error.filename}: " if isinstance(error.filename, str) and error.filename != str(path) else ""
    hint = f": {RUNTIME_DIR_HINT}" if error.errno == errno.EROFS else ""
    return StartError(f"runtime directory {path} cannot be used: {name}{error.strerror}{hint}")
