"""The metrics that others rely on: names, types and labels, in one list, and what they say."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from elastic_daemon.api.routes.app import make_control_app
from elastic_daemon.api.routes.group_status import MAX_RECOVERIES
from elastic_daemon.controller.health import HealthView, WatchdogView
from elastic_daemon.controller.membership import Status
from elastic_daemon.controller.protocol import RecoveryKind, RecoveryReport, RequestCounts
from elastic_daemon.settings.schema import Settings
from elastic_daemon.supervisor.process import Supervisor
from elastic_daemon.telemetry import exposition
from elastic_daemon.telemetry.metrics import Metrics, TokenGapTracker, monitor_loop_lag
from elastic_daemon.wire.frontend_messages import FrontendStats
from tests.unit.api.fake_control_plane import OperatorPlane

EXPORTED = {
    "elastic_client_gap_seconds": ("histogram", ()),
    "elastic_control_loop_lag_seconds": ("histogram", ()),
    "elastic_epoch": ("gauge", ()),
    "elastic_event_streams": ("gauge", ()),
    "elastic_event_streams_dropped_total": ("counter", ()),
    "elastic_expert_load_bytes_total": ("counter", ("source",)),
    "elastic_expert_load_seconds_total": ("counter", ("source",)),
    "elastic_expert_safety": ("gauge", ()),
    "elastic_in_flight": ("gauge", ()),
    "elastic_ranks": ("gauge", ("state",)),
    "elastic_ranks_wanted": ("gauge", ()),
    "elastic_recovery_seconds": ("histogram", ("kind", "phase")),
    "elastic_requests_lost_total": ("counter", ()),
    "elastic_requests_refused_total": ("counter", ()),
    "elastic_requests_preserved_total": ("counter", ("how",)),
    "elastic_status": ("gauge", ("status",)),
    "elastic_survivable_losses": ("gauge", ()),
    "elastic_watchdog_up": ("gauge", ()),
    "elastic_watchdog_verdicts_total": ("counter", ("signal", "verdict")),
}

VIEW = HealthView(None, "m", 4, 0, {}, {}, 0.0)


def _rendered(metrics: Metrics, view: HealthView = VIEW) -> dict[tuple[str, str], float]:
    """Name and value of the only label, if any -> value."""
    return {
        (sample.name, ",".join(sample.labels.values())): sample.value
        for family in text_string_to_metric_families(metrics.render(view))
        for sample in family.samples
    }


def test_all_are_there_and_no_others() -> None:
    collectors: Any = Metrics()._renderer._registry._collector_to_names
    found = {
        collector._name + "_total" * (collector._type == "counter"): (collector._type, tuple(collector._labelnames))
        for collector in collectors
    }
    assert found == EXPORTED


def test_none_of_them_takes_the_slow_way(monkeypatch: pytest.MonkeyPatch) -> None:
    """Which costs a millisecond of the control loop for a dozen metrics."""
    metrics = Metrics()
    metrics.record_verdict("xid", "failed")
    metrics.record_moved(2)
    metrics.observe_client_gap(0.1)

    def slow(_: object) -> bytes:
        raise AssertionError("left to the library")

    monkeypatch.setattr(exposition, "generate_latest", slow)
    assert "elastic_watchdog_verdicts_total" in metrics.render(VIEW)


def test_what_is_there_before_the_engine_is_known() -> None:
    samples = _rendered(Metrics())
    assert samples["elastic_ranks_wanted", ""] == 4
    assert samples["elastic_status", "starting"] == 1
    assert sum(samples["elastic_status", status.value] for status in Status) == 1
    assert str(samples["elastic_survivable_losses", ""]) == "nan"
    assert samples["elastic_watchdog_up", ""] == 1, "nobody is to watch"


def test_a_watchdog_that_is_missing() -> None:
    view = HealthView(None, "m", 4, 0, {}, {}, 0.0, watchdog=WatchdogView("spawn", "down", None, "it is gone"))
    assert _rendered(Metrics(), view)["elastic_watchdog_up", ""] == 0


def test_gaps_and_refusals_come_from_the_front_end(tmp_path: Any) -> None:
    supervisor = Supervisor(Settings(runtime_dir=tmp_path))
    peer: Any = object()
    supervisor._frontend._peer = peer
    supervisor._frontend.on_message(
        peer, FrontendStats(0, {}, refused=500, refusal_reason=None, token_gaps=())
    )  # under another supervisor
    supervisor._frontend.on_message(
        peer, FrontendStats(2, {0: 2}, refused=501, refusal_reason=None, token_gaps=(0.12, 3.0))
    )
    samples = _rendered(supervisor.metrics)
    assert samples["elastic_requests_refused_total", ""] == 1
    assert samples["elastic_client_gap_seconds_count", ""] == 2
    assert samples["elastic_client_gap_seconds_bucket", "0.15"] == 1
    assert samples["elastic_client_gap_seconds_sum", ""] == pytest.approx(3.12)


async def test_lag_of_a_loop_that_was_held_up() -> None:
    lags: list[float] = []
    watching = asyncio.create_task(monitor_loop_lag(lags.append, 0.01))
    await asyncio.sleep(0.05)
    time.sleep(0.2)  # noqa: ASYNC251
    await asyncio.sleep(0.03)
    watching.cancel()
    assert len(lags) > 2
    assert max(lags) > 0.15
    assert min(lags) >= 0


def test_a_gap_lasts_from_the_last_token_before_to_the_first_after() -> None:
    gaps = TokenGapTracker()
    assert gaps.on_tokens("a", 1.1) is None
    gaps.start_gaps({"a": 1.1})
    assert gaps.on_tokens("a", 1.5) == pytest.approx(0.4)
    assert gaps.on_tokens("a", 1.6) is None, "it was closed"


def test_two_changes_in_one_silence_are_one_gap() -> None:
    gaps = TokenGapTracker()
    gaps.start_gaps({"a": 1.0})
    gaps.start_gaps({"a": 1.0})
    assert gaps.on_tokens("a", 3.0) == 2.0
    assert gaps.on_tokens("a", 4.0) is None


def test_no_gap_without_a_token_after_it() -> None:
    gaps = TokenGapTracker()
    gaps.start_gaps({"gone": 1.0})
    gaps.remove("gone")
    assert gaps.on_tokens("gone", 5.0) is None, "another request of the same name"


async def test_totals_agree_with_the_metrics() -> None:
    """And go on where `/recoveries` forgets: they never fall."""
    plane = OperatorPlane()
    for epoch in range(2 * MAX_RECOVERIES):
        counts = RequestCounts(3, 2, 1, epoch % 2)
        report = RecoveryReport(epoch, RecoveryKind.SHRINK, (2,), "killed", {"total": 0.05}, counts)
        plane.metrics.record_recovery(report)
        plane.recoveries.record(report, 3, 1e9)
    plane.metrics.record_moved(5)
    plane.metrics.record_lost(7)
    plane.metrics.record_refused(4)
    for seconds in (0.004, 0.12, 0.12, 700.0):
        plane.metrics.observe_client_gap(seconds)
    app = make_control_app(plane)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://daemon") as client:
        answer = await client.get("/totals")
        told = answer.json()
        remembered = (await client.get("/recoveries")).json()
    assert len(answer.content) < 1000, "it is asked for again and again"
    samples = _rendered(plane.metrics)
    requests = told["requests"]
    assert requests == {
        **{how: samples["elastic_requests_preserved_total", how] for how in ("kept", "replayed", "restarted", "moved")},
        "lost": samples["elastic_requests_lost_total", ""],
        "refused": samples["elastic_requests_refused_total", ""],
    }
    assert requests["kept"] == 6 * MAX_RECOVERIES > sum(row["requests"]["kept"] for row in remembered)
    assert requests["lost"] == 7, "what a recovery has lost was counted when it happened"
    gap = told["client_gap"]
    name = "elastic_client_gap_seconds"
    assert gap["buckets"] == {le: value for (sample, le), value in samples.items() if sample == f"{name}_bucket"}
    assert (gap["count"], gap["sum"]) == (samples[f"{name}_count", ""], samples[f"{name}_sum", ""]) == (4, 700.244)
    assert (gap["buckets"]["0.01"], gap["buckets"]["0.15"], gap["buckets"]["+Inf"]) == (1, 3, 4)


@pytest.mark.long
def test_a_folder_that_is_meant_for_others_is_left_alone(tmp_path: Path) -> None:
    """gunicorn's users set it for a whole host. Once it is not there, prometheus_client fails."""
    told = (
        "import elastic_daemon.cli; from elastic_daemon.supervisor.process import Metrics; Metrics().record_refused(2)"
    )
    for name, folder in (("PROMETHEUS_MULTIPROC_DIR", tmp_path), ("prometheus_multiproc_dir", tmp_path / "missing")):
        subprocess.run([sys.executable, "-c", told], env={**os.environ, name: str(folder)}, check=True)
    assert not list(tmp_path.iterdir())


def test_totals_of_nothing() -> None:
    """Asking leaves no trace in the metrics."""
    metrics = Metrics()
    before = metrics.render(VIEW)
    told = metrics.totals()
    assert set(told["requests"].values()) == {0} and told["client_gap"]["count"] == 0
    assert metrics.render(VIEW) == before
