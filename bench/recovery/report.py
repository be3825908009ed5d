"""What `bench.recovery` makes of its measurements. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from rich.table import Table

from bench.lib.group_changes import Event, GroupChange
from bench.lib.load_generator import FaultTrigger
from bench.lib.report import Report, Threshold, percentile_table
from bench.recovery.kill_plan import KillPhase, PlannedKill
from bench.recovery.stock_restart import COLD_RESTART, StockResults
from elastic_daemon.cli.drill.report import Percentiles, StreamResult

MAX_GAP_RATIO = 4.0
"""How many times as long as in the undisturbed run beside it a client may wait when a rank dies: machines differ."""
MIN_SPEEDUP = 200.0


def max_client_gap(stream: StreamResult, killed_at: float) -> float:
    """The longest that this client waited for a token that came after the kill; the first counts from its request."""
    gap = stream.longest_gap(killed_at)
    if stream.arrivals and stream.arrivals[0] > killed_at:
        gap = max(gap, stream.arrivals[0] - stream.started)
    return gap


def measure_outage(streams: Sequence[StreamResult], killed_at: float, resumed_at: float) -> float | None:
    """From the kill until every stream that was running then has its next token.

    What arrives before the group resumes had been computed before the kill: it does not count.
    """
    running = (stream for stream in streams if stream.started < killed_at < stream.ended)
    later = ([arrival for arrival in stream.arrivals if arrival > resumed_at] for stream in running)
    return max((arrivals[0] - killed_at for arrivals in later if arrivals), default=None)


@dataclass(frozen=True)
class KillResult:
    """What one fault did, in seconds. `gap_s`: the longest that any client waited for a token; `calm_gap_s`: the same
    in the undisturbed run. `outage_s`: see `outage`; None with IDLE. `delay_s`: the worst of this process's own timers.
    `recoveries`: the daemon's account of each. `overlap`: whether the second kill fell into the recovery of the first.
    """

    fault: PlannedKill
    detections_s: tuple[float, ...]
    gap_s: float
    calm_gap_s: float
    outage_s: float | None
    delay_s: float
    recoveries: tuple[Mapping[str, float], ...]
    overlap: bool


def evaluate_kill(
    fault: PlannedKill,
    triggers: Mapping[int, FaultTrigger],
    reference: Sequence[StreamResult],
    streams: Sequence[StreamResult],
    events: Sequence[Event],
    change: GroupChange,
) -> KillResult:
    """`strikes`: by rank, in their order. `events`: those of the daemon since before them."""
    excluded = {event["rank"]: event["time"] for event in events if event["event"] == "rank_excluded"}
    last = change.regroups[-1]
    resumed_at = last.window.until - last.seconds.get("resume", 0.0)
    # Clients wait for their first token after some kills, and only then do first tokens count in the calm run.
    since = -math.inf if fault.phase in (KillPhase.PREFILL, KillPhase.IDLE) else math.inf
    return KillResult(
        fault=fault,
        detections_s=tuple(excluded[rank] - strike.fired_at_wall for rank, strike in triggers.items()),
        gap_s=max(max_client_gap(stream, change.started_at) for stream in streams),
        calm_gap_s=max(max(stream.longest_gap(), max_client_gap(stream, since)) for stream in reference),
        outage_s=None if fault.phase is KillPhase.IDLE else measure_outage(streams, change.started_at, resumed_at),
        delay_s=change.scheduling_delay_s,
        recoveries=tuple(one.seconds for one in change.regroups),
        overlap=max(strike.fired_at for strike in triggers.values()) < change.regroups[0].window.until,
    )


@dataclass
class RecoveryReport(Report):
    """`kills`: how many were asked for."""

    kills: int = 0
    faults: list[KillResult] = field(default_factory=list)
    stock: StockResults | None = None

    @property
    def _detections(self) -> list[float]:
        return [seconds for one in self.faults for seconds in one.detections_s]

    @property
    def _outages(self) -> list[float]:
        return [one.outage_s for one in self.faults if one.outage_s is not None]

    def failures(self) -> list[str]:
        found = super().failures()
        if len(self._detections) < self.kills:
            found.append(f"only {len(self._detections)} of {self.kills} kills were measured")
        if (median := Percentiles.from_values([one.gap_s / one.calm_gap_s for one in self.faults]).p50) > MAX_GAP_RATIO:
            found.append(
                f"the longest waits are {median:.1f} times those of undisturbed runs at the median, not "
                f"{MAX_GAP_RATIO:g}"
            )
        return found

    def speedup(self, kind: str) -> float | None:
        """How many of our median outages one restart of stock vLLM lasts."""
        restart_s = self.stock.starts.get(kind) if self.stock is not None else None
        return (
            restart_s / Percentiles.from_values(self._outages).p50 if restart_s is not None and self._outages else None
        )

    def thresholds(self) -> list[Threshold]:
        return (
            [Threshold("restart of stock vLLM / our median outage", ">=", MIN_SPEEDUP, self.speedup(COLD_RESTART))]
            if self.stock
            else []
        )

    def tables(self) -> list[Table | str]:
        names = dict.fromkeys(name for one in self.faults for seconds in one.recoveries for name in seconds)
        recoveries = [seconds for one in self.faults for seconds in one.recoveries]
        during = [one.overlap for one in self.faults if one.fault.phase is KillPhase.DURING_RECOVERY]
        rows = {
            "longest wait of any client for a token, per run": [one.gap_s for one in self.faults],
            "the same wait, undisturbed": [one.calm_gap_s for one in self.faults],
            "worst scheduling delay of this process meanwhile": [one.delay_s for one in self.faults],
            "SIGKILL until all interrupted streams have their next token": self._outages,
            "SIGKILL until the rank is excluded": self._detections,
            **{f"recovery: {name}": [one[name] for one in recoveries if name in one] for name in names},
        }
        parts: list[Table | str] = [
            percentile_table(f"{len(self._detections)} SIGKILLs in {len(self.faults)} runs", rows),
            f"{sum(during)} of {len(during)} second kills fell into the recovery of the first",
        ]
        if self.stock is not None:
            parts += [
                f"stock vLLM, data-parallel 2 with expert parallelism: {said}" for said in self.stock.format_lines()
            ]
            ratios = {kind: self.speedup(kind) for kind in self.stock.starts}
            parts += [f"{kind} / our median outage: {ratio:.0f}" for kind, ratio in ratios.items() if ratio is not None]
        return parts

    def to_json(self) -> dict[str, Any]:
        gaps = {
            name: asdict(Percentiles.from_values([getattr(one, name) for one in self.faults]))
            for name in ("gap_s", "calm_gap_s")
        }
        summary = {"kills": len(self._detections), "lost": self.outcome.lost, "changed": self.outcome.changed, **gaps}
        return {**super().to_json(), "summary": summary}
