"""The supervisor's Prometheus metrics, and the measurement of its event loop's lag."""

import asyncio
import json
import math
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict
from functools import partial
from typing import Any, Protocol

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from elastic_daemon.controller.health_report import BuildView, HealthView
from elastic_daemon.controller.membership import RankState, Status
from elastic_daemon.controller.placement import Source
from elastic_daemon.controller.protocol import (
    AutoscaleReport,
    RankChecked,
    RankEvent,
    RankRegrouped,
    RankRespread,
    RecoveryKind,
    RecoveryReport,
)
from elastic_daemon.telemetry.exposition import MetricValues, RegistryRenderer, dump_values, restore_values
from elastic_daemon.telemetry.integrity import IntegrityMetrics
from elastic_daemon.telemetry.locations import LocationMetrics

METRICS_CONTENT_TYPE = "text/plain; version=0.0.4"
LAG_SAMPLE_INTERVAL_S = 0.1

PHASE_BUCKETS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)
GAP_BUCKETS = (0.01, 0.025, 0.05, 0.1, 0.15, 0.2, 0.3, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)
"""The target is 0.2 s, but requests may be held for a minute."""
LAG_BUCKETS = (0.001, 0.0025, 0.005, 0.01, 0.02, 0.03, 0.04, 0.05, 0.075, 0.1, 0.25, 0.5, 1.0, 5.0)
"""The target is 0.05 s."""
PRESERVED_LABELS = ("kept", "replayed", "restarted", "moved")
"""How a request survived a recovery. `moved` means off a draining rank."""
MOVED_TOKEN_LABELS = ("restored", "recomputed")
"""How a moved request's new rank got the KV cache of its tokens: from the KV pool, or by a prefill."""
RESTART_CAUSES = ("crash", "takeover", "supervisor")
"""What ended without a request to stop: the whole daemon, the previous head, or only a supervisor."""


async def monitor_loop_lag(observe: Callable[[float], None], interval_s: float = LAG_SAMPLE_INTERVAL_S) -> None:
    """Repeatedly sleep for `interval_s`, and call `observe` with the seconds by which the wakeup was late."""
    loop = asyncio.get_running_loop()
    while True:
        due = loop.time() + interval_s
        await asyncio.sleep(interval_s)
        observe(max(0.0, loop.time() - due))


class RecordStore(Protocol):
    """A record that survives a supervisor failover."""

    def write(self, record: bytes, /) -> None: ...
    def read(self) -> bytes | None: ...


class _AutoscaleMetrics:
    """The `elastic_autoscale_*` metrics, which do not exist with `--autoscale off`."""

    def __init__(self, registry: CollectorRegistry) -> None:
        gauge = partial(Gauge, namespace="elastic_autoscale", registry=registry)
        counter = partial(Counter, namespace="elastic_autoscale", registry=registry)
        self._enabled = gauge("enabled", "0 while an operator has paused autoscaling")
        self._demand = gauge("demand_ranks", "Ranks that the load needs (NaN without a recent sample)")
        self._ranks = gauge("recommended_ranks", "Number of ranks that the autoscaler recommends")
        self._hosts = gauge("recommended_hosts", "Worker nodes that the recommended ranks need")
        self._saved = counter("gpu_seconds_saved_total", "GPU time saved, compared with running --max-ranks")
        self._scale_downs = counter("scale_downs_total", "Shrinks of the group that no fault caused")

    def update(self, report: AutoscaleReport, scale_downs: int) -> None:
        self._enabled.set(report.enabled)
        self._demand.set(math.nan if report.demand_ranks is None else report.demand_ranks)
        self._ranks.set(report.recommended_ranks)
        self._hosts.set(report.recommended_hosts)
        for counter, total in ((self._saved, round(report.gpu_hours_saved * 3600)), (self._scale_downs, scale_downs)):
            counter.inc(max(total - _counter_value(counter), 0))


