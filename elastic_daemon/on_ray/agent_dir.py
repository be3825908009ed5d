"""What is on a node of Ray for an agent: a private folder, by which actor, warden and agent find each other."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
from pathlib import Path
from typing import NamedTuple

from watchdog.heartbeat.layout import ProcessState
from watchdog.heartbeat.process_state import process_start_time, read_process_state
from watchdog.system.runtime_dir import temp_dir_path


class ProcessId(NamedTuple):
    """A process that is not mistaken for one that gets its pid later."""

    pid: int
    start_ticks: int

    @classmethod
    def from_pid(cls, pid: int) -> ProcessId:
        """Raises OSError when there is none."""
        return cls(pid, process_start_time(pid))

    @property
    def is_alive(self) -> bool:
        return read_process_state(self.pid, self.start_ticks) is not ProcessState.GONE


class AgentDir:
    def __init__(self, path: Path) -> None:
        """Raises FileNotFoundError."""
        self.path = path
        self._fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)  # it tells of the lock also when the folder is removed

    @classmethod
    def for_head(cls, head_address: str) -> AgentDir:
        """That of an agent of the daemon at this address. Raises PermissionError when somebody else has it."""
        path = _agent_dir_path(head_address)
        path.mkdir(mode=0o700, exist_ok=True)
        found = path.lstat()
        if found.st_uid != os.getuid() or found.st_mode & 0o077:
            raise PermissionError(f"{path} is not a folder of this user alone: remove it")
        return cls(path)

    @property
    def key_path(self) -> Path:
        return self.path / "hosts.pem"

    @property
    def runtime_dir(self) -> Path:
        return self.path / "run"

    # The warden has a lock for life: on the folder, since systemd-tmpfiles leaves those alone that have one.

    def try_lock(self) -> bool:
        """False: a warden lives."""
        return self._try_flock(fcntl.LOCK_EX)

    @property
    def is_locked(self) -> bool:
        """Not for the warden to ask."""
        return not (self._try_flock(fcntl.LOCK_SH) and self._try_flock(fcntl.LOCK_UN))

    def _try_flock(self, operation: int) -> bool:
        try:
            fcntl.flock(self._fd, operation | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    # Which actor stands for the agent.

    def set_actor(self, actor: ProcessId) -> None:
        self._write_atomically("actor", " ".join(map(str, actor)))

    @property
    def actor(self) -> ProcessId | None:
        with contextlib.suppress(OSError):
            return ProcessId(*map(int, (self.path / "actor").read_text().split()))
        return None

    # How the agent has ended.

    def clear_exit_status(self) -> None:
        (self.path / "status").unlink(missing_ok=True)

    def set_exit_status(self, status: int) -> None:
        with contextlib.suppress(OSError):  # the disk is full, or somebody has removed the folder
            self._write_atomically("status", str(status))

    @property
    def exit_status(self) -> int | None:
        with contextlib.suppress(OSError):
            return int((self.path / "status").read_text())
        return None

    def remove(self) -> None:
        shutil.rmtree(self.path, ignore_errors=True)

    def _write_atomically(self, name: str, text: str) -> None:
        """Whole or not at all, for whoever reads it."""
        (draft := self.path / f".{name}").write_text(text)
        draft.replace(self.path / name)


def has_agent(head_address: str) -> bool:
    """Whether one lives on this node, of the daemon at this address."""
    with contextlib.suppress(FileNotFoundError):
        return AgentDir(_agent_dir_path(head_address)).is_locked
    return False


def _agent_dir_path(head_address: str) -> Path:
    return temp_dir_path(f"elastic-agent-{os.getuid()}-{head_address.replace(':', '-')}")
