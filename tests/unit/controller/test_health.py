"""The body of `/health`, whose field names and values are a public interface."""

import dataclasses
import json
from datetime import datetime
from typing import Any

import pytest

from elastic_daemon.api.listeners import local_url
from elastic_daemon.controller.health_report import HealthView, WatchdogView
from elastic_daemon.controller.membership import RankState, Status
from elastic_daemon.controller.protocol import HealthSnapshot, RankHealth, RecoveryKind, RecoveryReport, RequestCounts

REPORT = RecoveryReport(
    epoch=7,
    kind=RecoveryKind.SHRINK,
    ranks=(2,),
    cause="process ended",
    seconds={"detect": 0.0123456789, "total": 0.1},
    requests=RequestCounts(kept=9, replayed=3, restarted=1, lost=0),
)

SNAPSHOT = HealthSnapshot(
    status=Status.DEGRADED,
    reason="rank 2: process ended",
    doing="serving",
    epoch=7,
    target=4,
    active=3,
    expert_safety=1,
    survivable_losses=0,
    ranks=(
        RankHealth(0, RankState.ACTIVE, 100.0, None, 1),
        RankHealth(2, RankState.EXCLUDED, 160.5, "process ended", 3),
    ),
    last_recovery=REPORT,
    last_shrink=REPORT,
    last_grow=None,
    frontend_ready=True,
)


def view(snapshot: HealthSnapshot | None = SNAPSHOT) -> HealthView:
    return HealthView(
        snapshot=snapshot,
        model="tiny-moe",
        target=4,
        in_flight=12,
        in_flight_by_rank={0: 5, 2: 4},
        pids={(0, 1): (4711, 4713), (2, 2): (4712,)},
        wall_clock_offset=1_700_000_000.0,
        url="http://127.0.0.1:8000",
    )


@pytest.mark.parametrize("status", Status)
def test_http_status(status: Status) -> None:
    serving = status in (Status.OK, Status.DEGRADED, Status.RECOVERING)
    assert view(dataclasses.replace(SNAPSHOT, status=status)).http_status == (200 if serving else 503)


@pytest.mark.parametrize("status", Status)
@pytest.mark.parametrize("frontend_ready", [True, False])
def test_ready_if_a_request_would_be_served_or_held(status: Status, frontend_ready: bool) -> None:
    health = view(dataclasses.replace(SNAPSHOT, status=status, frontend_ready=frontend_ready))
    assert (health.unready_reason is None) is (frontend_ready and health.http_status == 200)


@pytest.mark.parametrize("status", Status)
@pytest.mark.parametrize("frontend_ready", [True, False])
def test_not_ready_if_requests_are_rejected(status: Status, frontend_ready: bool) -> None:
    snapshot = dataclasses.replace(SNAPSHOT, status=status, frontend_ready=frontend_ready)
    health = dataclasses.replace(view(snapshot), refusal_reason="9 requests wait already")
    assert health.unready_reason is not None
    assert health.http_status == view(snapshot).http_status, "only /readyz is affected"


def test_unready_reasons() -> None:
    def unready_reason(refusal: str | None = None, **changes: Any) -> str | None:
        health = view(dataclasses.replace(SNAPSHOT, **changes))
        return dataclasses.replace(health, refusal_reason=refusal).unready_reason

    assert unready_reason() is None
    assert unready_reason(refusal="9 requests wait already") == "9 requests wait already"
    assert unready_reason(frontend_ready=False) not in (None, SNAPSHOT.reason)
    assert unready_reason(status=Status.STOPPING, reason="stop requested") == "stop requested"
    assert unready_reason(status=Status.STOPPING, reason="") == "stopping"
    assert view(None).unready_reason == view(None).startup_step


def test_body_before_the_engine_is_configured() -> None:
    starting = view(None)
    assert (starting.status, starting.http_status) == (Status.STARTING, 503)
    body = starting.to_json()
    assert (body["status"], body["epoch"], body["model"]) == ("starting", 0, "tiny-moe")
    assert body["reason"]
    assert body.keys() == view().to_json().keys(), "the same fields as later"
    assert body["data_parallel_size"] == {"target": 4, "active": 0}
    assert (body["expert_safety"], body["in_flight"], body["ranks"], body["last_recovery"]) == (None, 12, [], None)


