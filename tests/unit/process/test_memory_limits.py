"""Limits of containers and units: in files as the kernel has them, and in a group that is really limited."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from elastic_daemon.process.resources import (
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
def groups(tmp_path: Path) -> Path:
    (tmp_path / "groups").mkdir()
    return tmp_path / "groups"


def group(folder: Path, **files: str) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        (folder / name.replace("_", ".", 1)).write_text(content + "\n")


def member(tmp_path: Path, text: str) -> Path:
    (tmp_path / "own").write_text(text)
    return tmp_path / "own"


def test_each_group_above_counts(groups: Path, tmp_path: Path) -> None:
    group(groups / "pods", memory_max=str(8 * GIB), memory_current=str(5 * GIB), memory_stat="inactive_file 0")
    group(groups / "pods/one", memory_max="max", memory_current="7", memory_stat="anon 1\ninactive_file 2")
    of_container = {"memory_max": str(4 * GIB), "memory_current": str(3 * GIB)}
    group(groups / "pods/one/c", **of_container, memory_stat=f"anon 1\ninactive_file {GIB}\nactive_file 5")
    own = member(tmp_path, "0::/pods/one/c\n")
    assert list(cgroup_capacities(groups, own)) == [Capacity(2 * GIB + 5, 4 * GIB), Capacity(3 * GIB, 8 * GIB)]


@pytest.mark.parametrize("most", ["max", str(8 * GIB)])
def test_the_limit_above_which_the_kernel_swaps_counts(groups, tmp_path, most):
    group(groups, memory_max=most, memory_high=str(4 * GIB), memory_current=str(GIB), memory_stat="")
    assert list(cgroup_capacities(groups, member(tmp_path, "0::/\n"))) == [Capacity(3 * GIB, 4 * GIB)]


def test_a_gpu_that_the_kernel_counts_as_memory_is_no_room(tmp_path):
    def node(number, cpus, total, free, cached):
        sizes = {"MemTotal": total, "MemFree": free, "Active(file)": cached, "Inactive(file)": cached, "Shmem": 1}
        lines = (f"Node {number} {name}:   {size << 20} kB" for name, size in sizes.items())
        group(tmp_path / f"node{number}", cpulist=cpus, meminfo="\n".join(lines))

    node(0, "0-71", 480, 10, 1)
    assert exclude_cpuless_nodes(Capacity(12 * GIB, 480 * GIB), tmp_path) == Capacity(12 * GIB, 480 * GIB)
    node(1, "", 96, 90, 2)
    assert exclude_cpuless_nodes(Capacity(106 * GIB, 576 * GIB), tmp_path) == Capacity(12 * GIB, 480 * GIB)
    assert exclude_cpuless_nodes(Capacity(GIB, 8 * GIB), tmp_path) == Capacity(GIB, 8 * GIB)
    assert exclude_cpuless_nodes(Capacity(1, 2), tmp_path / "none") == Capacity(1, 2)


def test_blocks_that_a_file_system_keeps_back_do_not_make_it_full(tmp_path, monkeypatch):
    space = SimpleNamespace(f_blocks=252, f_bfree=175, f_bavail=24, f_frsize=GIB)
    monkeypatch.setattr("os.statvfs", lambda _: space)
    assert file_system_capacity(tmp_path) == Capacity(24 * GIB, 101 * GIB)


def test_which_folders_take_memory():
    assert is_memory_backed(Path("/dev/shm"))
    assert not is_memory_backed(Path("/proc"))


def test_a_container_that_sees_its_group_as_the_root(groups: Path, tmp_path: Path) -> None:
    group(groups, memory_max=str(GIB), memory_current="1000", memory_stat="")
    assert list(cgroup_capacities(groups, member(tmp_path, "0::/../../kubepods/x\n"))) == [Capacity(GIB - 1000, GIB)]


def test_the_first_version_of_control_groups(groups: Path, tmp_path: Path) -> None:
    below = groups / "memory" / "docker" / "1"
    cached = "active_file 1\ntotal_inactive_file 1\ntotal_active_file 3"
    group(below, memory_limit_in_bytes=str(GIB), memory_usage_in_bytes="5", memory_stat=cached)
    own = member(tmp_path, "5:cpu,cpuacct:/docker/1\n4:memory:/docker/1\n0::/\n")
    assert list(cgroup_capacities(groups, own)) == [Capacity(GIB - 1, GIB)]


def test_without_control_groups(tmp_path: Path) -> None:
    assert not list(cgroup_capacities(tmp_path / "none", tmp_path / "none"))
    assert not list(cgroup_capacities(tmp_path / "none", member(tmp_path, "0::/x\n")))


@pytest.fixture
def limited() -> Iterator[Path]:
    """A group of the kernel's with 300 MiB, to write a pid into."""
    with temporary_cgroup() as made:
        made.limit(300 << 20)
        yield made.path / "cgroup.procs"


@pytest.mark.long
def test_copies_leave_a_container_room_instead_of_ending_it(limited: Path) -> None:
    """Pages of a tmpfs are the group's. Without the limit in mind the kernel would end the process."""
    program = f"""
import errno, os, shutil, tempfile
from pathlib import Path
import torch
from elastic_daemon.checkpoint.expert_copies import HostCopies
open({str(limited)!r}, "w").write(str(os.getpid()))
folder = Path(tempfile.mkdtemp(dir="/dev/shm"))
try:
    copies = HostCopies(folder, "m", "w")
    for expert in range(100):
        copies.write(0, expert, {{"w": torch.zeros(10 << 20, dtype=torch.uint8)}})
except OSError as error:
    print(error.errno == errno.ENOSPC, len(os.listdir(folder)), error)
finally:
    shutil.rmtree(folder)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, done
    full, written, *reason = done.stdout.split()
    assert full == "True" and 0 < int(written) < 30, done.stdout
    assert "of 300 MiB of the memory of this container or unit are free" in " ".join(reason)


@pytest.mark.parametrize(("said", "warnings"), [("1", 1), ("0", 0), (None, 0)])
@pytest.mark.parametrize("own", ["", "pods/one"])
def test_a_group_that_is_killed_as_one_is_warned_of(groups, tmp_path, own, said, warnings):
    group(groups / own, **({} if said is None else {"memory_oom.group": said}))
    with capture_logs() as logs:
        warn_if_oom_kills_cgroup(groups, member(tmp_path, f"0::/{own}\n"))
    assert [line["event"] for line in logs] == ["oom_kills_all"] * warnings
