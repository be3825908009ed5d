"""The private directory on a Ray node through which the actor, the agent monitor and the agent share state."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import signal
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from watchdog.heartbeat.layout import ProcessState
from watchdog.heartbeat.process_state import process_start_time, read_process_state
from watchdog.system.runtime_dir import temp_dir_path


class ProcessId(NamedTuple):
    """A process identity that is safe against pid reuse."""

    pid: int
    start_ticks: int

    @classmethod
    def from_pid(cls, pid: int) -> ProcessId:
        """Identify a running process. Raises OSError if it does not exist."""
        return cls(pid, process_start_time(pid))

    @property
    def is_alive(self) -> bool:
        return read_process_state(self.pid, self.start_ticks) is not ProcessState.GONE


class AgentDir:
    """Holds the agent's key and exit status, its GPUs, and the ids of the agent and its current actor.

    The agent monitor locks the directory itself for its lifetime, which also keeps systemd-tmpfiles from cleaning it.
    """

    def __init__(self, path: Path) -> None:
        self.path, self.key_path, self.runtime_dir = path, path / "hosts.pem", path / "run"
        self._fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)  # the lock stays visible if the directory is removed

    @classmethod
    def for_head(cls, head_address: str) -> AgentDir:
        """Open or create the directory for a head node. Raises PermissionError if it is not private to this user."""
        path = _agent_dir_path(head_address)
        path.mkdir(mode=0o700, exist_ok=True)
        stat = path.lstat()
        if stat.st_uid != os.getuid() or stat.st_mode & 0o077:
            raise PermissionError(f"{path} is not a private directory of this user: remove it")
        return cls(path)

    def try_lock(self) -> bool:
        """Take the agent monitor's lock. Return False if another monitor holds it."""
        return self._try_flock(fcntl.LOCK_EX)

    @property
    def is_locked(self) -> bool:
        """True while an agent monitor runs. The monitor must not use this, since it would release its own lock."""
        return not (self._try_flock(fcntl.LOCK_SH) and self._try_flock(fcntl.LOCK_UN))

    def _try_flock(self, operation: int) -> bool:
        try:
            fcntl.flock(self._fd, operation | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    def set_actor(self, actor: ProcessId) -> None:
        self._write_atomically("actor", " ".join(map(str, actor)))

    @property
    def actor(self) -> ProcessId | None:
        return self._read_process_id("actor")

    def set_units(self, units: Iterable[str]) -> None:
        self._write_atomically("units", " ".join(units))

    @property
    def units(self) -> list[str]:
        """The GPUs that the agent uses, which each of its actors must reserve."""
        with contextlib.suppress(OSError):
            return (self.path / "units").read_text().split()
        return []

    def set_agent(self, pid: int) -> None:
        with contextlib.suppress(OSError):  # the disk is full, or the agent has exited
            self._write_atomically("agent", " ".join(map(str, ProcessId.from_pid(pid))))

    def stop_agent(self) -> None:
        """Send SIGTERM to the agent, but only once: a second signal would end its drain."""
        if (agent := self._read_process_id("agent")) is not None and agent.is_alive:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                (self.path / "agent").unlink()
                os.kill(agent.pid, signal.SIGTERM)

    def _read_process_id(self, name: str) -> ProcessId | None:
        with contextlib.suppress(OSError):
            return ProcessId(*map(int, (self.path / name).read_text().split()))
        return None

    def clear_exit_status(self) -> None:
        (self.path / "status").unlink(missing_ok=True)

    def set_exit_status(self, status: int) -> None:
        with contextlib.suppress(OSError):  # the disk is full, or the directory was removed
            self._write_atomically("status", str(status))

    @property
    def exit_status(self) -> int | None:
        with contextlib.suppress(OSError):
            return int((self.path / "status").read_text())
        return None

    def remove(self) -> None:
        shutil.rmtree(self.path, ignore_errors=True)

    def _write_atomically(self, name: str, text: str) -> None:
        (temporary := self.path / f".{name}").write_text(text)
        temporary.replace(self.path / name)


def has_agent(head_address: str) -> bool:
    """Return whether an agent of that head node runs on this node."""
    with contextlib.suppress(FileNotFoundError):
        return AgentDir(_agent_dir_path(head_address)).is_locked
    return False


def _agent_dir_path(head_address: str) -> Path:
    return temp_dir_path(f"elastic-agent-{os.getuid()}-{head_address.replace(':', '-')}")
