"""Tensor-parallel ranks under faults that leave processes alive, or that interrupt another operation."""

import contextlib
import json
import os
import random
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from bench.chaos.faults import HANG_FAULT_ENV
from bench.lib.metrics import parse_samples
from tests.e2e.cluster import Cluster, assert_correct_output, under_load
from tests.support import proc
from tests.support.heartbeat_pages import PageDirectory
from tests.support.tools import require_space_for_expert_copies
from watchdog.heartbeat.hang_detector import FindingReason
from watchdog.heartbeat.layout import Phase
from watchdog.simulator import Simulator

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

OPTIONS = ("--tensor-parallel-size", "2", "--restore", "auto")


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("tp") / "run", *OPTIONS, "--data-parallel-size", "2") as running:
        yield running


@pytest.fixture
def cluster(shared: Cluster) -> Cluster:
    """Two ranks that restart when lost. Tests alternate their victim, because repeated losses delay a restart."""
    return shared.reset()


def test_stopped_tp_worker_gets_its_rank_excluded(cluster: Cluster) -> None:
    """All other processes wait for it, and no connection closes."""
    _, worker = cluster.health()["ranks"][1]["pids"]
    assert_correct_output(cluster, during=lambda: os.kill(worker, signal.SIGSTOP))
    assert cluster.last_shrink()["ranks"] == [1]
    assert FindingReason.TP_WORKER_STOPPED in cluster.events("rank_excluded")[0]["reason"]
    cluster.wait_until_ok()
    cluster.verify_experts()


def test_unreapable_tp_worker_does_not_block_a_restart(cluster: Cluster) -> None:
    core, worker = cluster.health()["ranks"][0]["pids"]
    with proc.killed_but_unreapable(worker):
        cluster.wait_for(lambda: cluster.health()["status"] == "ok" and cluster.pid(0) != core, 60)
        stuck = cluster.wait_for(lambda: cluster.logged("process_stuck"))  # the restart can be faster than the timeout
        assert [event["pid"] for event in stuck] == [worker]
        assert_correct_output(cluster)
    cluster.kill(0)
    cluster.wait_for(lambda: proc.state(worker) == "" and len(cluster.events("rank_excluded")) == 2)


def test_supervisor_is_killed_while_a_rank_starts(cluster: Cluster) -> None:
    """The rank reads the old supervisor's store address only after the failover. A stopped TP worker delays it."""
    with contextlib.closing(PageDirectory(cluster.runtime_dir)) as pages:
        old = cluster.health()["ranks"][1]["pids"]
        cluster.kill(1)
        core, worker = cluster.wait_for(
            lambda: [pid for pid in cluster.health()["ranks"][1]["pids"] if pid not in old], 60
        )
        os.kill(worker, signal.SIGSTOP)
        cluster.wait_for(lambda: (core, Phase.LOADING) in [(page.pid, page.phase) for page in pages.read()[0]], 60)
    cluster.wait_for(lambda: cluster.logged("device_probed"), 60)
    os.kill(cluster.supervisor_pid, signal.SIGKILL)
    cluster.wait_for(lambda: cluster.events("supervisor_replaced"), 30)
    os.kill(worker, signal.SIGCONT)
    cluster.wait_until_ok(90)
    assert [event["reason"] for event in cluster.events("rank_excluded")[1:]] == []
    assert cluster.pid(1) == core


def test_supervisor_failover_keeps_all_processes(cluster: Cluster) -> None:
    before, supervisor = cluster.health(), cluster.supervisor_pid
    assert_correct_output(cluster, during=lambda: os.kill(supervisor, signal.SIGKILL))
    cluster.wait_for(lambda: cluster.health()["epoch"] > before["epoch"], 30)
    after = cluster.wait_until_ok(30)
    assert [row["pids"] for row in after["ranks"]] == [row["pids"] for row in before["ranks"]]
    assert_correct_output(cluster, during=lambda: os.kill(after["ranks"][0]["pids"][1], signal.SIGKILL))
    cluster.wait_until_ok()
    cluster.verify_experts()


