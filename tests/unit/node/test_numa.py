"""The choice of CPUs for a GPU's process, with a fake sysfs."""

import subprocess
import sys

import pytest

from elastic_daemon.node.resources import find_gpu_local_cpus

GPU = "0000:9a:00.0"
ALL = set(range(16))


def write_sysfs(root, node, nodes=("0-3,8-11", "4-7,12-15", "")):
    """Write a sysfs with two sockets, two threads per core, and a memory-only NUMA node."""
    files = {f"devices/system/node/node{number}/cpulist": listed for number, listed in enumerate(nodes)}
    files |= {f"bus/pci/devices/{GPU}/numa_node": node, "devices/system/cpu/online": "0-15"}
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")
    return root


@pytest.mark.parametrize("force", [False, True])
def test_gpu_gets_cpus_of_its_node(tmp_path, force):
    assert find_gpu_local_cpus(GPU, ALL, force, write_sysfs(tmp_path, 1)) == {4, 5, 6, 7, 12, 13, 14, 15}


def test_restricted_affinity_is_narrowed_only_if_forced(tmp_path):
    sysfs, chosen = write_sysfs(tmp_path, 1), {0, 1, 4, 15}
    assert "--numa-bind" in find_gpu_local_cpus(GPU, chosen, False, sysfs)
    assert find_gpu_local_cpus(GPU, chosen, True, sysfs) == {4, 15}


@pytest.mark.parametrize(
    ("node", "allowed", "reason"),
    [
        (-1, ALL, "local"),
        (1, {4, 5}, "local"),
        (1, {0, 1}, "node 1"),
        (2, ALL, "node 2"),
        (3, ALL, "node3/cpulist"),
        ("", ALL, "invalid literal"),
    ],
)
def test_reasons_not_to_bind(tmp_path, node, allowed, reason):
    assert reason in find_gpu_local_cpus(GPU, allowed, True, write_sysfs(tmp_path, node))


def test_running_threads_are_bound():
    program = """
import os, threading
from elastic_daemon.node.resources import bind_threads
cpus = {min(os.sched_getaffinity(0))}
thread = threading.Thread(target=threading.Event().wait, daemon=True)
thread.start()
bind_threads(cpus)
assert os.sched_getaffinity(0) == os.sched_getaffinity(thread.native_id) == cpus
"""
    subprocess.run([sys.executable, "-c", program], check=True)
