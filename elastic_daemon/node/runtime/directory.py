"""The runtime directory, which holds a running daemon's sockets and scratch files, and its recovery after deletion.

A cleanup job, or a logout that removes /run/user/UID, can delete the directory. Children therefore reach it through a
file descriptor of the master process (/proc/PID/fd/N), which also keeps its files open. After a deletion, a new
directory is put behind that descriptor, with symlinks to the open files.
"""

import contextlib
import os
import tempfile
import time
from collections.abc import Collection
from pathlib import Path
from typing import Final

from elastic_daemon.errors import StartError
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.node.runtime.files import (
    ADAPTER_FILE,
    ADAPTERS_DIR,
    FALLBACK_TEMP_DIR,
    SOCKET_NAMES,
    SUBDIR_PATTERNS,
    LockedDirectory,
    is_listening,
)
from watchdog.system.runtime_dir import temp_dir_path

MAX_SOCKET_PATH_BYTES = 107
"""Linux's limit for the path of a Unix socket."""

FENCE_FILE: Final = "scratch/fence"

NODES_SOCKET: Final = "nodes.sock"
"""Where the hub passes the connections of worker nodes' gateways to the front end."""

STORE_FILE: Final = "store"
"""The file in `scratch` with the loopback address and port of the supervisor's rendezvous store."""

PINNED_FILES: Final = (*SOCKET_NAMES, FENCE_FILE, f"scratch/{STORE_FILE}", "nvml-simulator.state")
"""Files that must stay reachable for processes that start later."""

CHECK_INTERVAL_S: Final = 0.5

RECLAIM_INTERVAL_S: Final = 5.0
"""The interval between attempts to move back to the configured path."""


class RuntimePaths:
    """The layout of the runtime directory."""

    path: Path
    """The configured path, where operator commands look for the daemon."""
    error: str | None
    """Why the daemon is not at `path`, if it is not."""

    @property
    def stable_path(self) -> Path:
        """The path that the daemon's own processes use."""
        raise NotImplementedError

    def use_plain_path(self) -> None:
        """Make `stable_path` the real path, for systems where children cannot access the master's descriptors."""
        raise NotImplementedError

    @property
    def control_socket(self) -> str:
        return str(self.stable_path / "control.sock")

    @property
    def http_socket(self) -> str:
        return http_socket_path(self.stable_path)

    @property
    def relay_socket(self) -> str:
        return str(self.stable_path / "relay.sock")

    @property
    def nodes_socket(self) -> str:
        return str(self.stable_path / NODES_SOCKET)

    @property
    def scratch(self) -> Path:
        return self.stable_path / "scratch"

    @property
    def fence_word(self) -> Path:
        return self.stable_path / FENCE_FILE

    @property
    def experts_dir(self) -> Path:
        """The directory of expert copies, which outlive ranks but not the daemon."""
        return self.stable_path / "experts"

    @property
    def kv_pool_dir(self) -> Path:
        """A link to the directory of the KV pool, which is on a tmpfs even if this one is not."""
        return self.scratch / "kv-pool"

    @property
    def adapters_dir(self) -> Path:
        """The directory of the LoRA adapters that were loaded while serving."""
        return self.stable_path / ADAPTERS_DIR

    def list_adapters(self) -> frozenset[str]:
        """Return the digests of the complete adapter files."""
        with contextlib.suppress(OSError):
            return frozenset(filter(ADAPTER_FILE.fullmatch, os.listdir(self.adapters_dir)))
        return frozenset()

    def expert_copy_path(self, layer: int, expert: int) -> Path:
        return self.experts_dir / expert_copy_name(layer, expert)

    def list_expert_copies(self) -> frozenset[tuple[int, int]]:
        """Return (layer, expert) of every stored copy."""
        with contextlib.suppress(OSError):
            names = (path.name.removesuffix(".expert").split("-") for path in self.experts_dir.glob("*-*.expert"))
            return frozenset((int(layer), int(expert)) for layer, expert in names)
        return frozenset()

    @property
    def zmq_addresses(self) -> dict[str, str]:
        """The ZMQ addresses that connect the ranks and the front end."""
        return {f"{name}_address": f"ipc://{self.stable_path / name}.sock" for name in ("input", "output")}