def test_xid_on_the_gpu_of_a_tp_worker_excludes_its_rank(cluster: Cluster) -> None:
    """The last test of the shared daemon, which has no spare GPU."""
    with Simulator.open(cluster.runtime_dir) as sim:
        cluster.wait_for_watchdog(4)
        rank = cluster.health()["ranks"][1]
        (bad,) = [gpu.index for gpu in sim.list() if gpu.uuid == rank["gpus"][1]]
        with under_load(cluster):
            sim.xid(bad, 79)
            cluster.wait_for(lambda: cluster.last_shrink() and not proc.alive(rank["pids"]), 60)
    assert cluster.last_shrink()["ranks"] == [1]


def test_tp_workers_of_two_ranks_hang_in_a_call(tmp_path):
    """No heartbeat page shows the hang, and the healthy rank waits just like the other two."""
    options = (*OPTIONS, "-dp", "3", "--survive-losses", "2", "--watchdog-flags=--standstill 3600")
    with Cluster(tmp_path / "run", *options, env=HANG_FAULT_ENV) as cluster:
        first, *others = cluster.health()["ranks"]
        assert_correct_output(cluster, during=lambda: [os.kill(rank["pids"][1], signal.SIGUSR2) for rank in others])
        assert sorted(event["rank"] for event in cluster.events("rank_excluded")) == [1, 2]
        assert cluster.health()["ranks"][0]["pids"] == first["pids"]
        assert not cluster.events("rank_fault"), "detected before a TP worker's own 30 s timeout"


def test_links_break_repeatedly(tmp_path: Path) -> None:
    """Each fault rebuilds all process groups, including the TP groups, and no process dies."""
    fault = {"rank": None, "every_s": 0.7, "after_steps": 5}
    options = (*OPTIONS, "--data-parallel-size", "2")
    with Cluster(tmp_path / "run", *options, env={"ELASTIC_FAULT_LINKS": json.dumps(fault)}) as cluster:
        before = cluster.health()
        deadline = time.monotonic() + 120
        while (after := cluster.health())["epoch"] < before["epoch"] + 3:  # a fast machine needs more rounds
            assert time.monotonic() < deadline, "the links do not break"
            assert_correct_output(cluster)
        assert [row["pids"] for row in after["ranks"]] == [row["pids"] for row in before["ranks"]]
        cluster.verify_experts()


def test_random_process_is_killed_at_a_random_moment(tmp_path: Path) -> None:
    """Experts are respread after each loss and rebalanced continuously. Those with one copy are also in host memory."""
    require_space_for_expert_copies(tmp_path)
    balancing = json.dumps({"step_interval": 25, "window_size": 2})
    options = (*OPTIONS, "--data-parallel-size", "3", "--survive-losses", "1", "--eplb-config", balancing)
    chance = random.Random(0)
    with Cluster(tmp_path / "run", *options) as cluster:
        cluster.wait_for(lambda: {event["rank"] for event in cluster.events("experts_stored")} == {0, 1, 2}, 60)
        with under_load(cluster):
            cluster.wait_for(lambda: "experts_rearranged" in cluster.log, 90)
            for _ in range(2):
                victim = chance.choice([pid for row in cluster.health()["ranks"] for pid in row["pids"]])
                os.kill(victim, signal.SIGKILL)
                time.sleep(chance.uniform(0, 1))  # so that the next kill hits an arbitrary phase
                cluster.wait_until_ok(90)
                time.sleep(chance.uniform(0, 2))
        cluster.verify_experts()
        loaded = parse_samples(httpx.get(f"{cluster.url}/metrics").text, "elastic_expert_load_bytes_total")
        assert sum(one.value for one in loaded if one.labels["source"] == "host") > 0