def test_body() -> None:
    body = json.loads(json.dumps(view().to_json()))
    assert body.keys() == {
        *("version", "engine_version", "vllm_version", "weights", "commit", "checkpoint_error", "needs_restart"),
        "autoscale",
        "status",
        "reason",
        "doing",
        "epoch",
        "model",
        "url",
        "data_parallel_size",
        "expert_safety",
        "survivable_losses",
        "in_flight",
        "ranks",
        "capacity",
        "gpus_out",
        "gpus_suspect",
        "needs_reboot",
        "last_fault",
        "last_exit",
        "watchdog",
        "last_recovery",
        "last_shrink",
        "last_grow",
    }
    assert (body["status"], body["reason"], body["epoch"]) == ("degraded", "rank 2: process ended", 7)
    assert body["data_parallel_size"] == {"target": 4, "active": 3}
    assert (body["expert_safety"], body["survivable_losses"], body["in_flight"]) == (1, 0, 12)
    assert body["url"] == "http://127.0.0.1:8000"
    assert body["watchdog"] == {"mode": "off", "state": "off", "pid": None, "reason": None}
    assert [rank["gpu"] for rank in body["ranks"]] == [None, None]


def test_body_with_gpus_and_a_dead_watchdog() -> None:
    watchdog = WatchdogView("spawn", "down", None, "the watchdog was killed by SIGKILL")
    ranks = tuple(
        dataclasses.replace(rank, gpus=(gpu,)) for rank, gpu in zip(SNAPSHOT.ranks, ("GPU-a", "GPU-b"), strict=True)
    )
    health = dataclasses.replace(view(dataclasses.replace(SNAPSHOT, ranks=ranks)), watchdog=watchdog)
    body = health.to_json()
    assert [rank["gpu"] for rank in body["ranks"]] == ["GPU-a", "GPU-b"]
    assert body["reason"] == f"{SNAPSHOT.reason}; {watchdog.reason}"
    assert (body["status"], health.http_status) == ("degraded", 200), "the watchdog does not affect the status"
    assert body["watchdog"]["state"] == "down"


def test_requests_of_a_suspect_are_counted() -> None:
    suspect = dataclasses.replace(SNAPSHOT, ranks=(RankHealth(0, RankState.SUSPECT, 1.0, "straggler", 1),))
    assert view(suspect).to_json()["ranks"][0]["in_flight"] == 5


@pytest.mark.parametrize(
    ("host", "url"),
    [
        ("127.0.0.1", "http://127.0.0.1:80"),
        ("0.0.0.0", "http://127.0.0.1:80"),
        ("::", "http://127.0.0.1:80"),
        ("[::]", "http://127.0.0.1:80"),
        ("localhost", "http://localhost:80"),
    ],
)
def test_local_url(host: str, url: str) -> None:
    assert local_url(host, 80) == url


def test_ranks() -> None:
    active, excluded = view().to_json()["ranks"]
    keys = {"rank", "state", "host", "gpu", "gpus", "pids", "since", "reason", "in_flight", "integrity"}
    assert active.keys() == keys | {"integrity_error"}
    assert (active["rank"], active["state"], active["pids"], active["in_flight"]) == (0, "active", [4711, 4713], 5)
    assert datetime.fromisoformat(active["since"]).timestamp() == 1_700_000_100.0
    assert active["reason"] is None
    assert excluded["pids"] == [], "another incarnation's pids are not shown"
    assert (excluded["state"], excluded["reason"]) == ("excluded", "process ended")
    assert excluded["in_flight"] == 0, "only an active rank computes requests"
    assert excluded["since"] == "2023-11-14T22:16:00.500+00:00"


def test_reports() -> None:
    body = view().to_json()
    assert body["last_recovery"] == {
        "epoch": 7,
        "kind": "shrink",
        "ranks": [2],
        "cause": "process ended",
        "seconds": {"detect": 0.012346, "total": 0.1},
        "requests": {"kept": 9, "replayed": 3, "restarted": 1, "lost": 0},
    }
    assert body["last_shrink"] == body["last_recovery"]
    assert body["last_grow"] is None


def test_a_recovery_without_front_end_has_no_counts() -> None:
    snapshot = dataclasses.replace(SNAPSHOT, last_recovery=dataclasses.replace(REPORT, requests=None))
    assert view(snapshot).to_json()["last_recovery"]["requests"] is None
