"""The metrics and events of the integrity checks, from the supervisor's inputs to the exposition."""

import math
from dataclasses import replace
from unittest.mock import Mock

import pytest
from prometheus_client import CollectorRegistry

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.membership import RankState
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.telemetry.integrity import NON_FINITE_EVENT_INTERVAL_S, IntegrityMetrics, NonFiniteLog
from elastic_daemon.wire.frontend_messages import FrontendStats
from tests.unit.head.supervisor.harness import execute, make_supervisors, start_recording
from tests.unit.telemetry.exported_metrics import render_metrics


@pytest.fixture
async def supervisor(clean_environment, socket_dir):
    with make_supervisors(socket_dir) as supervisors:
        start_recording(supervisor := supervisors.make())
        yield supervisor


async def test_the_supervisor_counts_findings_checks_and_requests(supervisor) -> None:
    front_end = Mock()
    found = {"cause": "checksum", "action": "reload", "last_good_at": None, "rank": 1, "gpu": "GPU-1@b", "host": "b"}
    audit = p.RecordEvent("audit_inconclusive", {"ranks": [0, 1], "gpus": ["GPU-0@a", "GPU-1@b"]})
    execute(supervisor, p.RecordEvent("corruption_detected", found), audit, p.RecordEvent("gpu_barred", {}))
    for rank in range(2):
        supervisor.links.ranks.on_message(Mock(), p.RankChecked(rank, rank + 1, 1, 0, 4.0, 0.25, ()))
    supervisor.links.frontend.on_connect(front_end)
    supervisor.links.frontend.on_message(front_end, FrontendStats(0, {}, 0, None, (), non_finite_logits={"failed": 3}))
    expected = {
        ("elastic_corruptions_total", "reload,checksum"): 1,
        ("elastic_corruptions_total", "restart,checksum"): 0,
        ("elastic_integrity_inconclusive_audits_total", ""): 1,
        ("elastic_integrity_checks_total", ""): 2,
        ("elastic_integrity_check_seconds_total", ""): 0.5,
        ("elastic_non_finite_logits_total", "failed"): 3,
    }
    samples = render_metrics(supervisor.links.metrics)
    assert samples.items() >= expected.items()
    located = {labels for name, labels in samples if name == "elastic_corruption_timestamp_seconds"}
    assert located == {"b,GPU-1,reload,checksum,1", "a,GPU-0,none,audit,0,1", "b,GPU-1,none,audit,0,1"}


def test_gauges_follow_the_serving_rank_that_is_furthest_behind() -> None:
    metrics = IntegrityMetrics(registry := CollectorRegistry())

    def gauges(*ranks: p.RankHealth) -> list[float]:
        metrics.update(ranks, 100.0)
        return [registry.get_sample_value(f"elastic_integrity_{name}_seconds") for name in ("period", "check_age")]

    unchecked = p.RankHealth(0, RankState.ACTIVE, 70.0, None, 1)
    fast = replace(unchecked, check_period_s=4.0, checked_at=99.0)
    slow = replace(unchecked, state=RankState.SUSPECT, check_period_s=9.0, checked_at=92.0)
    assert all(map(math.isnan, gauges(unchecked))), "the checks may be off"
    assert gauges(fast, slow) == [9, 8]
    assert gauges(fast, replace(slow, state=RankState.EXCLUDED)) == [4, 1]
    assert gauges(fast, unchecked) == [4, 30]
    assert registry.get_sample_value("elastic_integrity_unchecked_ranks") == 0
    assert gauges(fast, replace(unchecked, integrity_error="no alarm")) == [4, 1], "it has its own alert"
    assert registry.get_sample_value("elastic_integrity_unchecked_ranks") == 1


def test_many_requests_with_non_finite_logits_make_few_events() -> None:
    log = NonFiniteLog(events := EventLog(), IntegrityMetrics(CollectorRegistry()))
    for _ in range(100):
        log.add({"retried": 1, "failed": 2}, 0.0)
    assert len(events.since(0)) == 1
    for intervals in (1, 2):
        log.add({}, intervals * NON_FINITE_EVENT_INTERVAL_S)
    counts = [(event["retried"], event["failed"], event["repaired"]) for event in events.since(0)]
    assert counts == [(1, 2, 0), (99, 198, 0)]
