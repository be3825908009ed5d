"""The names, types, labels and values of the supervisor's metrics."""

import asyncio
import os
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import httpx
import pytest

from elastic_daemon.api.group_reports import MAX_RECOVERIES, RecoveryHistory
from elastic_daemon.api.routes.app import make_control_app
from elastic_daemon.controller.health_report import HealthView, WatchdogView
from elastic_daemon.controller.membership import Status
from elastic_daemon.controller.protocol import (
    AutoscaleReport,
    GpuSeen,
    GpusSeen,
    RecoveryKind,
    RecoveryReport,
    RequestCounts,
    ScaleCommand,
)
from elastic_daemon.head.supervisor.links.frontend import FrontendLink
from elastic_daemon.telemetry import exposition
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.telemetry.metrics import Metrics, monitor_loop_lag
from elastic_daemon.wire.frontend_messages import FrontendStats
from tests.unit.api.fake_control_plane import AUTOSCALE_POLICY, FakeControlPlane
from tests.unit.telemetry.exported_metrics import EXPORTED, VIEW, render_metrics


def test_exported_metrics() -> None:
    (metrics := Metrics()).render(FakeControlPlane(AUTOSCALE_POLICY).health())
    collectors: Any = metrics._renderer._registry._collector_to_names
    exported = {
        collector._name + "_total" * (collector._type == "counter"): (collector._type, tuple(collector._labelnames))
        for collector in collectors
    }
    assert exported == EXPORTED


def test_all_metrics_use_the_fast_path(monkeypatch: pytest.MonkeyPatch) -> None:
    """The library's path would block the control loop for a millisecond per dozen metrics."""
    metrics = Metrics()
    metrics.record_verdict("xid", "failed")
    metrics.preserved.labels("moved").inc(2)
    metrics.client_gap.observe(0.1)

    def slow(_: object) -> bytes:
        raise AssertionError("fell back to the library")

    monkeypatch.setattr(exposition, "generate_latest", slow)
    assert "elastic_watchdog_verdicts_total" in metrics.render(VIEW)


def test_gauges_before_the_controller_exists() -> None:
    samples = render_metrics(Metrics())
    assert samples["elastic_ranks_wanted", ""] == 4
    assert samples["elastic_status", "starting"] == 1
    assert sum(samples["elastic_status", status.value] for status in Status) == 1
    assert str(samples["elastic_survivable_losses", ""]) == "nan"
    assert samples["elastic_watchdog_up", ""] == 1, "no watchdog is configured"


def test_autoscale_metrics_follow_the_report() -> None:
    metrics, view = Metrics(), FakeControlPlane().health()
    assert "autoscale" not in metrics.render(view)

    def rendered(report: AutoscaleReport) -> dict[str, float]:
        assert view.snapshot is not None
        samples = render_metrics(metrics, replace(view, snapshot=replace(view.snapshot, autoscale=report)))
        return {name.removeprefix("elastic_autoscale_"): value for (name, _), value in samples.items()}

    report = AutoscaleReport("advise", True, 4.5, 5, 2, 4, 3, 6, 0.5, "")
    expected = {"enabled": 1, "demand_ranks": 4.5, "recommended_ranks": 5, "recommended_hosts": 2}
    assert rendered(report).items() >= (expected | {"gpu_seconds_saved_total": 1800}).items()
    later = rendered(replace(report, enabled=False, demand_ranks=None, gpu_hours_saved=2.0))
    assert (later["enabled"], str(later["demand_ranks"]), later["gpu_seconds_saved_total"]) == (0, "nan", 7200)


def test_scale_downs_are_counted_apart_from_losses() -> None:
    plane = FakeControlPlane(AUTOSCALE_POLICY)
    for change in (lambda: plane.dispatch(ScaleCommand("op", 3, None, 60.0)), lambda: plane.lose(0)):
        change()
        snapshot = plane.health().snapshot
        assert snapshot is not None and snapshot.last_shrink is not None
        plane.metrics.record_recovery(snapshot.last_shrink)
        assert render_metrics(plane.metrics, plane.health())["elastic_autoscale_scale_downs_total", ""] == 1
    assert render_metrics(plane.metrics)["elastic_recovery_seconds_count", "shrink,total"] == 2


def test_head_that_needs_a_reboot_is_named_by_its_host_name() -> None:
    plane = FakeControlPlane()
    plane.dispatch(GpusSeen((GpuSeen("GPU-a", False, "lost", needs_reboot=True),)))
    assert replace(plane.health(), host_name="node-a").to_json()["needs_reboot"] == {"node-a": "GPU-a: lost"}


def test_need_for_a_reboot_reaches_health_and_metrics_until_it_ends() -> None:
    plane = FakeControlPlane()
    for is_lost in (True, False):
        gpus = GpuSeen("GPU-a", True), GpuSeen("GPU-b@node-b", not is_lost, "lost", needs_reboot=is_lost)
        plane.dispatch(GpusSeen(gpus))
        assert plane.health().to_json()["needs_reboot"] == ({"node-b": "GPU-b: lost"} if is_lost else {})
        samples = render_metrics(plane.metrics, plane.health())
        assert samples.get(("elastic_node_needs_reboot", "node-b"), 0) == is_lost


def test_watchdog_down() -> None:
    view = HealthView(None, "m", 4, 0, {}, {}, 0.0, watchdog=WatchdogView("spawn", "down", None, "exited"))
    assert render_metrics(Metrics(), view)["elastic_watchdog_up", ""] == 0


