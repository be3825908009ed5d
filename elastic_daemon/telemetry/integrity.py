"""The metrics of the integrity checks, and the event for requests with non-finite logits."""

import collections
import itertools
import math
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from prometheus_client import CollectorRegistry, Counter, Gauge

from elastic_daemon.controller.membership import SERVING_STATES
from elastic_daemon.controller.protocol import RankChecked, RankHealth
from elastic_daemon.telemetry.events import EventLog

CORRUPTION_CAUSES = ("checksum", "audit")
CORRUPTION_ACTIONS = ("reload", "restart", "exclude")
NON_FINITE_OUTCOMES = ("repaired", "retried", "failed", "timed_out", "aborted")
NON_FINITE_EVENT_INTERVAL_S = 10.0


class IntegrityMetrics:
    def __init__(self, registry: CollectorRegistry) -> None:
        gauge, counter = partial(Gauge, registry=registry), partial(Counter, registry=registry)
        self._corruptions = counter("elastic_corruptions_total", "Corruptions found on a rank", ["cause", "action"])
        self._inconclusive = counter("elastic_integrity_inconclusive_audits_total", "Audits without a rank to blame")
        self._checks = counter("elastic_integrity_checks_total", "Clean checks of a rank's weights")
        self._seconds = counter("elastic_integrity_check_seconds_total", "Seconds that ranks spent on those checks")
        self._period = gauge("elastic_integrity_period_seconds", "Longest period of a serving rank's checks")
        self._age = gauge("elastic_integrity_check_age_seconds", "Longest time since a serving rank's last clean check")
        self._unchecked = gauge("elastic_integrity_unchecked_ranks", "Serving ranks that failed the checks' self-test")
        self.non_finite = counter(
            "elastic_non_finite_logits_total", "Attempts with NaN or infinite logits", ["outcome"]
        )
        self.counters = self._corruptions, self._inconclusive, self._checks, self._seconds, self.non_finite
        # Create the series at 0, or Prometheus would miss their first increase.
        for labels in itertools.product(CORRUPTION_CAUSES, CORRUPTION_ACTIONS):
            self._corruptions.labels(*labels)
        for outcome in NON_FINITE_OUTCOMES:
            self.non_finite.labels(outcome)

    def record_event(self, name: str, fields: Mapping[str, Any]) -> None:
        """Count a finding from the controller's event, because a rank can report the same damage repeatedly."""
        if name == "corruption_detected":
            self._corruptions.labels(fields["cause"], fields["action"]).inc()
        elif name == "audit_inconclusive":
            self._inconclusive.inc()

    def record_check(self, check: RankChecked) -> None:
        self._checks.inc()
        self._seconds.inc(check.seconds)

    def update(self, ranks: Iterable[RankHealth], now: float) -> None:
        """Set the gauges. The times are NaN until a serving rank has reported a check."""
        serving = [rank for rank in ranks if rank.state in SERVING_STATES]
        self._unchecked.set(sum(rank.integrity_error is not None for rank in serving))
        serving = [rank for rank in serving if rank.integrity_error is None]
        periods = [rank.check_period_s for rank in serving if rank.check_period_s is not None]
        checked_at = (rank.since if rank.checked_at is None else rank.checked_at for rank in serving)
        self._period.set(max(periods, default=math.nan))
        self._age.set(now - min(checked_at) if periods else math.nan)


class NonFiniteLog:
    """Sums requests with non-finite logits into few events, so that a client cannot flush the event log."""

    def __init__(self, events: EventLog, metrics: IntegrityMetrics) -> None:
        self._events, self._metrics = events, metrics
        self._pending = collections.Counter[str]()
        self._next_event_at = -math.inf

    def add(self, counts: Mapping[str, int], now: float) -> None:
        """Add `counts` by outcome. Call this regularly, also without any, to record those that had to wait."""
        for outcome, count in counts.items():
            self._metrics.non_finite.labels(outcome).inc(count)
        self._pending.update(counts)
        if self._pending.total() and now >= self._next_event_at:
            self._events.record("non_finite_logits", dict.fromkeys(NON_FINITE_OUTCOMES, 0) | self._pending)
            self._pending.clear()
            self._next_event_at = now + NON_FINITE_EVENT_INTERVAL_S
