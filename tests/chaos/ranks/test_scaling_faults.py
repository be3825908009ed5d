"""Faults during scale operations, and long sequences of operations and losses. Clients must not notice."""

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import httpx
import pytest

from tests.e2e.cluster import Cluster, under_load

pytestmark = pytest.mark.chaos

RANKS, MAX_RANKS = 4, 5
OPTIONS = ("--data-parallel-size", str(RANKS), "--max-ranks", str(MAX_RANKS), "--spare-gpus", str(MAX_RANKS - RANKS))
RESTORED = ("--restore", "auto", "--gpu-probation", "1", "--watchdog-flags=--probation 2")

STALL_S = 2.0

SETTLED_S = 180.0
"""Time for several ranks to start. On an idle machine each takes a few seconds."""


@dataclass(frozen=True)
class Service:
    """A daemon with `RANKS` ranks, and its expert safety after startup."""

    cluster: Cluster
    safety: int

    def start_scaling(self, size: int) -> dict[str, Any]:
        """Start a scale operation and return its report."""
        body = {"new_data_parallel_size": size, "drain_timeout": SETTLED_S, "wait": False}
        response = httpx.post(f"{self.cluster.url}/scale_elastic_ep", json=body, timeout=60)
        assert response.status_code == 200, response.text
        return self.operation(response.json()["operation_id"])

    def operation(self, id_: str) -> dict[str, Any]:
        report: dict[str, Any] = self.cluster.control(f"/operations/{id_}").json()
        return report

    def outcome(self, operation: dict[str, Any]) -> dict[str, Any]:
        """Wait for the operation to finish, and return its final report."""
        ended = self.cluster.wait_for(
            lambda: (report := self.operation(operation["id"]))["state"] != "running" and report, SETTLED_S + 60
        )
        assert isinstance(ended, dict)
        return ended

    def scale(self, size: int) -> None:
        report = self.outcome(self.start_scaling(size))
        assert report["state"] == "done", report
        self.settle(size)

    def settle(self, size: int) -> None:
        """Wait until both the target and the number of active ranks equal `size`."""

        def settled() -> bool:
            health = self.cluster.health()
            return health["status"] == "ok" and health["data_parallel_size"] == {"target": size, "active": size}

        self.cluster.wait_for(settled, SETTLED_S)

    def events_since(self, last: int, name: str, rank: int) -> list[dict[str, Any]]:
        events = self.cluster.control("/events", since=last).json()
        return [event for event in events if event["event"] == name and event["rank"] == rank]

    @property
    def last_event(self) -> int:
        last: int = self.cluster.control("/events").json()[-1]["id"]
        return last


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    directory = tmp_path_factory.mktemp("sf", numbered=True)  # Unix socket paths must be short
    with Cluster(directory / "run", *OPTIONS, *RESTORED) as cluster:
        yield Service(cluster, cluster.health()["expert_safety"])


@pytest.fixture
def service(served: Service) -> Iterator[Service]:
    """Restore the initial size before and after each test, and verify the experts afterwards."""
    served.scale(RANKS)
    yield served
    served.scale(RANKS)
    served.cluster.verify_experts()


def row_of(service: Service, rank: int) -> dict[str, Any]:
    row: dict[str, Any]
    for row in service.cluster.health()["ranks"]:
        if row["rank"] == rank:
            return row
    return {"state": None, "pids": []}


