"""What `bench.elasticity` makes of its measurements. Pure."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from rich.table import Table

from bench.changes import AFTER_S, BEFORE_S, PROBATION_S, Kind, Seen
from bench.footprint import COUNTS, Footprint
from bench.report import Bar, Report, ratio, spreads
from elastic_daemon.cli.drill.report import Spread

GAP, GAP_P99 = 2.0, 5.0
"""How many times as long as in an undisturbed window a client may wait: machines differ."""
FULL = 2.5
"""How many times as long as one more rank by order a new GPU may take, its probation aside."""
SHARE, THROUGHPUT = 0.6, 0.97
GROWTH_MIB = 16
"""What the memory of a lasting process may have grown by after all changes: the C library keeps some of what is freed.
Less than a MiB for each of the cycles."""

CALM_WINDOW_S = BEFORE_S + AFTER_S + 0.05
"""As long as what is looked at around a regroup, which takes about 50 ms."""

Rates = list[tuple[float, float]]
"""Tokens per second of the daemon that is changed, and just before or after of one that is left alone."""


@dataclass
class Elasticity(Report):
    """`calm`: the longest wait in each undisturbed `CALM_WINDOW_S`. `before`, `after`: all changes with spare GPUs."""

    calm: list[float] = field(default_factory=list)
    changes: list[Seen] = field(default_factory=list)
    footprints: dict[str, Footprint] = field(default_factory=dict)
    before: Rates = field(default_factory=list)
    after: Rates = field(default_factory=list)

    def _of(self, kind: Kind, figure: Callable[[Seen], float | Sequence[float]]) -> list[float]:
        found = [figure(one) for one in self.changes if one.kind is kind]
        return [value for one in found for value in (one if isinstance(one, Sequence) else [one])]

    def _times(self, wait_s: float | None) -> float | None:
        return ratio(wait_s, self.calm)

    def bars(self) -> list[Bar]:
        joins = {kind: Spread.of(self._of(kind, lambda one: one.join_pause_s)) for kind in Kind}
        shares = [one.share for one in self.changes if one.share is not None]
        found = []
        for kind, name in ((Kind.REJOIN, "rejoin"), (Kind.UP, "one more rank")):
            p50, p99 = (joins[kind].p50, joins[kind].p99) if joins[kind].count else (None, None)
            found.append(Bar(f"{name}: longest wait around the join / undisturbed, p50", "<=", GAP, self._times(p50)))
            found.append(Bar(f"{name}: the same, p99", "<=", GAP_P99, self._times(p99)))
        replaced = max(self._of(Kind.REPLACEMENT, lambda one: one.took_s - PROBATION_S), default=None)
        ordered = self._of(Kind.UP, lambda one: one.took_s)
        down = max(self._of(Kind.DOWN, lambda one: one.whole_pause_s), default=None)
        found += [
            Bar("new GPU until full capacity, worst, less probation / by order", "<=", FULL, ratio(replaced, ordered)),
            Bar("one rank less: longest wait, order to end / undisturbed, worst", "<=", GAP, self._times(down)),
            Bar("tokens/s while a rank loads / before, median", ">=", SHARE, statistics.median(shares or [0.0])),
        ]
        if len(taken := list(self.footprints.values())) > 1:
            grown = taken[-1].growth(taken[0])
            found += [Bar(f"growth in {name}", "<=", 0, grown[name]) for name in COUNTS]
            found.append(Bar("growth of a lasting process's memory, MiB", "<=", GROWTH_MIB, grown["memory"] / 1024))
        if self.before and self.after:
            found.append(Bar("tokens/s after all changes / before, of two", ">=", THROUGHPUT, self.worn()[0]))
        return found

    def worn(self) -> tuple[float, float]:
        """Throughput after all changes relative to before, and its standard error. Both beside the daemon that is left
        alone: two that have just started differ by more than the bar allows, and the machine drifts by more."""
        ratios = [[worn / alone for worn, alone in rates] for rates in (self.before, self.after)]
        was, now = map(statistics.median, ratios)
        errors = [statistics.stdev(some) / math.sqrt(len(some)) if len(some) > 1 else math.inf for some in ratios]
        return now / was, now / was * math.hypot(errors[0] / was, errors[1] / now)

    def tables(self) -> list[Table | str]:
        waits = {
            f"undisturbed, in windows of {CALM_WINDOW_S * 1000:.0f} ms": self.calm,
            "a rank joins after a kill": self._of(Kind.REJOIN, lambda one: one.join_pause_s),
            "a rank joins on a replaced GPU": self._of(Kind.REPLACEMENT, lambda one: one.join_pause_s),
            "one rank leaves by order, from order to end": self._of(Kind.DOWN, lambda one: one.whole_pause_s),
            "one rank joins by order": self._of(Kind.UP, lambda one: one.join_pause_s),
            f"{Kind.MANY}, ranks join": self._of(Kind.MANY, lambda one: one.join_pause_s),
            f"{Kind.MANY}, ranks leave": self._of(Kind.MANY, lambda one: one.loss_pause_s),
        }
        times = {
            "SIGKILL, the rank is back": Kind.REJOIN,
            "lost GPU, the rank is on a spare one": Kind.SPARE,
            "a new GPU appears": Kind.REPLACEMENT,
            "one rank less by order": Kind.DOWN,
            "one rank more by order": Kind.UP,
        }
        parts: list[Table | str] = [
            spreads("the longest wait of any client for a token", waits),
            spreads(
                "until full capacity",
                {name: self._of(kind, lambda one: one.took_s) for name, kind in times.items()},
                "s",
            ),
            *(f"  {name}: {said}" for name, kind in times.items() if (said := self._phases(kind))),
        ]
        if shares := [one.share for one in self.changes if one.share is not None]:
            parts.append(f"tokens/s while a rank loads / before: n {len(shares)}, the least {min(shares):.2f}")
        if self.before and self.after:
            parts.append("tokens/s after all changes / before: {:.3f}, standard error {:.3f}".format(*self.worn()))
        return parts

    def _phases(self, kind: Kind) -> str:
        """Each as a share of the median of all."""
        some = [one for one in self.changes if one.kind is kind and one.phases]
        whole = statistics.median(one.took_s for one in some) if some else 0.0
        medians = {
            name: statistics.median(one.phases[name] for one in some) for name in (some[0].phases if some else ())
        }
        return ", ".join(f"{name} {seconds / whole * 100:.0f} %" for name, seconds in medians.items())
