"""What is on a node of Ray for an agent: a private folder, by which actor, warden and agent find each other."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
from pathlib import Path
from typing import NamedTuple

from watchdog.heartbeat.layout import ProcessState
from watchdog.heartbeat.process import process_state, start_time
from watchdog.runtime_dir import in_temporary_dir


class Known(NamedTuple):
    """A process that is not mistaken for one that gets its pid later."""

    pid: int
    started: int

    @classmethod
    def of(cls, pid: int) -> Known:
        """Raises OSError when there is none."""
        return cls(pid, start_time(pid))

    @property
    def lives(self) -> bool:
        return process_state(self.pid, self.started) is not ProcessState.GONE


class Lodging:
    def __init__(self, path: Path) -> None:
        """Raises FileNotFoundError."""
        self.path = path
        self._fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)  # it tells of the lock also when the folder is removed

    @classmethod
    def towards(cls, first: str) -> Lodging:
        """That of an agent of the daemon at this address. Raises PermissionError when somebody else has it."""
        path = _path_towards(first)
        path.mkdir(mode=0o700, exist_ok=True)
        found = path.lstat()
        if found.st_uid != os.getuid() or found.st_mode & 0o077:
            raise PermissionError(f"{path} is not a folder of this user alone: remove it")
        return cls(path)

    @property
    def key(self) -> Path:
        return self.path / "hosts.pem"

    @property
    def runtime_dir(self) -> Path:
        return self.path / "run"

    # The warden has a lock for life: on the folder, since systemd-tmpfiles leaves those alone that have one.

    def lock(self) -> bool:
        """False: a warden lives."""
        return self._try(fcntl.LOCK_EX)

    @property
    def is_taken(self) -> bool:
        """Not for the warden to ask."""
        return not (self._try(fcntl.LOCK_SH) and self._try(fcntl.LOCK_UN))

    def _try(self, operation: int) -> bool:
        try:
            fcntl.flock(self._fd, operation | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    # Which actor stands for the agent.

    def hold(self, actor: Known) -> None:
        self._write("actor", " ".join(map(str, actor)))

    @property
    def holder(self) -> Known | None:
        with contextlib.suppress(OSError):
            return Known(*map(int, (self.path / "actor").read_text().split()))
        return None

    # How the agent has ended.

    def begin(self) -> None:
        (self.path / "status").unlink(missing_ok=True)

    def end(self, status: int) -> None:
        with contextlib.suppress(OSError):  # the disk is full, or somebody has removed the folder
            self._write("status", str(status))

    @property
    def status(self) -> int | None:
        with contextlib.suppress(OSError):
            return int((self.path / "status").read_text())
        return None

    def clear(self) -> None:
        shutil.rmtree(self.path, ignore_errors=True)

    def _write(self, name: str, text: str) -> None:
        """Whole or not at all, for whoever reads it."""
        (draft := self.path / f".{name}").write_text(text)
        draft.replace(self.path / name)


def has_agent(first: str) -> bool:
    """Whether one lives on this node, of the daemon at this address."""
    with contextlib.suppress(FileNotFoundError):
        return Lodging(_path_towards(first)).is_taken
    return False


def _path_towards(first: str) -> Path:
    return in_temporary_dir(f"elastic-agent-{os.getuid()}-{first.replace(':', '-')}")
