"""A temporary cgroup that limits memory or tasks, like that of a container."""

import contextlib
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from elastic_daemon.node.resources import CGROUP_ROOT, PROC_CGROUP


@dataclass(frozen=True)
class Cgroup:
    """A child of `parent`, the cgroup of this process."""

    path: Path
    parent: Path

    @property
    def _is_v1(self) -> bool:
        return (self.path / "memory.limit_in_bytes").exists()

    def limit(self, size: int) -> None:
        (self.path / ("memory.limit_in_bytes" if self._is_v1 else "memory.max")).write_text(str(size))

    def limit_tasks(self, limit: int | None) -> None:
        """Limit the number of processes and threads. Existing ones keep running."""
        (self.path / "pids.max").write_text("max" if limit is None else str(limit))

    def add(self, pid: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            (self.path / "cgroup.procs").write_text(str(pid))

    def members(self) -> list[str]:
        return (self.path / "cgroup.procs").read_text().split()

    @property
    def unreclaimable_bytes(self) -> int:
        return self._count("memory.stat", "active_anon") + self._count("memory.stat", "inactive_anon")

    @property
    def oom_kills(self) -> int:
        return self._count("memory.oom_control" if self._is_v1 else "memory.events", "oom_kill")

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Move this process into the cgroup temporarily. Children started in the meantime stay there."""
        self.add(os.getpid())
        try:
            yield
        finally:
            (self.parent / "cgroup.procs").write_text(str(os.getpid()))

    def _count(self, file: str, name: str) -> int:
        return int(re.findall(rf"^{name} (\d+)$", (self.path / file).read_text(), re.MULTILINE)[0])


@contextlib.contextmanager
def temporary_cgroup(controller: str = "memory") -> Iterator[Cgroup]:
    """Create a cgroup below that of this process, whose limits therefore still apply. Skip the test on failure."""
    paths = dict(line.split(":", 2)[1:] for line in PROC_CGROUP.read_text().splitlines())
    if controller in paths:
        parent = CGROUP_ROOT / controller / paths[controller].strip("/")
    else:
        parent = CGROUP_ROOT / paths[""].strip("/")
    path = parent / f"elastic-test-{os.getpid()}"
    try:
        path.mkdir()
    except OSError:
        pytest.skip("cannot create a cgroup")
    try:
        if not any(path.glob(f"{controller}.*max*")):
            pytest.skip(f"child cgroups have no {controller} controller")
        yield Cgroup(path, parent)
    finally:
        path.rmdir()
