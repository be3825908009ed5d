"""A hung rank keeps its sockets open, so its peers wait for it until the watchdog gets it excluded."""

import os
import signal
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.cluster import PROMPTS, Cluster, assert_correct_output, run_streams
from tests.support.timing import SLACK_S
from watchdog.status import read_status

pytestmark = pytest.mark.e2e

DETECTION_TIMEOUT_S = 3.0 + SLACK_S


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    options = ("--data-parallel-size", "5", "--survive-losses", "3")
    with Cluster(tmp_path_factory.mktemp("hr", numbered=True) / "run", *options) as running:
        yield running


def wait_until_watched(cluster: Cluster) -> None:
    """Wait until the watchdog reads every rank's page in the current epoch."""

    def watched() -> bool:
        if cluster.health()["watchdog"]["state"] != "alive":
            return False
        status, health = read_status(cluster.runtime_dir), cluster.health()
        findings = [rank["finding"] for rank in status["ranks"]]
        return status["epoch"] == health["epoch"] and findings == ["ok"] * health["data_parallel_size"]["active"]

    cluster.wait_for(watched, 30)
    time.sleep(1)  # let the judge observe healthy ranks


def wait_until_excluded_as_hung(cluster: Cluster, rank: int) -> dict[str, Any]:
    """Return the report of the shrink."""

    def shrunk() -> dict[str, Any] | None:
        last = cluster.last_shrink()
        return last if last and last["ranks"] == [rank] and cluster.health()["status"] == "degraded" else None

    report = cluster.wait_for(shrunk, 20)
    [verdict] = [event for event in cluster.events("verdict") if event["act"] and event.get("rank") == rank]
    assert verdict["signal"] == "hung" and verdict["reason"] in report["cause"]
    return report


def test_hung_ranks_are_excluded_in_decode_and_when_idle(cluster: Cluster) -> None:
    """Three in a row, which is more than the watchdog's circuit breaker allows for GPUs in that time."""
    wait_until_watched(cluster)
    stopped: list[float] = []

    def stop(rank: int) -> None:
        stopped.append(time.time())
        os.kill(cluster.pid(rank), signal.SIGSTOP)

    assert_correct_output(cluster, during=lambda: stop(2))
    report = wait_until_excluded_as_hung(cluster, 2)
    assert report["requests"]["lost"] == 0
    assert report["requests"]["replayed"] > 0
    fault = cluster.health()["last_fault"]
    waited_s = datetime.fromisoformat(fault["ended"]).timestamp() - stopped[0]
    assert fault["seconds"]["total"] > waited_s - 0.5, "it counts from the last step, not from the verdict"
    cluster.verify_experts()
    pages = {page.name for page in (cluster.runtime_dir / "heartbeats").iterdir()}
    assert pages == {f"rank-{one['incarnation']}.page" for one in cluster.control("/watchdog/bindings").json()["ranks"]}

    for rank in (0, 4):
        wait_until_watched(cluster)
        stop(rank)
        wait_until_excluded_as_hung(cluster, rank)
    named = [event for event in cluster.events("verdict") if event["act"]]
    assert [(event["rank"], event["verdict"]) for event in named] == [(rank, "restart-rank") for rank in (2, 0, 4)]
    gone = [event["time"] for event in cluster.events("rank_excluded")]
    assert all(seen - at < DETECTION_TIMEOUT_S for seen, at in zip(gone, stopped, strict=True)), (gone, stopped)
    assert_correct_output(cluster)


def test_request_to_an_idle_group_reveals_a_hung_rank(tmp_path: Path) -> None:
    """The test sends one request per rank, so that the hung rank gets one."""
    with Cluster(tmp_path / "run", env={"ELASTIC_FAULT_HANG": '{"rank": null}'}) as cluster:
        wait_until_watched(cluster)
        os.kill(cluster.pid(0), signal.SIGUSR2)
        time.sleep(3)  # longer than the timeout that applies while peers wait
        assert not cluster.events("rank_excluded")
        sent = time.time()
        streams = run_streams(cluster, PROMPTS[:4], max_tokens=5)
        assert [(one.error, len(one.token_ids)) for one in streams] == [(None, 5)] * 4
        wait_until_excluded_as_hung(cluster, 0)
        assert cluster.events("rank_excluded")[0]["time"] - sent < 1.0 + SLACK_S
