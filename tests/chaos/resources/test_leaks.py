"""No resource leaks across regroups, and nothing outlives the daemon."""

from __future__ import annotations

import json
import os
import signal
import time
from dataclasses import dataclass, fields
from pathlib import Path

import pytest

from elastic_daemon.node.kv_pool.directory import DIRECTORY_PREFIX
from tests.e2e.cluster import PROMPTS, Cluster, assert_correct_output, run_streams
from tests.support import proc

pytestmark = pytest.mark.chaos

RANKS = 2
WARM_UP, REGROUPS = 10, 15

FEW = REGROUPS // 5
"""Thread pools sometimes grow a little. A leak in every regroup would be several times larger."""

GROWTH_KIB = 16 * 1024
"""The allowed growth of a rank. Heap fragmentation adds 3 to 12 MiB over 50 regroups and levels off, while the memory
in use (mallinfo2) stays within 0.1 MB over 180."""

BOUNDED_CACHES = {
    "ONEDNN_PRIMITIVE_CACHE_CAPACITY": "32",
    "LRU_CACHE_CAPACITY": "32",
    "MALLOC_ARENA_MAX": "2",
    "MALLOC_MMAP_THRESHOLD_": str(128 << 10),
    "MALLOC_TRIM_THRESHOLD_": str(128 << 10),
}
"""oneDNN caches a kernel for each batch shape, up to 1024, and malloc keeps freed memory. Both grow with the variety of
batches, with or without regroups. With these limits they are full after the warm-up."""

OTHER_TESTS_TIMEOUT_S = 90.0
"""The longest lifetime of a server of a concurrent test."""

KEPT = {"state", "nvml-simulator.state", "watchdog.lock"}
"""The files that the watchdog leaves in the runtime directory for the next start."""


@dataclass(frozen=True)
class Usage:
    """A process's resources. Memory shared with the zygote does not count."""

    descriptors: int
    threads: int
    private_kib: int

    @classmethod
    def of(cls, pid: int) -> Usage:
        rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
        private = sum(int(line.split()[1]) for line in rollup.splitlines() if line.startswith("Private_Dirty"))
        return cls(len(os.listdir(f"/proc/{pid}/fd")), len(os.listdir(f"/proc/{pid}/task")), private)


def _settled(pid: int) -> Usage:
    """Return the minimum over one second: old threads and client connections close with a short delay."""
    seen = []
    for _ in range(10):
        seen.append(Usage.of(pid))
        time.sleep(0.1)
    return Usage(*(min(getattr(usage, field.name) for usage in seen) for field in fields(Usage)))


@pytest.mark.timeout(900)
def test_many_regroups_leave_memory_descriptors_and_threads_flat(tmp_path: Path) -> None:
    """One rank's links keep breaking, so the same members regroup again and again without any death."""
    fault = {"ELASTIC_FAULT_LINKS": json.dumps({"rank": 1, "every_s": 0.005, "after_steps": 5})}
    small = ("--data-parallel-size", str(RANKS), "--survive-losses", "0")
    # Not from the fork server, because malloc reads its environment variables at program start.
    with Cluster(tmp_path / "run", *small, env=fault | BOUNDED_CACHES, warm=False) as cluster:
        pids = [cluster.pid(rank) for rank in range(RANKS)]

        def regroup_until(epoch: int) -> list[Usage]:
            while cluster.health()["epoch"] < epoch:
                assert_correct_output(cluster, prompts=PROMPTS[:2])
            return [_settled(pid) for pid in pids]

        before = regroup_until(WARM_UP)
        after = regroup_until(cluster.health()["epoch"] + REGROUPS)
        assert not cluster.events("rank_excluded")
    for then, now in zip(before, after, strict=True):
        assert now.descriptors <= then.descriptors + FEW, (then, now)
        assert now.threads <= then.threads + FEW, (then, now)
        assert now.private_kib <= then.private_kib + GROWTH_KIB, (then, now)