class Metrics:
    """The `elastic_*` metrics, in a registry of their own. They continue from the values in `store`."""

    def __init__(self, store: RecordStore | None = None) -> None:
        self._registry = registry = CollectorRegistry()
        self._renderer = RegistryRenderer(registry)
        self._store = store
        gauge, counter = partial(Gauge, registry=registry), partial(Counter, registry=registry)
        histogram = partial(Histogram, registry=registry)
        self._build = gauge("elastic_build_info", "The versions and the weights", ["model", *asdict(BuildView())])
        self._restart_time = gauge("elastic_unplanned_restart_timestamp_seconds", "When the last one was", ["cause"])
        self._restarts = counter("elastic_unplanned_restarts_total", "Restarts that nobody asked for", ["cause"])
        self._planned = counter("elastic_planned_recoveries_total", "Shrinks and regroups that no fault caused")
        self._epoch = gauge("elastic_epoch", "Current membership epoch")
        self._ranks = gauge("elastic_ranks", "Ranks by state", ["state"])
        self._expert_safety = gauge("elastic_expert_safety", "Rank losses that need no disk read (NaN during startup)")
        self._status = gauge("elastic_status", "1 for the status that /health shows, else 0", ["status"])
        self._ranks_wanted = gauge("elastic_ranks_wanted", "Target number of ranks")
        self._survivable_losses = gauge(
            "elastic_survivable_losses", "Rank losses that leave every expert a slot (-1: too few slots already)"
        )
        self._watchdog_up = gauge("elastic_watchdog_up", "0 while the watchdog fails to monitor some GPUs or ranks")
        self._in_flight = gauge("elastic_in_flight", "Requests in flight")
        self.client_gap = histogram(
            "elastic_client_gap_seconds", "Inter-token latency across a change of the group", buckets=GAP_BUCKETS
        )
        self.loop_lag = histogram(
            "elastic_control_loop_lag_seconds", "Supervisor event loop lag, sampled at 10 Hz", buckets=LAG_BUCKETS
        )
        self.event_streams = gauge("elastic_event_streams", "Open /events streams")
        self.event_streams_dropped = counter("elastic_event_streams_dropped_total", "Streams closed for a slow reader")
        self._recovery_seconds = histogram(
            "elastic_recovery_seconds", "Recovery duration by phase", ["kind", "phase"], buckets=PHASE_BUCKETS
        )
        self.preserved = counter(
            "elastic_requests_preserved_total", "Requests that survived a recovery or a drain", ["how"]
        )
        self.moved_tokens = counter(
            "elastic_moved_tokens_total", "Tokens of requests that left a lost or draining rank", ["how"]
        )
        self.kv_pool_bytes = gauge("elastic_kv_pool_bytes", "Size of the KV pool per rank, on the head node")
        self.kv_pool_protected = gauge(
            "elastic_kv_pool_protected_ratio", "Fraction of the running tokens in the KV pool (NaN if there are none)"
        )
        self.kv_pool_protected.set(math.nan)
        self._verdicts = counter(
            "elastic_watchdog_verdicts_total", "Watchdog verdicts, whether or not acted on", ["signal", "verdict"]
        )
        self._load_bytes = counter("elastic_expert_load_bytes_total", "Bytes of experts loaded", ["source"])
        self._load_seconds = counter("elastic_expert_load_seconds_total", "Seconds spent loading experts", ["source"])
        self.refused = counter("elastic_requests_refused_total", "Requests that would have waited too long (503)")
        self.lost = counter("elastic_requests_lost_total", "Requests that failed or were truncated")
        self.integrity = IntegrityMetrics(registry)
        self.locations = LocationMetrics(registry)
        self._autoscale: _AutoscaleMetrics | None = None
        self._scale_downs = Counter("scale_downs", "", registry=None)  # exported only with autoscaling
        self._kept = (
            *(self._restart_time, self._restarts, self._planned, self._recovery_seconds, self.client_gap),
            *(self.preserved, self.moved_tokens, self.refused, self.lost, self.event_streams_dropped, self._verdicts),
            *(self._load_bytes, self._load_seconds, self._scale_downs, *self.integrity.counters),
            *(self.locations.verdicts, self.locations.corruptions),
        )

        # Create the known series at 0, or Prometheus would miss their first increase.
        for kind in RecoveryKind:
            self._recovery_seconds.labels(kind.value, "total")
        for how in PRESERVED_LABELS:
            self.preserved.labels(how)
        for how in MOVED_TOKEN_LABELS:
            self.moved_tokens.labels(how)
        for source in Source:
            self.record_expert_load(source, 0, 0.0)
        for cause in RESTART_CAUSES:
            self._restarts.labels(cause)
        if store is not None and (saved := store.read()):
            restore_values(self._kept, json.loads(saved))

    def save(self) -> MetricValues:
        """Store and return the values that must outlive this process."""
        values = dump_values(self._kept)
        if self._store is not None:
            self._store.write(json.dumps(values).encode())
        return values

    def record_restart(self, cause: str) -> None:
        self._restarts.labels(cause).inc()
        self._restart_time.labels(cause).set_to_current_time()

    def record_event(self, name: str, fields: Mapping[str, Any]) -> None:
        """Count the finding that one of the controller's events reports, if any."""
        self.integrity.record_event(name, fields)
        self.locations.record_event(name, fields)

    def record_verdict(self, signal: str, verdict: str) -> None:
        self._verdicts.labels(signal, verdict).inc()

    def record_rank_event(self, event: RankEvent) -> None:
        """Count the expert loads or the integrity check that a rank's event reports, if any."""
        if isinstance(event, RankRegrouped):
            for source, (size, seconds) in event.loaded.items():
                self.record_expert_load(source, size, seconds)
        elif isinstance(event, RankRespread):
            self.record_expert_load(Source.PEER, event.bytes, event.seconds)
        elif isinstance(event, RankChecked):
            self.integrity.record_check(event)

    def record_expert_load(self, source: str, size: int, seconds: float) -> None:
        self._load_bytes.labels(source).inc(size)
        self._load_seconds.labels(source).inc(seconds)

    def record_recovery(self, report: RecoveryReport) -> None:
        self._scale_downs.inc(report.planned)
        self._planned.inc(report.kind in (RecoveryKind.SHRINK, RecoveryKind.REGROUP) and not report.has_fault)
        for phase, seconds in report.seconds.items():
            self._recovery_seconds.labels(report.kind.value, phase).observe(seconds)
        if (counts := report.requests) is not None:
            for how, count in (("kept", counts.kept), ("replayed", counts.replayed), ("restarted", counts.restarted)):
                self.preserved.labels(how).inc(count)

    def totals(self) -> dict[str, Any]:
        """Return the body of `/totals`: the subset of the metrics that the dashboard needs."""
        self.save()
        counters = {how: self.preserved.labels(how) for how in PRESERVED_LABELS}
        counters |= {"lost": self.lost, "refused": self.refused}
        (gap,) = self.client_gap.collect()
        *buckets, count, total = gap.samples
        return {
            "requests": {name: _counter_value(counter) for name, counter in counters.items()},
            "tokens": {how: _counter_value(self.moved_tokens.labels(how)) for how in MOVED_TOKEN_LABELS},
            "client_gap": {
                "count": int(count.value),
                "sum": total.value,
                "buckets": {bucket.labels["le"]: int(bucket.value) for bucket in buckets},
            },
        }

    def render(self, view: HealthView) -> str:
        """Set the gauges from `view` and return the text exposition."""
        self._build.clear()
        self._build.labels(model=view.model, **asdict(view.build)).set(1)
        self.locations.update(view)
        self._in_flight.set(view.in_flight)
        self._watchdog_up.set(view.watchdog.reason is None)
        for status in Status:
            self._status.labels(status.value).set(view.status is status)
        snapshot = view.snapshot
        self._ranks_wanted.set(snapshot.target if snapshot is not None else view.target)
        safety = snapshot.expert_safety if snapshot is not None else None
        # NaN before the first placement, because 0 would mean that the next loss needs a disk read.
        self._expert_safety.set(safety if safety is not None else math.nan)
        self._survivable_losses.set(snapshot.survivable_losses if snapshot is not None else math.nan)
        self.integrity.update(snapshot.ranks if snapshot is not None else (), time.monotonic())
        if snapshot is not None:
            self._epoch.set(snapshot.epoch)
            for state in RankState:
                self._ranks.labels(state.value).set(sum(rank.state is state for rank in snapshot.ranks))
            if snapshot.autoscale is not None:
                self._autoscale = self._autoscale or _AutoscaleMetrics(self._registry)
                self._autoscale.update(snapshot.autoscale, _counter_value(self._scale_downs))
        self.save()  # a successor that exported less than this would look like a reset, and so like an increase
        return self._renderer.render()


def _counter_value(counter: Counter) -> int:
    (family,) = counter.collect()
    return int(family.samples[0].value)
