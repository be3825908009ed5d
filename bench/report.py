"""What a benchmark has found: the tables, bars and files of all of them."""

from __future__ import annotations

import operator
import time
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

import psutil
from rich.console import Group
from rich.table import Table
from rich.text import Text

from bench.command import to_the_end, write_json
from bench.load import Outcome
from bench.machine import Machine, load_average, stolen_share
from elastic_daemon.cli.console import make_console
from elastic_daemon.cli.drill.report import Spread

RELATIONS: Mapping[str, Callable[[Any, Any], bool]] = {"<=": operator.le, "==": operator.eq, ">=": operator.ge}
UNITS = {"ms": 1000.0, "s": 1.0}


@dataclass(frozen=True)
class Bar:
    """What has to hold of one figure. `value` is None where it was not measured, which does not meet the bar."""

    what: str
    relation: str
    limit: Any
    value: Any

    @property
    def met(self) -> bool:
        return self.value is not None and RELATIONS[self.relation](self.value, self.limit)

    def __str__(self) -> str:
        return f"{self.what} {self.relation} {short(self.limit)}" + ("" if self.met else f" (is {short(self.value)})")


def ratio(seconds: float | None, undisturbed: Sequence[float]) -> float | None:
    """As a multiple of the median of those. Machines differ, so that bars are for these."""
    usual = median(undisturbed) if undisturbed else 0.0
    return seconds / usual if seconds is not None and usual else None


def short(value: Any) -> str:
    if isinstance(value, Mapping) and {"p50", "max"} <= value.keys():
        return f"{value['p50']:g} (max {value['max']:g})"
    if isinstance(value, Mapping):
        return ", ".join(f"{name} {short(one)}" for name, one in value.items())
    if isinstance(value, list | tuple):
        return ", ".join(map(short, value))
    return f"{value:.4g}" if isinstance(value, float) else str(value)


def figures_table(title: str, *columns: str) -> Table:
    """What is measured in the first column; figures in all others."""
    table = Table(box=None, pad_edge=False)
    table.add_column(title, no_wrap=True)
    for column in columns:
        table.add_column(column, justify="right")
    return table


def spreads(title: str, rows: Mapping[str, Sequence[float]], unit: str = "ms") -> Table:
    """Of times in seconds, shown in `unit`. Rows without any are left out."""
    table = figures_table(f"{title}, {unit}", "n", "p50", "p99", "worst")
    for name, seconds in rows.items():
        if seconds:
            spread = Spread.of(seconds)
            values = (spread.p50, spread.p99, spread.max)
            table.add_row(
                name, str(spread.count), *(f"{value * UNITS[unit]:.{2 - (unit == 'ms')}f}" for value in values)
            )
    return table


@dataclass
class Report:
    """Filled while a benchmark measures. `problems`: why it could not go on. `outcome`: of all streams that are
    compared with undisturbed ones."""

    problems: list[str] = field(default_factory=list)
    outcome: Outcome = field(default_factory=Outcome)

    def wrong(self) -> list[str]:
        """Why it has failed. Bars are printed, and count only where a benchmark says so."""
        return [*self.problems, *self.outcome.wrong()]

    def needs_log(self) -> bool:
        """Whether a daemon has done anything wrong so far."""
        return bool(self.problems or self.outcome.wrong())

    def bars(self) -> Iterable[Bar]:
        return ()

    def tables(self) -> Iterable[Table | str]:
        raise NotImplementedError

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


def render(report: Report) -> Group:
    parts = [Text(part) if isinstance(part, str) else part for part in report.tables()]
    bars = []
    for bar in report.bars():
        verdict = f"{bar.relation} {short(bar.limit)} {'met' if bar.met else 'NOT met'}"
        bars.append(Text(f"{bar.what}: {short(bar.value)}, bar {verdict}", "" if bar.met else "red"))
    streams = [Text(str(report.outcome))] if report.outcome.streams else []
    return Group(*parts, *streams, *bars, *(Text(f"not as it must be: {line}", "red") for line in report.wrong()))


def conduct(report: Report, work: Coroutine[Any, Any, None], file: Path | None) -> int:
    """Do `work`, which fills `report`; then print it and write it, as far as it came. Returns the exit status."""
    machine, began, load, times = Machine.here(), time.monotonic(), load_average(), psutil.cpu_times()
    if not to_the_end(work):
        report.problems.append("stopped before the end")
    seconds, loads = time.monotonic() - began, (load, load_average())
    steal = stolen_share(times, psutil.cpu_times())
    busy = f"load average {loads[0]} at the start, {loads[1]} at the end; steal time {steal:.0%}"
    where = f"{machine}; {busy}; {seconds:.0f} s"
    make_console().print(Group(Text(where), render(report)))
    setup = {"machine": asdict(machine), "load_average": loads, "steal": steal, "seconds": seconds}
    bars = [{**asdict(bar), "met": bar.met} for bar in report.bars()]
    write_json(file, {**setup, **report.to_json(), "bars": bars, "problems": report.wrong()})
    return 1 if report.wrong() else 0
