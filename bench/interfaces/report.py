"""The results of `bench.interfaces`."""

from dataclasses import dataclass, field
from statistics import fmean, median

from rich.table import Table

from bench.lib.report import Report, Threshold, at_least, at_most, make_table, percentile_table
from bench.lib.side_by_side import Cost, mean_ratio

STOCK, OURS, GATEWAY = "stock", "ours", "gateway"
REUSED, NEW = "reused", "new"
MIN_RATIO, MIN_MEDIAN_RATIO, MAX_STATUS_S = 1.0, 1.1, 0.2


Rounds = dict[str, list[Cost]]
"""The cost of one workload's request, by side and round."""


def compare_with_stock(rounds: Rounds, clock: str) -> tuple[float, float]:
    """Return how many times faster the daemon is than stock vLLM, and the half-width of the 95% interval."""
    pairs = zip(rounds[STOCK], rounds[OURS], strict=False)
    return mean_ratio([getattr(stock, clock) / getattr(ours, clock) for stock, ours in pairs])


@dataclass
class InterfacesReport(Report):
    seed: int = 0
    costs: dict[str, dict[str, Rounds]] = field(default_factory=dict)  # by kind of connection and workload
    operations: dict[str, list[float]] = field(default_factory=dict)  # the durations of commands and control routes

    def _measured(self, connections: str) -> dict[str, Rounds]:
        return {name: rounds for name, rounds in self.costs[connections].items() if min(map(len, rounds.values())) > 1}

    def thresholds(self) -> list[Threshold]:
        targets = []
        for connections in self.costs:
            measured, label = self._measured(connections), f"speed / stock, {connections} connections"
            if ratios := {name: compare_with_stock(rounds, "wall_s")[0] for name, rounds in measured.items()}:
                slowest = min(ratios, key=ratios.__getitem__)
                targets.append(at_least(f"lowest {label} ({slowest})", MIN_RATIO, ratios[slowest]))
                targets.append(at_least(f"median {label}", MIN_MEDIAN_RATIO, median(ratios.values())))
        if durations := self.operations.get("elastic-daemon status"):
            targets.append(at_most("elastic-daemon status, s", MAX_STATUS_S, median(durations)))
        return targets

    def tables(self) -> list[Table | str]:
        operations = percentile_table("operations", self.operations)
        return [*map(self._make_cost_table, self.costs), operations, f"seed: {self.seed}"]

    def _make_cost_table(self, connections: str) -> Table:
        has_gateway = any(GATEWAY in rounds for rounds in self.costs[connections].values())
        columns = "ms", "speed / stock", "CPU ms", "stock's CPU / ours", *(("gateway adds, ms",) if has_gateway else ())
        table = make_table(f"per request, {connections} connections", *columns)
        for name, rounds in self._measured(connections).items():
            ours, cells = rounds[OURS], []
            for clock in ("wall_s", "cpu_s"):
                ratio, interval = compare_with_stock(rounds, clock)
                cells += [f"{1e3 * fmean(getattr(cost, clock) for cost in ours):.2f}", f"{ratio:.2f} ± {interval:.2f}"]
            if has_gateway:
                pairs = zip(rounds[GATEWAY], ours, strict=False)
                cells.append(f"{1e3 * median(other.wall_s - direct.wall_s for other, direct in pairs):.2f}")
            table.add_row(name, *cells)
        return table
