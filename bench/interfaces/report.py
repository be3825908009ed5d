"""The results of `bench.interfaces`."""

from dataclasses import dataclass, field
from statistics import fmean, median

from rich.table import Table

from bench.lib.report import Report, Threshold, at_least, at_most, make_table, percentile_table
from bench.lib.side_by_side import Cost, mean_ratio

STOCK, OURS, GATEWAY = "stock", "ours", "gateway"
MIN_RATIO, MIN_MEDIAN_RATIO, MAX_STATUS_S = 1.0, 1.1, 0.2


@dataclass
class InterfacesReport(Report):
    seed: int = 0
    costs: dict[str, dict[str, list[Cost]]] = field(default_factory=dict)  # per request, by workload, side and round
    operations: dict[str, list[float]] = field(default_factory=dict)  # the durations of commands and control routes

    def compare(self, name: str, side: str, clock: str) -> tuple[float, float]:
        """Return how many times faster `side` is than stock vLLM, and the half-width of the 95% interval."""
        rounds = zip(self.costs[name][STOCK], self.costs[name][side], strict=False)
        return mean_ratio([getattr(stock, clock) / getattr(other, clock) for stock, other in rounds])

    def _measured(self) -> list[str]:
        return [name for name, sides in self.costs.items() if min(map(len, sides.values())) > 1]

    def thresholds(self) -> list[Threshold]:
        targets = []
        if ratios := {name: self.compare(name, OURS, "wall_s")[0] for name in self._measured()}:
            slowest = min(ratios, key=ratios.__getitem__)
            targets.append(at_least(f"lowest speed / stock ({slowest})", MIN_RATIO, ratios[slowest]))
            targets.append(at_least("median speed / stock", MIN_MEDIAN_RATIO, median(ratios.values())))
        if durations := self.operations.get("elastic-daemon status"):
            targets.append(at_most("elastic-daemon status, s", MAX_STATUS_S, median(durations)))
        return targets

    def tables(self) -> list[Table | str]:
        has_gateway = any(GATEWAY in sides for sides in self.costs.values())
        columns = "ms", "speed / stock", "CPU ms", "stock's CPU / ours", *(("gateway adds, ms",) if has_gateway else ())
        table = make_table("per request", *columns)
        for name in self._measured():
            ours, cells = self.costs[name][OURS], []
            for clock in ("wall_s", "cpu_s"):
                ratio, interval = self.compare(name, OURS, clock)
                cells += [f"{1e3 * fmean(getattr(cost, clock) for cost in ours):.2f}", f"{ratio:.2f} ± {interval:.2f}"]
            if has_gateway:
                rounds = zip(self.costs[name][GATEWAY], ours, strict=False)
                cells.append(f"{1e3 * median(other.wall_s - direct.wall_s for other, direct in rounds):.2f}")
            table.add_row(name, *cells)
        return [table, percentile_table("operations", self.operations), f"seed: {self.seed}"]
