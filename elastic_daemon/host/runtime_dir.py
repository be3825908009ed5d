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
from elastic_daemon.host.fence_word import FenceWord
from elastic_daemon.host.runtime_files import FOLDERS, SOCKET_NAMES, Claim, answers
from watchdog.runtime_dir import in_temporary_dir

MAX_SOCKET_PATH_BYTES = 107
"""What Linux takes for the path of a Unix socket."""

FENCE: Final = "scratch/fence"

STORE_FILE: Final = "store"
"""In the scratch folder: address and port of the rendezvous store, which the supervisor has on loopback."""

HELD: Final = (*SOCKET_NAMES, FENCE, f"scratch/{STORE_FILE}", "nvml-simulator.state")
"""What has to stay within reach of processes that start later."""

LOOK_S: Final = 0.5
"""Between two looks whether all is still there."""

RETURN_S: Final = 5.0
"""Between two attempts to return to the path that was given."""


class RuntimePaths:
    """What is where in the runtime directory.

    `path`: where operators look. `trouble`: why they do not find this daemon there.
    """

    path: Path
    trouble: str | None

    @property
    def home(self) -> Path:
        """By which its processes reach it."""
        raise NotImplementedError

    def stay_at_path(self) -> None:
        """Children cannot reach the descriptors of the first process: they are given the path as it is."""
        raise NotImplementedError

    @property
    def control_socket(self) -> str:
        return str(self.home / "control.sock")

    @property
    def http_socket(self) -> str:
        return http_socket(self.home)

    @property
    def scratch(self) -> Path:
        return self.home / "scratch"

    @property
    def fence_word(self) -> Path:
        return self.home / FENCE

    @property
    def experts(self) -> Path:
        """Copies of experts that outlive the ranks, not the daemon."""
        return self.home / "experts"

    def copy_of(self, layer: int, expert: int) -> Path:
        return self.experts / copy_name(layer, expert)

    def copied_experts(self) -> frozenset[tuple[int, int]]:
        """(layer, expert) of all copies that are there."""
        with contextlib.suppress(OSError):
            names = (path.name.removesuffix(".expert").split("-") for path in self.experts.glob("*-*.expert"))
            return frozenset((int(layer), int(expert)) for layer, expert in names)
        return frozenset()

    @property
    def zmq_addresses(self) -> dict[str, str]:
        """Where ranks and front end meet."""
        return {f"{name}_address": f"ipc://{self.home / name}.sock" for name in ("input", "output")}


class InheritedDir(RuntimePaths):
    """That of a supervisor which is no fork of the first process."""

    def __init__(self, path: Path, home: Path, trouble: str | None) -> None:
        self.path, self.trouble = path, trouble
        self._home = home

    @property
    def home(self) -> Path:
        return self._home

    def stay_at_path(self) -> None:
        self._home = self.path