def kill(pid: int) -> None:
    """A retiring rank may already have exited. The outcome must be correct in that case too."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


def test_joining_rank_that_dies_is_restarted(service: Service) -> None:
    before = service.last_event
    with under_load(service.cluster):
        operation = service.start_scaling(RANKS + 1)
        (joining,) = operation["ranks"]
        pid = service.cluster.wait_for(lambda: service.cluster.pid(joining), 60)
        assert row_of(service, joining)["state"] in ("starting", "standby", "joining")
        os.kill(pid, signal.SIGKILL)
        report = service.outcome(operation)
        assert report["state"] == "done", report
        service.settle(RANKS + 1)
        (lost,) = service.events_since(before, "rank_excluded", joining)
        starts = [event["incarnation"] for event in service.events_since(before, "rank_starting", joining)]
        assert starts[0] == lost["incarnation"] and len(starts) == 2
        assert service.start_scaling(RANKS + 1)["state"] == "done", "a no-op, with no operation pending"
        service.scale(RANKS)


def is_starting(service: Service, joining: int, before: int) -> bool:
    return bool(row_of(service, joining)["pids"])


def is_on_standby(service: Service, joining: int, before: int) -> bool:
    return bool(service.events_since(before, "rank_standby", joining))


@pytest.mark.parametrize("moment", [is_starting, is_on_standby])
def test_survivor_dies_while_a_rank_joins(service: Service, moment: Callable[[Service, int, int], bool]) -> None:
    before = service.last_event
    with under_load(service.cluster):
        operation = service.start_scaling(RANKS + 1)
        (joining,) = operation["ranks"]
        service.cluster.wait_for(lambda: moment(service, joining, before), 60)
        service.cluster.kill(1)
        report = service.outcome(operation)
        assert report["state"] == "done", report
        service.settle(RANKS + 1)
        assert service.events_since(before, "rank_excluded", 1)
        service.scale(RANKS)


@pytest.mark.parametrize("victim", [3, 0])
def test_rank_dies_while_others_retire(service: Service, victim: int) -> None:
    """Rank 3 is retiring. Rank 0 is staying, and without it two ranks can no longer retire."""
    pid = service.cluster.pid(victim)
    with under_load(service.cluster):
        operation = service.start_scaling(2)
        assert operation["ranks"] == [2, 3]
        kill(pid)
        report = service.outcome(operation)
        assert report["state"] in ("done", "rolled back"), report
        service.settle(2 if report["state"] == "done" else RANKS)
        service.scale(3)


@pytest.mark.parametrize("delay_s", [0.02, 0.06, 0.1, 0.15])
def test_store_is_unreachable_during_a_scale_down(service: Service, delay_s: float) -> None:
    """The supervisor hosts the store. It stalls at the end of a step, in the fence, in the regroup, or afterwards."""
    supervisor = service.cluster.supervisor_pid
    with under_load(service.cluster):
        operation = service.start_scaling(RANKS - 1)
        time.sleep(delay_s)
        os.kill(supervisor, signal.SIGSTOP)
        try:
            time.sleep(STALL_S)
        finally:
            os.kill(supervisor, signal.SIGCONT)
        assert service.outcome(operation)["state"] == "done"
        service.settle(RANKS - 1)


def resource_counts(cluster: Cluster) -> dict[str, int]:
    """Count all processes, and the file descriptors and threads of the two that are never restarted."""
    (frontend,) = cluster.find_processes("front end")
    held = {"processes": len(cluster.descendants())}
    for name, pid in {"supervisor": cluster.supervisor_pid, "front end": frontend}.items():
        held[f"descriptors of the {name}"] = len(os.listdir(f"/proc/{pid}/fd"))
        held[f"threads of the {name}"] = len(os.listdir(f"/proc/{pid}/task"))
    return held


def test_repeated_losses_and_scaling_leak_nothing(service: Service) -> None:
    cluster = service.cluster

    def as_safe_as_before() -> bool:
        return bool(cluster.health()["expert_safety"] >= service.safety)

    def lose_and_restore(victim: int) -> None:
        before, pid = service.last_event, cluster.pid(victim)
        os.kill(pid, signal.SIGKILL)
        cluster.wait_for(lambda: service.events_since(before, "rank_excluded", victim), 30)
        service.settle(RANKS)
        assert cluster.pid(victim) != pid
        cluster.wait_for(as_safe_as_before, 30)

    def shrink_and_grow() -> None:
        service.scale(2)
        for size in (MAX_RANKS, RANKS):  # host copies count too, so safety may exceed its initial value
            service.scale(size)
            cluster.wait_for(as_safe_as_before, 30)

    with under_load(service.cluster):
        lose_and_restore(1)
        shrink_and_grow()
    before = resource_counts(cluster)
    with under_load(service.cluster):
        lose_and_restore(0)
        shrink_and_grow()
        lose_and_restore(3)

    def grown() -> dict[str, tuple[int, int]]:
        """Tolerate a transient connection and one more asyncio pool thread. A leak per loss or operation adds six."""
        now = resource_counts(cluster)
        slack = {name: {"descriptors": 2, "threads": 1}.get(name.split()[0], 0) for name in now}
        return {name: (before[name], held) for name, held in now.items() if held > before[name] + slack[name]}

    with contextlib.suppress(AssertionError):  # wait for client connections to close and for zombies to be reaped
        cluster.wait_for(lambda: not grown(), 30)
    assert not grown()
    assert "elastic_requests_lost_total 0.0" in cluster.control("/metrics").text
