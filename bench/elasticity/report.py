"""What `bench.elasticity` makes of its measurements. Pure."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from rich.table import Table

from bench.lib.group_changes import MARGIN_AFTER_S, MARGIN_BEFORE_S, PROBATION_S, ChangeKind, ClientImpact
from bench.lib.process_stats import RESOURCE_NAMES, Footprint
from bench.lib.report import Report, Threshold, percentile_table, ratio_to_baseline
from elastic_daemon.cli.drill.report import Percentiles

MAX_GAP_RATIO, MAX_GAP_RATIO_P99 = 2.0, 5.0
"""How many times as long as in an undisturbed window a client may wait: machines differ."""
MAX_REPLACEMENT_RATIO = 2.5
"""How many times as long as one more rank by order a new GPU may take, its probation aside."""
MIN_THROUGHPUT_WHILE_LOADING, MIN_THROUGHPUT_AFTER = 0.6, 0.97
MAX_GROWTH_MIB = 16
"""What the memory of a lasting process may have grown by after all changes: the C library keeps some of what is freed.
Less than a MiB for each of the cycles."""

BASELINE_WINDOW_S = MARGIN_BEFORE_S + MARGIN_AFTER_S + 0.05
"""As long as what is looked at around a regroup, which takes about 50 ms."""

ThroughputPairs = list[tuple[float, float]]
"""Tokens per second of the daemon that is changed, and just before or after of one that is left alone."""


@dataclass
class ElasticityReport(Report):
    """`calm`: the longest wait in each undisturbed `BASELINE_WINDOW_S`. `before`, `after`: all changes with spare
    GPUs."""

    calm: list[float] = field(default_factory=list)
    changes: list[ClientImpact] = field(default_factory=list)
    footprints: dict[str, Footprint] = field(default_factory=dict)
    before: ThroughputPairs = field(default_factory=list)
    after: ThroughputPairs = field(default_factory=list)

    def _values(self, kind: ChangeKind, get_value: Callable[[ClientImpact], float | Sequence[float]]) -> list[float]:
        found = [get_value(one) for one in self.changes if one.kind is kind]
        return [value for one in found for value in (one if isinstance(one, Sequence) else [one])]

    def _ratio_to_baseline(self, wait_s: float | None) -> float | None:
        return ratio_to_baseline(wait_s, self.calm)

    def thresholds(self) -> list[Threshold]:
        joins = {kind: Percentiles.from_values(self._values(kind, lambda one: one.join_pause_s)) for kind in ChangeKind}
        shares = [one.share for one in self.changes if one.share is not None]
        found = []
        for kind, name in ((ChangeKind.REJOIN, "rejoin"), (ChangeKind.SCALE_UP, "one more rank")):
            p50, p99 = (joins[kind].p50, joins[kind].p99) if joins[kind].count else (None, None)
            found.append(
                Threshold(
                    f"{name}: longest wait around the join / undisturbed, p50",
                    "<=",
                    MAX_GAP_RATIO,
                    self._ratio_to_baseline(p50),
                )
            )
            found.append(Threshold(f"{name}: the same, p99", "<=", MAX_GAP_RATIO_P99, self._ratio_to_baseline(p99)))
        replaced = max(self._values(ChangeKind.REPLACEMENT, lambda one: one.took_s - PROBATION_S), default=None)
        ordered = self._values(ChangeKind.SCALE_UP, lambda one: one.took_s)
        down = max(self._values(ChangeKind.SCALE_DOWN, lambda one: one.whole_pause_s), default=None)
        found += [
            Threshold(
                "new GPU until full capacity, worst, less probation / by order",
                "<=",
                MAX_REPLACEMENT_RATIO,
                ratio_to_baseline(replaced, ordered),
            ),
            Threshold(
                "one rank less: longest wait, order to end / undisturbed, worst",
                "<=",
                MAX_GAP_RATIO,
                self._ratio_to_baseline(down),
            ),
            Threshold(
                "tokens/s while a rank loads / before, median",
                ">=",
                MIN_THROUGHPUT_WHILE_LOADING,
                statistics.median(shares or [0.0]),
            ),
        ]
        if len(taken := list(self.footprints.values())) > 1:
            grown = taken[-1].growth(taken[0])
            found += [Threshold(f"growth in {name}", "<=", 0, grown[name]) for name in RESOURCE_NAMES]
            found.append(
                Threshold("growth of a lasting process's memory, MiB", "<=", MAX_GROWTH_MIB, grown["memory"] / 1024)
            )
        if self.before and self.after:
            found.append(
                Threshold(
                    "tokens/s after all changes / before, of two",
                    ">=",
                    MIN_THROUGHPUT_AFTER,
                    self.throughput_ratio()[0],
                )
            )
        return found

    def throughput_ratio(self) -> tuple[float, float]:
        """Throughput after all changes relative to before, and its standard error. Both beside the daemon that is left
        alone: two that have just started differ by more than the bar allows, and the machine drifts by more."""
        ratios = [[worn / alone for worn, alone in rates] for rates in (self.before, self.after)]
        was, now = map(statistics.median, ratios)
        errors = [statistics.stdev(some) / math.sqrt(len(some)) if len(some) > 1 else math.inf for some in ratios]
        return now / was, now / was * math.hypot(errors[0] / was, errors[1] / now)

    def tables(self) -> list[Table | str]:
        waits = {
            f"undisturbed, in windows of {BASELINE_WINDOW_S * 1000:.0f} ms": self.calm,
            "a rank joins after a kill": self._values(ChangeKind.REJOIN, lambda one: one.join_pause_s),
            "a rank joins on a replaced GPU": self._values(ChangeKind.REPLACEMENT, lambda one: one.join_pause_s),
            "one rank leaves by order, from order to end": self._values(
                ChangeKind.SCALE_DOWN, lambda one: one.whole_pause_s
            ),
            "one rank joins by order": self._values(ChangeKind.SCALE_UP, lambda one: one.join_pause_s),
            f"{ChangeKind.SCALE_SEQUENCE}, ranks join": self._values(
                ChangeKind.SCALE_SEQUENCE, lambda one: one.join_pause_s
            ),
            f"{ChangeKind.SCALE_SEQUENCE}, ranks leave": self._values(
                ChangeKind.SCALE_SEQUENCE, lambda one: one.loss_pause_s
            ),
        }
        times = {
            "SIGKILL, the rank is back": ChangeKind.REJOIN,
            "lost GPU, the rank is on a spare one": ChangeKind.SPARE,
            "a new GPU appears": ChangeKind.REPLACEMENT,
            "one rank less by order": ChangeKind.SCALE_DOWN,
            "one rank more by order": ChangeKind.SCALE_UP,
        }
        parts: list[Table | str] = [
            percentile_table("the longest wait of any client for a token", waits),
            percentile_table(
                "until full capacity",
                {name: self._values(kind, lambda one: one.took_s) for name, kind in times.items()},
                "s",
            ),
            *(f"  {name}: {said}" for name, kind in times.items() if (said := self._format_phases(kind))),
        ]
        if shares := [one.share for one in self.changes if one.share is not None]:
            parts.append(f"tokens/s while a rank loads / before: n {len(shares)}, the least {min(shares):.2f}")
        if self.before and self.after:
            parts.append(
                "tokens/s after all changes / before: {:.3f}, standard error {:.3f}".format(*self.throughput_ratio())
            )
        return parts

    def _format_phases(self, kind: ChangeKind) -> str:
        """Each as a share of the median of all."""
        some = [one for one in self.changes if one.kind is kind and one.phases]
        whole = statistics.median(one.took_s for one in some) if some else 0.0
        medians = {
            name: statistics.median(one.phases[name] for one in some) for name in (some[0].phases if some else ())
        }
        return ", ".join(f"{name} {seconds / whole * 100:.0f} %" for name, seconds in medians.items())
