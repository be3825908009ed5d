"""The tables and targets of the scenario `elasticity`."""

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field

from rich.table import Table

from bench.lib.group_changes import MARGIN_AFTER_S, MARGIN_BEFORE_S, PROBATION_S, ChangeKind, ClientImpact
from bench.lib.process_stats import RESOURCE_NAMES, Footprint
from bench.lib.report import Report, Threshold, at_least, at_most, percentile_table, ratio_to_baseline
from elastic_daemon.cli.drill.report import Percentiles

MAX_GAP_RATIO, MAX_GAP_RATIO_P99 = 2.0, 5.0
"""Targets for a pause, relative to the longest token gap in a baseline window."""
MAX_REPLACEMENT_RATIO = 2.5
"""The target for putting a new GPU into service, without its probation, relative to scaling up by one rank."""
MIN_THROUGHPUT_WHILE_LOADING, MIN_THROUGHPUT_AFTER = 0.6, 0.97
MAX_GROWTH_MIB = 16
"""Allowed RSS growth of a long-lived process, under 1 MiB per cycle. The C library keeps some freed memory."""

BASELINE_WINDOW_S = MARGIN_BEFORE_S + MARGIN_AFTER_S + 0.05
"""As long as the window around a regroup, which takes about 50 ms."""

ThroughputPairs = list[tuple[float, float]]
"""Tokens per second of the changed daemon and of the control daemon, measured back to back."""

PAUSE_ROWS = {
    "rejoin after a kill": (ChangeKind.REJOIN, "join_pause_s"),
    "join on a replaced GPU": (ChangeKind.REPLACEMENT, "join_pause_s"),
    "scale down by one, whole operation": (ChangeKind.SCALE_DOWN, "whole_pause_s"),
    "scale up by one": (ChangeKind.SCALE_UP, "join_pause_s"),
    f"{ChangeKind.SCALE_SEQUENCE}, ranks join": (ChangeKind.SCALE_SEQUENCE, "join_pause_s"),
    f"{ChangeKind.SCALE_SEQUENCE}, ranks leave": (ChangeKind.SCALE_SEQUENCE, "loss_pause_s"),
}
DURATION_ROWS = {
    "SIGKILL and rejoin": ChangeKind.REJOIN,
    "lost GPU, with a spare": ChangeKind.SPARE,
    "a new GPU appears": ChangeKind.REPLACEMENT,
    "scale down by one": ChangeKind.SCALE_DOWN,
    "scale up by one": ChangeKind.SCALE_UP,
}


@dataclass
class ElasticityReport(Report):
    calm: list[float] = field(default_factory=list)  # the longest token gap in each baseline window
    changes: list[ClientImpact] = field(default_factory=list)
    footprints: dict[str, Footprint] = field(default_factory=dict)
    before: ThroughputPairs = field(default_factory=list)  # before and after the changes of the run with spare GPUs
    after: ThroughputPairs = field(default_factory=list)

    def _values(self, kind: ChangeKind, name: str) -> list[float]:
        """Return field `name` of all changes of one kind, with tuples flattened."""
        values = [getattr(change, name) for change in self.changes if change.kind is kind]
        return [item for value in values for item in (value if isinstance(value, Sequence) else [value])]

    def _shares(self) -> list[float]:
        return [change.share for change in self.changes if change.share is not None]

    def thresholds(self) -> list[Threshold]:
        targets = []
        for kind, name in ((ChangeKind.REJOIN, "rejoin"), (ChangeKind.SCALE_UP, "scale up")):
            pauses = Percentiles.from_values(self._values(kind, "join_pause_s"))
            for label, limit, pause_s in (("p50", MAX_GAP_RATIO, pauses.p50), ("p99", MAX_GAP_RATIO_P99, pauses.p99)):
                ratio = ratio_to_baseline(pause_s if pauses.count else None, self.calm)
                targets.append(at_most(f"{name}: {label} pause at the join / baseline", limit, ratio))
        new_gpu_s = max((took - PROBATION_S for took in self._values(ChangeKind.REPLACEMENT, "took_s")), default=None)
        new_gpu = ratio_to_baseline(new_gpu_s, self._values(ChangeKind.SCALE_UP, "took_s"))
        down = ratio_to_baseline(max(self._values(ChangeKind.SCALE_DOWN, "whole_pause_s"), default=None), self.calm)
        share = statistics.median(self._shares() or [0.0])
        targets += [
            at_most("new GPU: max time to full capacity, without probation / scale up", MAX_REPLACEMENT_RATIO, new_gpu),
            at_most("scale down: max pause / baseline", MAX_GAP_RATIO, down),
            at_least("tokens/s while a rank loads / before, median", MIN_THROUGHPUT_WHILE_LOADING, share),
        ]
        if len(footprints := list(self.footprints.values())) > 1:
            growth = footprints[-1].growth(footprints[0])
            targets += [at_most(f"growth in {name}", 0, growth[name]) for name in RESOURCE_NAMES]
            targets.append(at_most("RSS growth of a long-lived process, MiB", MAX_GROWTH_MIB, growth["memory"] / 1024))
        if self.before and self.after:
            targets.append(at_least("tokens/s after / before", MIN_THROUGHPUT_AFTER, self.throughput_ratio()[0]))
        return targets

    def throughput_ratio(self) -> tuple[float, float]:
        """Return the throughput after all changes relative to before, and its standard error.

        Both are normalized by the control daemon, because machine drift, and even the difference between two fresh
        daemons, exceeds the target.
        """
        ratios = [[changed / control for changed, control in pairs] for pairs in (self.before, self.after)]
        before, after = map(statistics.median, ratios)
        errors = [statistics.stdev(row) / math.sqrt(len(row)) if len(row) > 1 else math.inf for row in ratios]
        return after / before, after / before * math.hypot(errors[0] / before, errors[1] / after)

    def tables(self) -> list[Table | str]:
        pauses = {f"baseline, in windows of {BASELINE_WINDOW_S * 1000:.0f} ms": self.calm}
        pauses |= {label: self._values(kind, name) for label, (kind, name) in PAUSE_ROWS.items()}
        durations = {label: self._values(kind, "took_s") for label, kind in DURATION_ROWS.items()}
        parts: list[Table | str] = [
            percentile_table("longest token gap of any client", pauses),
            percentile_table("time to full capacity", durations, "s"),
            *(f"  {label}: {phases}" for label, kind in DURATION_ROWS.items() if (phases := self._format_phases(kind))),
        ]
        if shares := self._shares():
            parts.append(f"tokens/s while a rank loads / before: n {len(shares)}, min {min(shares):.2f}")
        if self.before and self.after:
            ratio, error = self.throughput_ratio()
            parts.append(f"tokens/s after all changes / before: {ratio:.3f}, standard error {error:.3f}")
        return parts

    def _format_phases(self, kind: ChangeKind) -> str:
        """Format the median of each phase as a percentage of the median duration."""
        if not (changes := [change for change in self.changes if change.kind is kind and change.phases]):
            return ""
        total_s = statistics.median(change.took_s for change in changes)
        medians = {name: statistics.median(change.phases[name] for change in changes) for name in changes[0].phases}
        return ", ".join(f"{name} {seconds / total_s * 100:.0f} %" for name, seconds in medians.items())
