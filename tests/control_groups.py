"""A control group of the kernel's that limits memory or tasks, as that of a container does."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from elastic_daemon.host.memory_limits import GROUPS, OWN


@dataclass(frozen=True)
class Group:
    """`home`: the group of this process."""

    path: Path
    home: Path

    @property
    def _is_v1(self) -> bool:
        return (self.path / "memory.limit_in_bytes").exists()

    def limit(self, size: int) -> None:
        (self.path / ("memory.limit_in_bytes" if self._is_v1 else "memory.max")).write_text(str(size))

    def limit_tasks(self, most: int | None) -> None:
        """Processes and threads. Those that are there stay."""
        (self.path / "pids.max").write_text("max" if most is None else str(most))

    def add(self, pid: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            (self.path / "cgroup.procs").write_text(str(pid))

    def members(self) -> list[str]:
        return (self.path / "cgroup.procs").read_text().split()

    @property
    def held(self) -> int:
        """Bytes that the kernel cannot take back."""
        return self._count("memory.stat", "active_anon") + self._count("memory.stat", "inactive_anon")

    @property
    def killed(self) -> int:
        """Processes, for lack of memory."""
        return self._count("memory.oom_control" if self._is_v1 else "memory.events", "oom_kill")

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Processes that are started meanwhile stay in it."""
        self.add(os.getpid())
        try:
            yield
        finally:
            (self.home / "cgroup.procs").write_text(str(os.getpid()))

    def _count(self, file: str, name: str) -> int:
        return int(re.findall(rf"^{name} (\d+)$", (self.path / file).read_text(), re.MULTILINE)[0])


@contextlib.contextmanager
def control_group(kind: str = "memory") -> Iterator[Group]:
    """Within that of this process, whose limits so go on to hold. Skips the test where there can be none."""
    paths = dict(line.split(":", 2)[1:] for line in OWN.read_text().splitlines())
    home = GROUPS / kind / paths[kind].strip("/") if kind in paths else GROUPS / paths[""].strip("/")
    made = home / f"elastic-test-{os.getpid()}"
    try:
        made.mkdir()
    except OSError:
        pytest.skip("no right to make control groups")
    try:
        if not any(made.glob(f"{kind}.*max*")):
            pytest.skip(f"control groups within that of the tests cannot limit {kind}")
        yield Group(made, home)
    finally:
        made.rmdir()
