"""The runtime directory: sockets and scratch files of one live daemon, for as long as it lives.

A directory can vanish underneath a daemon: somebody tidies up, or logs out and takes /run/user/UID along. So children
reach it through a descriptor of ours (/proc/PID/fd/N), and not by its path; what was in it is held open. When it is
gone, another one takes its place behind that descriptor, with links to what is held.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Collection
from pathlib import Path
from typing import Final

from elastic_daemon.errors import StartError
from elastic_daemon.process.fence_word import FenceWord
from elastic_daemon.process.runtime_files import SOCKET_NAMES, SUBDIR_PATTERNS, LockedDirectory, is_listening
from watchdog.system.runtime_dir import temp_dir_path

MAX_SOCKET_PATH_BYTES = 107
"""What Linux takes for the path of a Unix socket."""

FENCE_FILE: Final = "scratch/fence"

STORE_FILE: Final = "store"
"""In the scratch folder: address and port of the rendezvous store, which the supervisor has on loopback."""

PINNED_FILES: Final = (*SOCKET_NAMES, FENCE_FILE, f"scratch/{STORE_FILE}", "nvml-simulator.state")
"""What has to stay within reach of processes that start later."""

CHECK_INTERVAL_S: Final = 0.5
"""Between two looks whether all is still there."""

RECLAIM_INTERVAL_S: Final = 5.0
"""Between two attempts to return to the path that was given."""


class RuntimePaths:
    """What is where in the runtime directory.

    `path`: where operators look. `trouble`: why they do not find this daemon there.
    """

    path: Path
    error: str | None

    @property
    def stable_path(self) -> Path:
        """By which its processes reach it."""
        raise NotImplementedError

    def use_plain_path(self) -> None:
        """Children cannot reach the descriptors of the first process: they are given the path as it is."""
        raise NotImplementedError

    @property
    def control_socket(self) -> str:
        return str(self.stable_path / "control.sock")

    @property
    def http_socket(self) -> str:
        return http_socket_path(self.stable_path)

    @property
    def scratch(self) -> Path:
        return self.stable_path / "scratch"

    @property
    def fence_word(self) -> Path:
        return self.stable_path / FENCE_FILE

    @property
    def experts_dir(self) -> Path:
        """Copies of experts that outlive the ranks, not the daemon."""
        return self.stable_path / "experts"

    def expert_copy_path(self, layer: int, expert: int) -> Path:
        return self.experts_dir / expert_copy_name(layer, expert)

    def list_expert_copies(self) -> frozenset[tuple[int, int]]:
        """(layer, expert) of all copies that are there."""
        with contextlib.suppress(OSError):
            names = (path.name.removesuffix(".expert").split("-") for path in self.experts_dir.glob("*-*.expert"))
            return frozenset((int(layer), int(expert)) for layer, expert in names)
        return frozenset()

    @property
    def zmq_addresses(self) -> dict[str, str]:
        """Where ranks and front end meet."""
        return {f"{name}_address": f"ipc://{self.stable_path / name}.sock" for name in ("input", "output")}


class InheritedRuntimeDir(RuntimePaths):
    """That of a supervisor which is no fork of the first process."""

    def __init__(self, path: Path, stable_path: Path, error: str | None) -> None:
        self.path, self.error = path, error
        self._stable_path = stable_path

    @property
    def stable_path(self) -> Path:
        return self._stable_path

    def use_plain_path(self) -> None:
        self._stable_path = self.path


class RuntimeDir(RuntimePaths):
    """Its paths are for children: they stay right whatever becomes of `path`, where operators look."""

    def __init__(self, path: Path) -> None:
        """Take the directory; all in it stays as it is until `furnish`.

        Raises StartError when another live daemon has it, or it cannot be used.
        """
        self.path = path
        self.error = None
        longest = len(os.fsencode(path)) + 1 + max(map(len, SOCKET_NAMES))
        if longest > MAX_SOCKET_PATH_BYTES:
            raise StartError(
                f"runtime directory {path}: its path is {longest - MAX_SOCKET_PATH_BYTES} bytes too long for sockets; "
                "give a shorter --runtime-dir"
            )
        self._directory = LockedDirectory(path)
        self._pid = os.getpid()  # forks give the same paths, which stay right when they end
        self._stable_fd: int | None = os.dup(self._directory.fd)
        self.extra_pinned: Collection[str] = ()
        """Names beside `PINNED_FILES`, for as long as they are here."""
        self._pinned_fds: dict[str, int] = {}
        self._previously_missing: set[str] = set()
        self._next_check_at = 0.0
        os.register_at_fork(after_in_child=self._unpin_all)  # or files would take room for as long as a fork lives

    def initialize(self) -> FenceWord:
        """Clear what a killed daemon left, and make what children need. Raises StartError."""
        self._directory.initialize()
        try:
            return FenceWord(self.fence_word, writer=True)
        except OSError as error:
            raise StartError(f"runtime directory {self.path} cannot be used: {error.strerror}") from error

    def use_plain_path(self) -> None:
        if self._stable_fd is not None:
            os.close(self._stable_fd)
            self._stable_fd = None

    @property
    def stable_path(self) -> Path:
        return self._directory.path if self._stable_fd is None else Path(f"/proc/{self._pid}/fd/{self._stable_fd}")

    def check(self, now: float | None = None) -> bool:
        """Whether all had vanished, and has another place by now, as far as there is one.

        `now`: of the control loop, which may call as often as it likes; None: look in any case.
        """
        if now is not None and now < self._next_check_at:
            return False
        self._next_check_at = time.monotonic() + CHECK_INTERVAL_S
        moved = not self._directory.is_at_path or self._directory.path != self.path
        moved = moved and self._relocate()
        with contextlib.suppress(OSError):  # the next look finds it
            self._directory.restore_lock()
            self._restore_files(immediately=moved)
        self.release_stale_sockets()
        return moved

    def release_stale_sockets(self) -> None:
        """Where no further file can be made, let go of the sockets of processes that have ended.

        The next supervisor or front end removes these and binds its own. That takes no room, unless they are held.
        """
        with contextlib.suppress(OSError):
            space = os.fstatvfs(self._directory.fd)
            if not space.f_files or space.f_favail >= len(SOCKET_NAMES):  # btrfs counts none
                return
            for name in self._pinned_fds.keys() & SOCKET_NAMES:
                is_link = os.path.islink(f"/proc/self/fd/{self._directory.fd}/{name}")  # it leads to our descriptor
                if not is_link and not is_listening(f"/proc/self/fd/{self._pinned_fds[name]}"):
                    os.close(self._pinned_fds.pop(name))

    def close(self) -> None:
        """Remove what is ours, and nothing of whoever has the path by now."""
        self._directory.release()
        self._unpin_all()
        if self._stable_fd is not None:
            os.close(self._stable_fd)

    def _unpin_all(self) -> None:
        while self._pinned_fds:
            os.close(self._pinned_fds.popitem()[1])

    def _relocate(self) -> bool:
        """Begin anew where operators look, or else in a place of our own. Whether there is a new place."""
        try:
            claim, self.error = _lock_and_initialize(self.path), None
        except StartError as error:
            if self._directory.is_at_path:
                self._next_check_at = time.monotonic() + RECLAIM_INTERVAL_S
                return False
            self.error = str(error)
            if self._stable_fd is None:
                return False
            try:
                claim = _lock_and_initialize(temp_dir_path(f"elastic-daemon-{os.getuid()}-{os.getpid()}"))
            except StartError as worse:
                self.error = f"{error}; {worse}"
                return False
            self.error = f"{error}; this daemon is at --runtime-dir {claim.path} meanwhile"
        before, self._directory = self._directory, claim
        if self._stable_fd is not None:
            os.dup2(claim.fd, self._stable_fd, inheritable=False)
        before.release()
        return True

    def _restore_files(self, *, immediately: bool) -> None:
        """Hold open what is there, and link what is not any more.

        A front end that ends takes its sockets with it and the next one makes new ones: what is missing for a moment is
        not lost, unless all is.
        """
        for folder in SUBDIR_PATTERNS:
            with contextlib.suppress(FileExistsError):
                os.mkdir(folder, 0o700, dir_fd=self._directory.fd)
        missing: set[str] = set()
        for name in self._pinned_fds.keys() - {*PINNED_FILES, *self.extra_pinned}:
            os.close(self._pinned_fds.pop(name))
        for name in (*PINNED_FILES, *self.extra_pinned):
            try:
                found = os.stat(name, dir_fd=self._directory.fd)
            except FileNotFoundError:
                if name in self._pinned_fds:
                    missing.add(name)
                continue
            if name not in self._pinned_fds or not os.path.samestat(found, os.fstat(self._pinned_fds[name])):
                self._pin(name)
        for name in missing if immediately else missing & self._previously_missing:
            with contextlib.suppress(FileExistsError):
                os.mkdir(os.path.dirname(name) or ".", 0o700, dir_fd=self._directory.fd)
            with contextlib.suppress(FileExistsError):
                os.symlink(f"/proc/{self._pid}/fd/{self._pinned_fds[name]}", name, dir_fd=self._directory.fd)
        self._previously_missing = missing

    def _pin(self, name: str) -> None:
        fd = os.open(name, os.O_PATH | os.O_CLOEXEC, dir_fd=self._directory.fd)
        if (before := self._pinned_fds.pop(name, None)) is not None:
            os.close(before)
        self._pinned_fds[name] = fd


def _lock_and_initialize(path: Path) -> LockedDirectory:
    claim = LockedDirectory(path)
    try:
        claim.initialize(timeout_s=0.0)
    except StartError:
        claim.release()
        raise
    return claim


def expert_copy_name(layer: int, expert: int) -> str:
    return f"{layer}-{expert}.expert"


def http_socket_path(path: Path) -> str:
    """Where the control routes of the daemon that uses runtime directory `path` answer."""
    return str(path / "http.sock")