def test_front_end_stats_feed_gaps_and_refusals() -> None:
    metrics = Metrics()
    link = FrontendLink(Mock(), EventLog(), metrics, RecoveryHistory(), lambda event: None, lambda: None)
    link.on_connect(peer := Mock())
    # A previous supervisor has counted the first 500 refusals.
    link.on_message(peer, FrontendStats(0, {}, refused=500, refusal_reason=None, token_gaps=()))
    link.on_message(peer, FrontendStats(2, {0: 2}, refused=501, refusal_reason=None, token_gaps=((0.15, 2), (3.0, 1))))
    samples = render_metrics(metrics)
    assert samples["elastic_requests_refused_total", ""] == 1
    assert samples["elastic_client_gap_seconds_count", ""] == 3
    assert samples["elastic_client_gap_seconds_bucket", "0.15"] == 2
    assert samples["elastic_client_gap_seconds_sum", ""] == pytest.approx(3.3)


def test_front_end_stats_feed_the_token_counts() -> None:
    metrics = Metrics()
    link = FrontendLink(Mock(), EventLog(), metrics, RecoveryHistory(), lambda event: None, lambda: None)
    link.on_connect(peer := Mock())
    link.recoveries.record(RecoveryReport(2, RecoveryKind.SHRINK, (0,), "", {}, None), 1, 1e9, [7])
    link.on_message(peer, FrontendStats(0, {}, 0, None, (), True, {7: (900, 12), 8: (100, 3)}, protected_share=0.5))
    assert metrics.totals()["tokens"] == {"restored": 1000, "recomputed": 15}
    assert link.recoveries.latest["last_shrink"]["tokens"] == {"restored": 900, "recomputed": 12}
    assert render_metrics(metrics)["elastic_kv_pool_protected_ratio", ""] == 0.5


async def test_blocked_loop_shows_as_lag() -> None:
    lags: list[float] = []
    task = asyncio.create_task(monitor_loop_lag(lags.append, 0.01))
    await asyncio.sleep(0.05)
    time.sleep(0.2)  # noqa: ASYNC251
    await asyncio.sleep(0.03)
    task.cancel()
    assert len(lags) > 2
    assert max(lags) > 0.15
    assert min(lags) >= 0


async def test_totals_agree_with_the_metrics() -> None:
    """The totals also cover recoveries that `/recoveries` no longer lists."""
    plane = FakeControlPlane()
    for epoch in range(2 * MAX_RECOVERIES):
        counts = RequestCounts(3, 2, 1, epoch % 2)
        report = RecoveryReport(epoch, RecoveryKind.SHRINK, (2,), "killed", {"total": 0.05}, counts)
        plane.metrics.record_recovery(report)
        plane.recoveries.record(report, 3, 1e9)
    plane.metrics.preserved.labels("moved").inc(5)
    plane.metrics.lost.inc(7)
    plane.metrics.refused.inc(4)
    for seconds in (0.004, 0.12, 0.12, 700.0):
        plane.metrics.client_gap.observe(seconds)
    app = make_control_app(plane)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://daemon") as client:
        response = await client.get("/totals")
        totals = response.json()
        recoveries = (await client.get("/recoveries")).json()
    assert len(response.content) < 1000, "the dashboard polls this route"
    samples = render_metrics(plane.metrics)
    requests = totals["requests"]
    assert requests == {
        **{how: samples["elastic_requests_preserved_total", how] for how in ("kept", "replayed", "restarted", "moved")},
        "lost": samples["elastic_requests_lost_total", ""],
        "refused": samples["elastic_requests_refused_total", ""],
    }
    assert requests["kept"] == 6 * MAX_RECOVERIES > sum(row["requests"]["kept"] for row in recoveries)
    assert requests["lost"] == 7, "requests lost in a recovery are not counted twice"
    gap = totals["client_gap"]
    name = "elastic_client_gap_seconds"
    assert gap["buckets"] == {le: value for (sample, le), value in samples.items() if sample == f"{name}_bucket"}
    assert (gap["count"], gap["sum"]) == (samples[f"{name}_count", ""], samples[f"{name}_sum", ""]) == (4, 700.244)
    assert (gap["buckets"]["0.01"], gap["buckets"]["0.15"], gap["buckets"]["+Inf"]) == (1, 3, 4)


@pytest.mark.long
def test_multiproc_dir_variable_is_ignored(tmp_path: Path) -> None:
    """gunicorn users set this machine-wide. prometheus_client would write there, and fail if it is missing."""
    code = "import elastic_daemon.cli; from elastic_daemon.telemetry.metrics import Metrics; Metrics().refused.inc(2)"
    for name, directory in (("PROMETHEUS_MULTIPROC_DIR", tmp_path), ("prometheus_multiproc_dir", tmp_path / "missing")):
        subprocess.run([sys.executable, "-c", code], env={**os.environ, name: str(directory)}, check=True)
    assert not list(tmp_path.iterdir())


def test_empty_totals_leave_the_metrics_unchanged() -> None:
    metrics = Metrics()
    before = metrics.render(VIEW)
    totals = metrics.totals()
    assert set(totals["requests"].values()) == {0} and totals["client_gap"]["count"] == 0
    assert metrics.render(VIEW) == before
