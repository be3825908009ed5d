"""Evaluates the kills of `bench.recovery`."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from rich.table import Table

from bench.lib.group_changes import Event, GroupChange
from bench.lib.load_generator import FaultTrigger
from bench.lib.report import Report, Threshold, at_least, percentile_table
from bench.recovery.kill_plan import KillPhase, PlannedKill
from bench.recovery.stock_restart import COLD_RESTART, StockResults
from elastic_daemon.cli.drill.report import Percentiles, StreamResult

MAX_GAP_RATIO = 4.0
"""The target for the longest token gap at a kill, relative to that of the reference run."""
MIN_SPEEDUP = 200.0


def max_client_gap(stream: StreamResult, killed_at: float) -> float:
    """Return the longest wait for a token that arrived after the kill, including the TTFT."""
    gap = stream.longest_gap(killed_at)
    if stream.arrivals and stream.arrivals[0] > killed_at:
        gap = max(gap, stream.arrivals[0] - stream.started)
    return gap


def measure_outage(streams: Sequence[StreamResult], killed_at: float, resumed_at: float) -> float | None:
    """Return the time from the kill until every interrupted stream has its next token.

    Tokens that arrive before the group resumes were computed before the kill, and are ignored.
    """
    running = (stream for stream in streams if stream.started < killed_at < stream.ended)
    later = ([arrival for arrival in stream.arrivals if arrival > resumed_at] for stream in running)
    return max((arrivals[0] - killed_at for arrivals in later if arrivals), default=None)


@dataclass(frozen=True)
class KillResult:
    fault: PlannedKill
    detections_s: tuple[float, ...]  # from each kill to the exclusion
    gap_s: float  # the longest wait of any client for a token
    calm_gap_s: float  # the same in the reference run
    outage_s: float | None  # see `measure_outage`; None for a kill while idle
    delay_s: float  # the worst scheduling delay of the benchmark process
    recoveries: tuple[Mapping[str, float], ...]  # the daemon's own timing of each recovery
    overlap: bool  # the last kill came before the first recovery completed


def evaluate_kill(
    fault: PlannedKill,
    triggers: Mapping[int, FaultTrigger],
    reference: Sequence[StreamResult],
    streams: Sequence[StreamResult],
    events: Sequence[Event],
    change: GroupChange,
) -> KillResult:
    """Evaluate one fault. `triggers` are keyed by rank, in the order of the kills."""
    excluded = {event["rank"]: event["time"] for event in events if event["event"] == "rank_excluded"}
    last = change.regroups[-1]
    resumed_at = last.window.until - last.seconds.get("resume", 0.0)
    # The reference includes the TTFT only for kills that can delay a first token.
    since = -math.inf if fault.phase in (KillPhase.PREFILL, KillPhase.IDLE) else math.inf
    return KillResult(
        fault=fault,
        detections_s=tuple(excluded[rank] - trigger.fired_at_wall for rank, trigger in triggers.items()),
        gap_s=max(max_client_gap(stream, change.started_at) for stream in streams),
        calm_gap_s=max(max(stream.longest_gap(), max_client_gap(stream, since)) for stream in reference),
        outage_s=None if fault.phase is KillPhase.IDLE else measure_outage(streams, change.started_at, resumed_at),
        delay_s=change.scheduling_delay_s,
        recoveries=tuple(regroup.seconds for regroup in change.regroups),
        overlap=max(trigger.fired_at for trigger in triggers.values()) < change.regroups[0].window.until,
    )


@dataclass
class RecoveryReport(Report):
    kills: int = 0  # as requested
    faults: list[KillResult] = field(default_factory=list)
    stock: StockResults | None = None

    def _values(self, name: str) -> list[float]:
        return [value for result in self.faults if (value := getattr(result, name)) is not None]

    @property
    def _detections(self) -> list[float]:
        return [seconds for result in self.faults for seconds in result.detections_s]

    def failures(self) -> list[str]:
        failures = super().failures()
        if len(self._detections) < self.kills:
            failures.append(f"only {len(self._detections)} of {self.kills} kills were measured")
        ratio = Percentiles.from_values([result.gap_s / result.calm_gap_s for result in self.faults]).p50
        if ratio > MAX_GAP_RATIO:
            failures.append(f"the median longest wait is {ratio:.1f} times the baseline (limit {MAX_GAP_RATIO:g})")
        return failures

    def speedup(self, kind: str) -> float | None:
        """Return the time of this kind of stock vLLM restart divided by the daemon's median outage."""
        restart_s, outages = self.stock.starts.get(kind) if self.stock else None, self._values("outage_s")
        return restart_s / Percentiles.from_values(outages).p50 if restart_s is not None and outages else None

    def thresholds(self) -> list[Threshold]:
        target = at_least("restart of stock vLLM / median outage", MIN_SPEEDUP, self.speedup(COLD_RESTART))
        return [target] if self.stock else []

    def tables(self) -> list[Table | str]:
        rows = {
            "longest wait of any client for a token, per run": self._values("gap_s"),
            "the same without faults": self._values("calm_gap_s"),
            "worst scheduling delay of the benchmark process": self._values("delay_s"),
            "SIGKILL until all interrupted streams have their next token": self._values("outage_s"),
            "SIGKILL until the rank is excluded": self._detections,
        }
        for recovery in (recovery for result in self.faults for recovery in result.recoveries):
            for phase, seconds in recovery.items():
                rows.setdefault(f"recovery: {phase}", []).append(seconds)
        overlaps = [result.overlap for result in self.faults if result.fault.phase is KillPhase.DURING_RECOVERY]
        parts: list[Table | str] = [
            percentile_table(f"{len(self._detections)} SIGKILLs in {len(self.faults)} runs", rows),
            f"{sum(overlaps)} of {len(overlaps)} second kills came during the first recovery",
        ]
        if self.stock is not None:
            parts += [f"stock vLLM, DP 2 with expert parallelism: {line}" for line in self.stock.format_lines()]
            ratios = {kind: self.speedup(kind) for kind in self.stock.starts}
            parts += [f"{kind} / median outage: {ratio:.0f}" for kind, ratio in ratios.items() if ratio is not None]
        return parts

    def to_json(self) -> dict[str, Any]:
        gaps = {name: asdict(Percentiles.from_values(self._values(name))) for name in ("gap_s", "calm_gap_s")}
        summary = {"kills": len(self._detections), "lost": self.outcome.lost, "changed": self.outcome.changed, **gaps}
        return {**super().to_json(), "summary": summary}