def test_kills_and_restarts_leave_nothing_behind(tmp_path: Path) -> None:
    """Run three daemons with seven kills each, and stop them with SIGTERM, SIGKILL and SIGTERM.

    No process, file descriptor, thread, socket, file or shared memory leaks, during a run or after it.
    """
    shared = set(os.listdir("/dev/shm"))
    runtime_dir, temporary = tmp_path / "run", tmp_path / "tmp"
    temporary.mkdir()
    options = ("--data-parallel-size", "6", "--survive-losses", "5", "--restore", "off")
    kills, pools = 0, []
    for ending in (signal.SIGTERM, signal.SIGKILL, signal.SIGTERM):
        with Cluster(runtime_dir, *options, env={"TMPDIR": str(temporary)}) as cluster:
            assert not any(pool.exists() for pool in pools), "a start removes the KV pool of a killed daemon"
            pools.append((runtime_dir / "scratch" / "kv-pool").resolve(strict=True))
            kills += _kill_all_but_one(cluster)
            pids = [cluster.process.pid, *cluster.descendants()]
            cluster.process.send_signal(ending)
            assert cluster.process.wait(20) == (0 if ending == signal.SIGTERM else -signal.SIGKILL)
            _wait_gone(pids)
            if ending == signal.SIGTERM:
                assert {path.name for path in runtime_dir.iterdir()} <= KEPT
    assert kills >= 20
    left = [path.name for path in temporary.iterdir()]
    assert not [name for name in left if not name.startswith("torchinductor_")], "only torch's shared cache may remain"
    assert not pools[-1].exists()
    # The pools of concurrent tests stay for as long as their daemons.
    _wait_for_others({name for name in set(os.listdir("/dev/shm")) - shared if not name.startswith(DIRECTORY_PREFIX)})


def _wait_for_others(files: set[str]) -> None:
    """Wait for new shared memory files to disappear, since they may belong to a concurrent test."""
    deadline = time.monotonic() + OTHER_TESTS_TIMEOUT_S
    while (left := files & set(os.listdir("/dev/shm"))) and time.monotonic() < deadline:
        time.sleep(0.5)
    assert not left


def _kill_all_but_one(cluster: Cluster) -> int:
    """Kill five of six ranks and the front end twice, one at a time. Return the number of kills."""
    long_lived = [cluster.process.pid, cluster.supervisor_pid, *cluster.find_processes("zygote")]
    run_streams(cluster, max_tokens=5)
    before, processes = [_settled(pid) for pid in long_lived], len(cluster.descendants())
    victims = (3, None, 0, 5, None, 1, 4)
    for victim in victims:
        restarts = len(cluster.events("frontend_ready"))
        if victim is None:
            [frontend] = cluster.find_processes("front end")
            os.kill(frontend, signal.SIGKILL)
            cluster.wait_for(lambda restarts=restarts: len(cluster.events("frontend_ready")) > restarts, 60)
        else:
            cluster.kill(victim)
            cluster.wait_for(lambda victim=victim: victim not in cluster.active())
        cluster.wait_for(lambda: cluster.health()["status"] == "degraded")
    run_streams(cluster, max_tokens=5)
    killed_ranks = sum(victim is not None for victim in victims)
    cluster.wait_for(lambda: len(cluster.descendants()) <= processes - killed_ranks, 30)  # a zombie would count
    for then, now in zip(before, map(_settled, long_lived), strict=True):
        assert now.descriptors <= then.descriptors, (then, now)
        assert now.threads <= then.threads, (then, now)
    return len(victims)


def test_daemon_exits_when_the_zygote_dies(tmp_path: Path) -> None:
    """No process can be started or reaped without it, so the service manager must restart the daemon."""
    with Cluster(tmp_path / "run", "--data-parallel-size", "2") as cluster:
        pids = cluster.descendants()
        [zygote] = cluster.find_processes("zygote")
        os.kill(zygote, signal.SIGKILL)
        assert cluster.process.wait(10) == 1
        _wait_gone(pids)


def _wait_gone(pids: list[int]) -> None:
    deadline = time.monotonic() + 10
    while (left := proc.alive(pids)) and time.monotonic() < deadline:
        time.sleep(0.05)
    assert not left