class RuntimeDir(RuntimePaths):
    """Its paths are for children: they stay right whatever becomes of `path`, where operators look."""

    def __init__(self, path: Path) -> None:
        """Take the directory; all in it stays as it is until `furnish`.

        Raises StartError when another live daemon has it, or it cannot be used.
        """
        self.path = path
        self.trouble = None
        longest = len(os.fsencode(path)) + 1 + max(map(len, SOCKET_NAMES))
        if longest > MAX_SOCKET_PATH_BYTES:
            raise StartError(
                f"runtime directory {path}: its path is {longest - MAX_SOCKET_PATH_BYTES} bytes too long for sockets; "
                "give a shorter --runtime-dir"
            )
        self._claim = Claim(path)
        self._pid = os.getpid()  # forks give the same paths, which stay right when they end
        self._door: int | None = os.dup(self._claim.fd)
        self.also_held: Collection[str] = ()
        """Names beside `HELD`, for as long as they are here."""
        self._held: dict[str, int] = {}
        self._missed: set[str] = set()
        self._look_at = 0.0
        os.register_at_fork(after_in_child=self._let_go)  # or files would take room for as long as a fork lives

    def furnish(self) -> FenceWord:
        """Clear what a killed daemon left, and make what children need. Raises StartError."""
        self._claim.furnish()
        try:
            return FenceWord(self.fence_word, writer=True)
        except OSError as error:
            raise StartError(f"runtime directory {self.path} cannot be used: {error.strerror}") from error

    def stay_at_path(self) -> None:
        if self._door is not None:
            os.close(self._door)
            self._door = None

    @property
    def home(self) -> Path:
        return self._claim.path if self._door is None else Path(f"/proc/{self._pid}/fd/{self._door}")

    def look(self, now: float | None = None) -> bool:
        """Whether all had vanished, and has another place by now, as far as there is one.

        `now`: of the control loop, which may call as often as it likes; None: look in any case.
        """
        if now is not None and now < self._look_at:
            return False
        self._look_at = time.monotonic() + LOOK_S
        moved = not self._claim.is_there or self._claim.path != self.path
        moved = moved and self._move()
        with contextlib.suppress(OSError):  # the next look finds it
            self._claim.keep_lock()
            self._restore(at_once=moved)
        self.make_room()
        return moved

    def make_room(self) -> None:
        """Where no further file can be made, let go of the sockets of processes that have ended.

        The next supervisor or front end removes these and binds its own. That takes no room, unless they are held.
        """
        with contextlib.suppress(OSError):
            space = os.fstatvfs(self._claim.fd)
            if not space.f_files or space.f_favail >= len(SOCKET_NAMES):  # btrfs counts none
                return
            for name in self._held.keys() & SOCKET_NAMES:
                is_link = os.path.islink(f"/proc/self/fd/{self._claim.fd}/{name}")  # it leads to our descriptor
                if not is_link and not answers(f"/proc/self/fd/{self._held[name]}"):
                    os.close(self._held.pop(name))

    def close(self) -> None:
        """Remove what is ours, and nothing of whoever has the path by now."""
        self._claim.release()
        self._let_go()
        if self._door is not None:
            os.close(self._door)

    def _let_go(self) -> None:
        while self._held:
            os.close(self._held.popitem()[1])

    def _move(self) -> bool:
        """Begin anew where operators look, or else in a place of our own. Whether there is a new place."""
        try:
            claim, self.trouble = _furnished(self.path), None
        except StartError as error:
            if self._claim.is_there:
                self._look_at = time.monotonic() + RETURN_S
                return False
            self.trouble = str(error)
            if self._door is None:
                return False
            try:
                claim = _furnished(in_temporary_dir(f"elastic-daemon-{os.getuid()}-{os.getpid()}"))
            except StartError as worse:
                self.trouble = f"{error}; {worse}"
                return False
            self.trouble = f"{error}; this daemon is at --runtime-dir {claim.path} meanwhile"
        before, self._claim = self._claim, claim
        if self._door is not None:
            os.dup2(claim.fd, self._door, inheritable=False)
        before.release()
        return True

    def _restore(self, *, at_once: bool) -> None:
        """Hold open what is there, and link what is not any more.

        A front end that ends takes its sockets with it and the next one makes new ones: what is missing for a moment is
        not lost, unless all is.
        """
        for folder in FOLDERS:
            with contextlib.suppress(FileExistsError):
                os.mkdir(folder, 0o700, dir_fd=self._claim.fd)
        missing: set[str] = set()
        for name in self._held.keys() - {*HELD, *self.also_held}:
            os.close(self._held.pop(name))
        for name in (*HELD, *self.also_held):
            try:
                found = os.stat(name, dir_fd=self._claim.fd)
            except FileNotFoundError:
                if name in self._held:
                    missing.add(name)
                continue
            if name not in self._held or not os.path.samestat(found, os.fstat(self._held[name])):
                self._hold(name)
        for name in missing if at_once else missing & self._missed:
            with contextlib.suppress(FileExistsError):
                os.mkdir(os.path.dirname(name) or ".", 0o700, dir_fd=self._claim.fd)
            with contextlib.suppress(FileExistsError):
                os.symlink(f"/proc/{self._pid}/fd/{self._held[name]}", name, dir_fd=self._claim.fd)
        self._missed = missing

    def _hold(self, name: str) -> None:
        fd = os.open(name, os.O_PATH | os.O_CLOEXEC, dir_fd=self._claim.fd)
        if (before := self._held.pop(name, None)) is not None:
            os.close(before)
        self._held[name] = fd


def _furnished(path: Path) -> Claim:
    claim = Claim(path)
    try:
        claim.furnish(patience_s=0.0)
    except StartError:
        claim.release()
        raise
    return claim


def copy_name(layer: int, expert: int) -> str:
    return f"{layer}-{expert}.expert"


def http_socket(path: Path) -> str:
    """Where the control routes of the daemon that uses runtime directory `path` answer."""
    return str(path / "http.sock")
