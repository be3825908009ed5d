"""Long requests resume from the KV pool with the tokens of an undisturbed run, and the pool leaves nothing behind."""

import contextlib
import os
import shutil
import signal
import stat
from pathlib import Path

import numpy as np
import psutil
import pytest

from elastic_daemon.errors import ConfigError
from elastic_daemon.node.kv_pool.segment import ENTRY, HEADER, INDEX_OFFSET
from tests.chaos.long_prompts import PROMPT_TOKENS, disturb, long_prompt, moved_tokens
from tests.e2e.cluster import Cluster, run_streams
from tests.support.cgroups import temporary_cgroup

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

TWO_RANKS = ("--data-parallel-size", "2")


def pool_dir(cluster: Cluster) -> Path:
    return (cluster.runtime_dir / "scratch" / "kv-pool").resolve(strict=True)


def segments(cluster: Cluster) -> set[Path]:
    return set(pool_dir(cluster).glob("*.kv"))


@pytest.mark.newer_vllm
def test_killed_ranks_request_is_restored_after_a_supervisor_failover(socket_dir: Path) -> None:
    with Cluster(socket_dir / "run", *TWO_RANKS) as cluster:
        directory, files = pool_dir(cluster), segments(cluster)
        assert stat.S_IMODE(directory.stat().st_mode) == 0o700
        assert [stat.S_IMODE(file.stat().st_mode) for file in files] == [0o600] * 2
        os.kill(supervisor := cluster.supervisor_pid, signal.SIGKILL)
        cluster.wait_for_failover(supervisor)
        assert segments(cluster) == files
        assert disturb(cluster, lambda: cluster.kill(1))["restored"] > 0.8 * PROMPT_TOKENS
        cluster.wait_for(lambda: len(segments(cluster)) == 1, 30)
    assert not directory.exists()


@pytest.mark.parametrize("victims", ["master", "all"])
def test_no_block_outlives_a_sigkill(socket_dir: Path, victims: str) -> None:
    with Cluster(socket_dir / "run", *TWO_RANKS) as cluster:
        run_streams(cluster, [long_prompt(0)], 4)
        directory, files = pool_dir(cluster), segments(cluster)
        assert [file.stat().st_nlink for file in files] == [0, 0]
        processes = [psutil.Process(pid) for pid in (cluster.process.pid, *cluster.descendants())]
        for signal_number in (signal.SIGSTOP, signal.SIGKILL):  # so that none reacts to the death of another
            for process in processes if victims == "all" else processes[:1]:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.send_signal(signal_number)
        cluster.wait_for_exit()
        assert not [path for path in directory.iterdir() if path.exists()]
        shutil.rmtree(directory)


def test_two_deaths_in_a_row(socket_dir: Path) -> None:
    """The second rank dies after the first one's segment is gone, so it must have stored the blocks again."""
    with Cluster(socket_dir / "run", "--data-parallel-size", "3") as cluster:

        def kill_both() -> None:
            descriptors = Path(f"/proc/{cluster.pid(1)}/fd")
            open_files = {os.path.realpath(descriptor) for descriptor in descriptors.iterdir()}
            (first,) = (path for path in segments(cluster) if os.path.realpath(path) in open_files)
            cluster.kill(1)
            cluster.wait_for(lambda: moved_tokens(cluster)["restored"])
            (new_owner,) = cluster.wait_for(
                lambda: [row["rank"] for row in cluster.health()["ranks"] if row["in_flight"]]
            )
            first.unlink(missing_ok=True)
            cluster.kill(new_owner)

        assert disturb(cluster, kill_both, moves=2, tokens=600)["restored"] > 1.6 * PROMPT_TOKENS


def test_flipped_bytes_are_recomputed(socket_dir: Path) -> None:
    with Cluster(socket_dir / "run", *TWO_RANKS) as cluster:

        def damage_and_kill() -> None:
            os.kill(victim := cluster.pid(1), signal.SIGSTOP)
            for path in segments(cluster):
                data = np.memmap(path, np.uint8, "r+")
                *_, slots = HEADER.unpack_from(data)
                data[INDEX_OFFSET + slots * ENTRY.size :: 4096] ^= 0x40
            os.kill(victim, signal.SIGKILL)

        moved = disturb(cluster, damage_and_kill)
        assert moved["restored"] == 0


def test_full_pool_restores_the_start_of_a_request(socket_dir: Path) -> None:
    with Cluster(socket_dir / "run", *TWO_RANKS, "--kv-pool-size", "0.001") as cluster:
        assert all(file.stat().st_size <= 0.001 * 2**30 for file in segments(cluster))
        moved = disturb(cluster, lambda: cluster.kill(1), ranks=(1, 1, 1), moves=3)
        assert 0 < moved["restored"] < moved["recomputed"]


def test_size_that_cannot_fit_is_refused_and_leaves_nothing(socket_dir: Path) -> None:
    cluster = Cluster(socket_dir / "run", *TWO_RANKS, "--kv-pool-size", "100000")
    directory = cluster.wait_for(lambda: (cluster.runtime_dir / "scratch" / "kv-pool").exists() and pool_dir(cluster))
    status, log = cluster.wait_for_exit()
    assert (status, "--kv-pool-size" in log) == (ConfigError.exit_code, True)
    assert not directory.exists()


def test_pool_stays_within_a_memory_limit(socket_dir: Path) -> None:
    """Segments as large as the KV caches would exceed the limit."""
    cache, limit = 768 << 20, 4608 << 20
    flags = (*TWO_RANKS, "--kv-cache-memory-bytes", str(cache))
    with temporary_cgroup() as group:
        group.limit(limit)
        with group.entered():
            starting = Cluster(socket_dir / "run", *flags, env={"ELASTIC_RESTORE": "auto"}, warm=False)
        with starting as cluster:
            (event,) = cluster.events("kv_pool_configured")
            assert 0 < event["bytes_per_rank"] < cache
            assert disturb(cluster, lambda: cluster.kill(1))["restored"] > 0.8 * PROMPT_TOKENS
            cluster.wait_for(lambda: len(cluster.active()) == 2, 120)
            assert group.oom_kills == 0
