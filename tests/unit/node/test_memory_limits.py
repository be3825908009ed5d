"""Memory limits of containers and units, with fake cgroup files and with a real cgroup."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from elastic_daemon.node.resources import (
    Capacity,
    cgroup_capacities,
    exclude_cpuless_nodes,
    file_system_capacity,
    is_memory_backed,
    warn_if_oom_kills_cgroup,
)
from tests.support.cgroups import temporary_cgroup

GIB = 1 << 30


@pytest.fixture
def cgroup_root(tmp_path: Path) -> Path:
    (tmp_path / "groups").mkdir()
    return tmp_path / "groups"


def write_cgroup(directory: Path, **files: str) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        (directory / name.replace("_", ".", 1)).write_text(content + "\n")


def write_proc_cgroup(tmp_path: Path, text: str) -> Path:
    (tmp_path / "own").write_text(text)
    return tmp_path / "own"


def test_ancestor_cgroups_count(cgroup_root: Path, tmp_path: Path) -> None:
    write_cgroup(
        cgroup_root / "pods", memory_max=str(8 * GIB), memory_current=str(5 * GIB), memory_stat="inactive_file 0"
    )
    write_cgroup(cgroup_root / "pods/one", memory_max="max", memory_current="7", memory_stat="anon 1\ninactive_file 2")
    container_files = {"memory_max": str(4 * GIB), "memory_current": str(3 * GIB)}
    write_cgroup(
        cgroup_root / "pods/one/c", **container_files, memory_stat=f"anon 1\ninactive_file {GIB}\nactive_file 5"
    )
    own_cgroup = write_proc_cgroup(tmp_path, "0::/pods/one/c\n")
    assert list(cgroup_capacities(cgroup_root, own_cgroup)) == [
        Capacity(2 * GIB + 5, 4 * GIB),
        Capacity(3 * GIB, 8 * GIB),
    ]


@pytest.mark.parametrize("memory_max", ["max", str(8 * GIB)])
def test_memory_high_counts(cgroup_root, tmp_path, memory_max):
    write_cgroup(cgroup_root, memory_max=memory_max, memory_high=str(4 * GIB), memory_current=str(GIB), memory_stat="")
    assert list(cgroup_capacities(cgroup_root, write_proc_cgroup(tmp_path, "0::/\n"))) == [Capacity(3 * GIB, 4 * GIB)]


def test_gpu_numa_node_is_excluded(tmp_path):
    def node(number, cpus, total, free, cached):
        sizes = {"MemTotal": total, "MemFree": free, "Active(file)": cached, "Inactive(file)": cached, "Shmem": 1}
        lines = (f"Node {number} {name}:   {size << 20} kB" for name, size in sizes.items())
        write_cgroup(tmp_path / f"node{number}", cpulist=cpus, meminfo="\n".join(lines))

    node(0, "0-71", 480, 10, 1)
    assert exclude_cpuless_nodes(Capacity(12 * GIB, 480 * GIB), tmp_path) == Capacity(12 * GIB, 480 * GIB)
    node(1, "", 96, 90, 2)
    assert exclude_cpuless_nodes(Capacity(106 * GIB, 576 * GIB), tmp_path) == Capacity(12 * GIB, 480 * GIB)
    assert exclude_cpuless_nodes(Capacity(GIB, 8 * GIB), tmp_path) == Capacity(GIB, 8 * GIB)
    assert exclude_cpuless_nodes(Capacity(1, 2), tmp_path / "none") == Capacity(1, 2)


def test_reserved_blocks_are_excluded(tmp_path, monkeypatch):
    space = SimpleNamespace(f_blocks=252, f_bfree=175, f_bavail=24, f_frsize=GIB)
    monkeypatch.setattr("os.statvfs", lambda _: space)
    assert file_system_capacity(tmp_path) == Capacity(24 * GIB, 101 * GIB)


def test_is_memory_backed():
    assert is_memory_backed(Path("/dev/shm"))
    assert not is_memory_backed(Path("/proc"))


def test_container_cgroup_mounted_as_root(cgroup_root: Path, tmp_path: Path) -> None:
    write_cgroup(cgroup_root, memory_max=str(GIB), memory_current="1000", memory_stat="")
    assert list(cgroup_capacities(cgroup_root, write_proc_cgroup(tmp_path, "0::/../../kubepods/x\n"))) == [
        Capacity(GIB - 1000, GIB)
    ]


def test_cgroup_v1(cgroup_root: Path, tmp_path: Path) -> None:
    cgroup_dir = cgroup_root / "memory" / "docker" / "1"
    cached = "active_file 1\ntotal_inactive_file 1\ntotal_active_file 3"
    write_cgroup(cgroup_dir, memory_limit_in_bytes=str(GIB), memory_usage_in_bytes="5", memory_stat=cached)
    own_cgroup = write_proc_cgroup(tmp_path, "5:cpu,cpuacct:/docker/1\n4:memory:/docker/1\n0::/\n")
    assert list(cgroup_capacities(cgroup_root, own_cgroup)) == [Capacity(GIB - 1, GIB)]


def test_no_cgroups(tmp_path: Path) -> None:
    assert not list(cgroup_capacities(tmp_path / "none", tmp_path / "none"))
    assert not list(cgroup_capacities(tmp_path / "none", write_proc_cgroup(tmp_path, "0::/x\n")))


@pytest.fixture
def limited() -> Iterator[Path]:
    """The `cgroup.procs` file of a real cgroup with a 300 MiB limit."""
    with temporary_cgroup() as cgroup:
        cgroup.limit(300 << 20)
        yield cgroup.path / "cgroup.procs"


@pytest.mark.long
def test_expert_copies_respect_cgroup_limit(limited: Path) -> None:
    """tmpfs pages count against the cgroup, so ignoring its limit would cause an OOM kill."""
    program = f"""
import errno, os, shutil, tempfile
from pathlib import Path
import torch
from elastic_daemon.node.expert_copies.files import HostCopies
open({str(limited)!r}, "w").write(str(os.getpid()))
directory = Path(tempfile.mkdtemp(dir="/dev/shm"))
try:
    copies = HostCopies(directory, "m", "w")
    for expert in range(100):
        copies.write(0, expert, {{"w": torch.zeros(10 << 20, dtype=torch.uint8)}})
except OSError as error:
    print(error.errno == errno.ENOSPC, len(os.listdir(directory)), error)
finally:
    shutil.rmtree(directory)
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False, timeout=120)
    assert result.returncode == 0, result
    full, written, *reason = result.stdout.split()
    assert full == "True" and 0 < int(written) < 30, result.stdout
    assert "300 MiB" in " ".join(reason) and "container" in reason


@pytest.mark.parametrize(("oom_group", "warnings"), [("1", 1), ("0", 0), (None, 0)])
@pytest.mark.parametrize("own_cgroup", ["", "pods/one"])
def test_oom_group_warning(cgroup_root, tmp_path, own_cgroup, oom_group, warnings):
    write_cgroup(cgroup_root / own_cgroup, **({} if oom_group is None else {"memory_oom.group": oom_group}))
    with capture_logs() as logs:
        warn_if_oom_kills_cgroup(cgroup_root, write_proc_cgroup(tmp_path, f"0::/{own_cgroup}\n"))
    assert [line["event"] for line in logs] == ["oom_kills_all"] * warnings
