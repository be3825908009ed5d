"""Which processors a process gets that drives a GPU, on hosts that are written as files."""

import subprocess
import sys

import pytest

from elastic_daemon.process.resources import find_gpu_local_cpus

GPU = "0000:9a:00.0"
ALL = set(range(16))


def host(root, node, nodes=("0-3,8-11", "4-7,12-15", "")):
    """Two sockets with two threads on each core, and a node of memory alone."""
    files = {f"devices/system/node/node{number}/cpulist": listed for number, listed in enumerate(nodes)}
    files |= {f"bus/pci/devices/{GPU}/numa_node": node, "devices/system/cpu/online": "0-15"}
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")
    return root


@pytest.mark.parametrize("insist", [False, True])
def test_a_gpu_gets_the_processors_of_its_node(tmp_path, insist):
    assert find_gpu_local_cpus(GPU, ALL, insist, host(tmp_path, 1)) == {4, 5, 6, 7, 12, 13, 14, 15}


def test_a_choice_of_processors_is_narrowed_only_on_request(tmp_path):
    sysfs, chosen = host(tmp_path, 1), {0, 1, 4, 15}
    assert "--numa-bind" in find_gpu_local_cpus(GPU, chosen, False, sysfs)
    assert find_gpu_local_cpus(GPU, chosen, True, sysfs) == {4, 15}


@pytest.mark.parametrize(
    ("node", "allowed", "reason"),
    [
        (-1, ALL, "no processor is nearer"),
        (1, {4, 5}, "no processor is nearer"),
        (1, {0, 1}, "no processor of node 1"),
        (2, ALL, "no processor of node 2"),
        (3, ALL, "does not say where"),
        ("", ALL, "does not say where"),
    ],
)
def test_a_process_stays_where_there_is_nothing_to_choose(tmp_path, node, allowed, reason):
    assert reason in find_gpu_local_cpus(GPU, allowed, True, host(tmp_path, node))


def test_threads_that_run_already_are_bound_too():
    program = """
import os, threading
from elastic_daemon.process.resources import bind_threads
one = {min(os.sched_getaffinity(0))}
thread = threading.Thread(target=threading.Event().wait, daemon=True)
thread.start()
bind_threads(one)
assert os.sched_getaffinity(0) == os.sched_getaffinity(thread.native_id) == one
"""
    subprocess.run([sys.executable, "-c", program], check=True)