class RuntimeDir(RuntimePaths):
    """Owns the runtime directory, and keeps `stable_path` valid whatever happens to `path`."""

    def __init__(self, path: Path) -> None:
        """Lock the directory without clearing it. Raise StartError if another daemon holds it or it is unusable."""
        self.path = path
        self.error = None
        longest = len(os.fsencode(path)) + 1 + max(map(len, SOCKET_NAMES))
        if longest > MAX_SOCKET_PATH_BYTES:
            raise StartError(
                f"runtime directory {path} is {longest - MAX_SOCKET_PATH_BYTES} bytes too long for Unix socket paths. "
                "Pass a shorter --runtime-dir"
            )
        self._directory = LockedDirectory(path)
        self._pid = os.getpid()  # forks must return the master's paths, which stay valid after they exit
        self._stable_fd: int | None = os.dup(self._directory.fd)
        self.extra_pinned: Collection[str] = ()
        """Further names to keep open, in addition to `PINNED_FILES`."""
        self._subdirs = list(SUBDIR_PATTERNS)
        self._pinned_adapters: set[str] = set()
        self._pinned_fds: dict[str, int] = {}
        self._previously_missing: set[str] = set()
        self._next_check_at = 0.0
        os.register_at_fork(after_in_child=self._unpin_all)  # or deleted files would use space while a fork lives

    def initialize(self) -> FenceWord:
        """Remove a killed daemon's leftovers, create the fence word and ensure a temp directory. Raise StartError."""
        self._directory.initialize()
        try:
            self._ensure_temp_dir()
            return FenceWord(self.fence_word, writer=True)
        except OSError as error:
            raise StartError(f"runtime directory {self.path} cannot be used: {error.strerror}") from error

    def _ensure_temp_dir(self) -> None:
        """Set TMPDIR if no temporary directory is writable: torch cannot even be imported without one."""
        try:
            tempfile.gettempdir()
        except FileNotFoundError:
            name = f"scratch/{FALLBACK_TEMP_DIR}"
            self._subdirs.append(name)
            (self.path / name).mkdir(mode=0o700, exist_ok=True)
            os.environ["TMPDIR"] = str(self.path.absolute() / name)

    def use_plain_path(self) -> None:
        if self._stable_fd is not None:
            os.close(self._stable_fd)
            self._stable_fd = None

    @property
    def stable_path(self) -> Path:
        return self._directory.path if self._stable_fd is None else Path(f"/proc/{self._pid}/fd/{self._stable_fd}")

    def check(self, now: float | None = None) -> bool:
        """Restore deleted files, and return whether the whole directory was replaced.

        Calls that pass `now` are rate-limited.
        """
        if now is not None and now < self._next_check_at:
            return False
        self._next_check_at = time.monotonic() + CHECK_INTERVAL_S
        moved = not self._directory.is_at_path or self._directory.path != self.path
        moved = moved and self._relocate()
        with contextlib.suppress(OSError):  # the next check retries
            self._directory.restore_lock()
            self._restore_files(immediately=moved)
        self.release_stale_sockets()
        return moved

    def release_stale_sockets(self) -> None:
        """Close the pinned sockets of dead processes if the file system is out of inodes.

        The next supervisor or front end replaces these sockets, which frees their inodes only if they are not open.
        """
        with contextlib.suppress(OSError):
            space = os.fstatvfs(self._directory.fd)
            if not space.f_files or space.f_favail >= len(SOCKET_NAMES):  # btrfs reports no inode count
                return
            for name in self._pinned_fds.keys() & SOCKET_NAMES:
                is_link = os.path.islink(f"/proc/self/fd/{self._directory.fd}/{name}")  # it points to our descriptor
                if not is_link and not is_listening(f"/proc/self/fd/{self._pinned_fds[name]}"):
                    os.close(self._pinned_fds.pop(name))

    def close(self) -> None:
        """Remove this daemon's files, but none of a daemon that has taken over the path."""
        self._directory.release()
        self._unpin_all()
        if self._stable_fd is not None:
            os.close(self._stable_fd)

    def _unpin_all(self) -> None:
        while self._pinned_fds:
            os.close(self._pinned_fds.popitem()[1])

    def _relocate(self) -> bool:
        """Recreate the directory at `path`, or else in a temporary directory. Return whether it has moved."""
        try:
            directory, self.error = _lock_and_initialize(self.path), None
        except StartError as error:
            if self._directory.is_at_path:
                self._next_check_at = time.monotonic() + RECLAIM_INTERVAL_S
                return False
            self.error = str(error)
            if self._stable_fd is None:
                return False
            try:
                directory = _lock_and_initialize(temp_dir_path(f"elastic-daemon-{os.getuid()}-{os.getpid()}"))
            except StartError as fallback_error:
                self.error = f"{error}; {fallback_error}"
                return False
            self.error = f"{error}; this daemon is at --runtime-dir {directory.path} meanwhile"
        previous, self._directory = self._directory, directory
        if self._stable_fd is not None:
            os.dup2(directory.fd, self._stable_fd, inheritable=False)
        previous.release()
        return True

    def _restore_files(self, *, immediately: bool) -> None:
        """Pin the files that exist, and replace missing ones with symlinks to their pinned descriptors.

        Sockets disappear briefly when the front end restarts, so a file must be missing in two consecutive checks,
        unless `immediately` is set.
        """
        for subdir in self._subdirs:
            with contextlib.suppress(FileExistsError):
                os.mkdir(subdir, 0o700, dir_fd=self._directory.fd)
                immediately |= subdir == ADAPTERS_DIR
        adapters = {f"{ADAPTERS_DIR}/{digest}" for digest in self.list_adapters()}
        # Single adapters are deleted on purpose.
        self._pinned_adapters = adapters | self._pinned_adapters if immediately else adapters
        missing: set[str] = set()
        names = {*PINNED_FILES, *self.extra_pinned, *self._pinned_adapters}
        for name in self._pinned_fds.keys() - names:
            os.close(self._pinned_fds.pop(name))
        for name in names:
            try:
                status = os.stat(name, dir_fd=self._directory.fd)
            except FileNotFoundError:
                if name in self._pinned_fds:
                    missing.add(name)
                continue
            if name not in self._pinned_fds or not os.path.samestat(status, os.fstat(self._pinned_fds[name])):
                self._pin(name)
        for name in missing if immediately else missing & self._previously_missing:
            with contextlib.suppress(FileExistsError):
                os.mkdir(os.path.dirname(name) or ".", 0o700, dir_fd=self._directory.fd)
            with contextlib.suppress(FileExistsError):
                os.symlink(f"/proc/{self._pid}/fd/{self._pinned_fds[name]}", name, dir_fd=self._directory.fd)
        self._previously_missing = missing

    def _pin(self, name: str) -> None:
        fd = os.open(name, os.O_PATH | os.O_CLOEXEC, dir_fd=self._directory.fd)
        if (previous := self._pinned_fds.pop(name, None)) is not None:
            os.close(previous)
        self._pinned_fds[name] = fd


def _lock_and_initialize(path: Path) -> LockedDirectory:
    directory = LockedDirectory(path)
    try:
        directory.initialize(timeout_s=0.0)
    except StartError:
        directory.release()
        raise
    return directory


def expert_copy_name(layer: int, expert: int) -> str:
    return f"{layer}-{expert}.expert"


def http_socket_path(path: Path) -> str:
    """Return the socket that serves the control routes of the daemon with runtime directory `path`."""
    return str(path / "http.sock")
