"""A fault occurs while the node is short of a resource: disk space, processes, file descriptors or the checkpoint."""

import contextlib
import errno
import os
import resource
import shutil
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.chaos.faults import simulate_full_disk
from elastic_daemon.controller.policy import Policy
from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.e2e.cluster import BUNDLED_COPY_FLAGS, Cluster, assert_correct_output
from tests.e2e.service_manager import wait_until
from tests.support.cgroups import temporary_cgroup
from tests.support.messages import numbers_in
from watchdog.heartbeat.hang_detector import FindingReason
from watchdog.policy.state import StateStore

pytestmark = pytest.mark.chaos

LEAN = ("--data-parallel-size", "3", "--eplb-config", '{"num_redundant_experts": 8}')
"""So few redundant experts that every loss removes the only copy of some."""


@contextlib.contextmanager
def served(directory: Path, *options: str) -> Iterator[Cluster]:
    shutil.copytree(BUNDLED_MODEL, directory / "model")
    arguments = (str(directory / "model"), *BUNDLED_COPY_FLAGS, *LEAN, *options)
    with Cluster(directory / "run", *arguments, env={"ELASTIC_RESTORE": "auto"}) as cluster:
        wait_until_restored(cluster)
        yield cluster


def wait_until_restored(cluster: Cluster) -> None:
    cluster.wait_for(lambda: cluster.active() == [0, 1, 2] and cluster.health()["watchdog"]["state"] == "alive", 120)


def test_watchdog_restarts_on_a_full_disk_and_detects_a_hang(tmp_path: Path) -> None:
    with served(tmp_path) as cluster:
        with simulate_full_disk(cluster.process.pid):
            os.kill(cluster.health()["watchdog"]["pid"], signal.SIGKILL)
            cluster.wait_for(lambda: len(cluster.events("watchdog_alive")) == 2, 30)
            assert_correct_output(cluster, during=lambda: os.kill(cluster.pid(1), signal.SIGSTOP))
            verdict = next(event for event in cluster.events("verdict") if event["act"])
            assert verdict["signal"] == "hung" and verdict["reason"] in cluster.events("rank_excluded")[0]["reason"]
        wait_until_restored(cluster)


def test_serving_continues_when_no_process_or_thread_can_be_started(tmp_path: Path) -> None:
    with temporary_cgroup("pids") as group, served(tmp_path) as cluster:
        for pid in (cluster.process.pid, *cluster.descendants()):
            group.add(pid)
        survivors, supervisor = [cluster.pid(rank) for rank in (0, 2)], cluster.supervisor_pid
        assert_correct_output(cluster)  # vLLM starts a thread for the first request

        group.limit_tasks(0)
        assert_correct_output(cluster, during=lambda: cluster.kill(1))
        cluster.wait_for(lambda: os.strerror(errno.EAGAIN) in cluster.health()["reason"])
        assert cluster.supervisor_pid == supervisor
        assert_correct_output(cluster, during=lambda: os.kill(supervisor, signal.SIGKILL))
        cluster.wait_for(lambda: cluster.logged("supervisor_not_started"))
        assert_correct_output(cluster)

        group.limit_tasks(None)
        wait_until_restored(cluster)
        assert [cluster.pid(rank) for rank in (0, 2)] == survivors
        cluster.verify_experts()

        group.limit_tasks(0)
        os.kill(cluster.supervisor_pid, signal.SIGKILL)
        cluster.wait_for(lambda: len(cluster.logged("supervisor_not_started")) == 2)
        cluster.process.terminate()
        assert cluster.process.wait(20) == 1, "a stop does not wait for the shortage to end"
        wait_until(lambda: not group.members(), 30, "all processes have exited")


def test_survivors_wait_for_a_briefly_missing_checkpoint(tmp_path: Path) -> None:
    with served(tmp_path, "--host-expert-copies", "off") as cluster:
        survivors = [cluster.pid(rank) for rank in (0, 2)]

        def inject_fault() -> None:
            away = (tmp_path / "model").rename(tmp_path / "away")
            cluster.kill(1)
            try:
                cluster.wait_for(lambda: cluster.logged("checkpoint_awaited"), 15)
            finally:
                away.rename(tmp_path / "model")

        assert_correct_output(cluster, during=inject_fault)
        assert [cluster.pid(rank) for rank in (0, 2)] == survivors
        wait_until_restored(cluster)
        cluster.verify_experts()


def test_survivors_outlast_a_brief_shortage_of_file_descriptors(tmp_path: Path) -> None:
    nothing_to_load = ("--data-parallel-size", "3", "--eplb-config", '{"num_redundant_experts": 32}')
    with Cluster(tmp_path, *nothing_to_load) as cluster:
        survivors = [cluster.pid(rank) for rank in (0, 2)]
        limits = resource.prlimit(survivors[0], resource.RLIMIT_NOFILE)

        def inject_fault() -> None:
            for pid in survivors:
                resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, limits[1]))
            cluster.kill(1)
            cluster.wait_for(lambda: cluster.events("regroup_failed"), 15)
            time.sleep(0.75)  # without backoff, the retries would be exhausted by now
            for pid in survivors:
                resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)

        assert_correct_output(cluster, during=inject_fault)
        assert [event["rank"] for event in cluster.events("rank_excluded")] == [1]


@pytest.mark.newer_vllm
def test_rank_without_a_heartbeat_page_is_found_by_a_fence(tmp_path: Path) -> None:
    """This happens to a rank that starts on a full disk. When it hangs, the watchdog cannot blame any rank."""
    with served(tmp_path, "--watchdog-flags=--standstill 3600") as cluster:
        survivors = [cluster.pid(rank) for rank in (0, 2)]
        gpu = cluster.health()["ranks"][1]["gpu"]
        Path(cluster.control("/watchdog/bindings").json()["ranks"][1]["heartbeat"]).unlink()
        os.kill(cluster.health()["watchdog"]["pid"], signal.SIGKILL)  # it still has the page open
        cluster.wait_for(lambda: len(cluster.events("watchdog_alive")) == 2, 30)
        unwatched = cluster.wait_for(
            lambda: numbers_in(reason := cluster.health()["watchdog"]["reason"] or "") == [1] and reason, 30
        )
        assert unwatched in cluster.health()["reason"]
        assert_correct_output(cluster, during=lambda: os.kill(cluster.pid(1), signal.SIGSTOP))
        # It may have sent its part of a collective to only one peer, which then waits in the next collective.
        assert cluster.events("standstill")[0]["reason"].endswith(
            (FindingReason.ALL_IN_SAME_COLLECTIVE, FindingReason.AMBIGUOUS)
        )
        [lost] = cluster.events("rank_excluded")
        (seconds,) = numbers_in(lost["reason"])
        assert lost["rank"] == 1 and seconds >= Policy.fence_timeout_s, "it missed the fence timeout"
        wait_until_restored(cluster)
        assert [cluster.pid(rank) for rank in (0, 2)] == survivors
        [kept] = cluster.wait_for(lambda: list(tmp_path.rglob("watchdog-state.json")))
        cluster.wait_for(lambda: len(StateStore.load(kept.parent).get_record(gpu).history.restarts) == 1)
