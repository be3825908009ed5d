"""What is on a node of Ray for an agent: a private folder, by which actor, warden and agent find each other."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
from pathlib import Path
from typing import IO, NamedTuple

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
        self.path = path

    @classmethod
    def towards(cls, first: str) -> Lodging:
        """That of an agent of the daemon at this address. Raises PermissionError when somebody else has it."""
        path = in_temporary_dir(f"elastic-agent-{os.getuid()}-{first.replace(':', '-')}")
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

    # The warden has a lock for life.

    def lock(self) -> IO[bytes] | None:
        """None: a warden lives."""
        held = (self.path / "warden").open("ab")
        try:
            fcntl.flock(held, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            held.close()
            return None
        return held

    @property
    def is_taken(self) -> bool:
        if (held := self.lock()) is None:
            return True
        held.close()
        return False

    # For whom it looks after the agent.

    def hold(self, actor: Known, raylet: Known) -> None:
        self._write("actor", " ".join(map(str, (*actor, *raylet))))

    def holders(self) -> tuple[Known, Known]:
        """The actor, and the raylet that started it."""
        actor, began, raylet, started = map(int, (self.path / "actor").read_text().split())
        return Known(actor, began), Known(raylet, started)

    # How the agent has ended.

    def begin(self) -> None:
        (self.path / "status").unlink(missing_ok=True)

    def end(self, status: int) -> None:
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
