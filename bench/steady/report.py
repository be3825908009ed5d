"""Computes the statistics of `bench.steady` and compares the servers."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from statistics import fmean, median
from typing import Any

from rich.table import Table

from bench.lib.load_generator import Window
from bench.lib.report import Report, Threshold, at_least, at_most, make_table
from bench.steady.clients import TokenArrival
from elastic_daemon.cli.drill.report import percentile
from elastic_daemon.errors import ElasticError

TABLE_FIELDS = ("tokens_per_s", "first_s", "first_p99_s", "between_s", "between_p99_s", "max_process_cpu")
MIN_TTFTS_PER_WINDOW = 3
"""A measurement should last at least this many times the median TTFT."""
BIMODAL_ITL_RATIO = 1.5
"""If the p60 and p40 of the ITL differ by this factor, the median is unreliable."""
STALL_RATIO = 5
"""An ITL of this many times the p99 is a stall that no step explains."""
MIN_STALL_S = 0.5
"""Below the time that Triton takes to compile an expert kernel, which was 0.8 s on an H200 node."""


@dataclass(frozen=True, order=True)
class LoadLevel:
    prompt: int  # tokens
    clients: int

    def __str__(self) -> str:
        return f"{self.clients} client{'s' if self.clients > 1 else ''}, prompts of {self.prompt}"


@dataclass(frozen=True)
class LoadResult:
    """One server's results under one load. `first` is the TTFT, and `between` the ITL between chunks."""

    tokens_per_s: float
    first_s: float  # median
    first_p99_s: float
    between_s: float  # median
    between_p99_s: float
    completions: int  # that got their first token within the window
    processors: Mapping[str, float] = field(default_factory=dict)  # cores by process; at 1, Python is the bottleneck
    between_mean_s: float = 0.0
    between_around_s: tuple[float, float] = (0.0, 0.0)  # p40 and p60
    between_most_s: float = 0.0  # maximum

    def __str__(self) -> str:
        return (
            f"{self.tokens_per_s:.0f} tokens/s, TTFT {self.first_s * 1000:.1f} ms, ITL {self.between_s * 1000:.2f} ms, "
            f"p99 {self.between_p99_s * 1000:.1f} ms; busiest process {self.max_process_cpu:.2f} cores"
        )

    @property
    def max_process_cpu(self) -> float:
        return max(self.processors.values(), default=0.0)

    @property
    def total_cpu(self) -> float:
        return sum(self.processors.values())

    @classmethod
    def from_arrivals(
        cls, arrivals: Sequence[TokenArrival], window: Window, cpu_seconds: Mapping[str, float]
    ) -> LoadResult:
        """Evaluate the arrivals within `window`. Raise ElasticError if there are none."""
        in_window = [arrival for arrival in arrivals if window.since < arrival[0] <= window.until]
        if not in_window:
            raise ElasticError("no token arrived during the measurement")
        new_ttfts = [wait for _, wait, _, first in in_window if first]
        # If a single client's completion outlasts the window, use the TTFT from before it.
        ttfts = new_ttfts or [wait for _, wait, _, first in arrivals if first]
        itls = [wait for _, wait, _, first in in_window if not first]
        return cls(
            tokens_per_s=sum(tokens for _, _, tokens, _ in in_window) / window.seconds,
            first_s=percentile(ttfts, 0.5),
            first_p99_s=percentile(ttfts, 0.99),
            between_s=percentile(itls, 0.5),
            between_p99_s=percentile(itls, 0.99),
            completions=len(new_ttfts),
            processors={name: seconds / window.seconds for name, seconds in cpu_seconds.items()},
            between_mean_s=fmean(itls) if itls else 0.0,
            between_around_s=(percentile(itls, 0.4), percentile(itls, 0.6)),
            between_most_s=max(itls, default=0.0),
        )


@dataclass
class ServerRound:
    """One server's results in one round."""

    side: str  # the server's name
    start_s: float = 0.0
    memory: dict[str, float | None] = field(default_factory=dict)  # from `measure_memory`
    figures: dict[LoadLevel, LoadResult] = field(default_factory=dict)
    problem: str | None = None  # why the round was cut short

    def to_json(self) -> dict[str, Any]:
        return {**vars(self), "figures": [asdict(load) | asdict(result) for load, result in self.figures.items()]}


@dataclass
class SteadyReport(Report):
    setting: Mapping[str, Any] = field(default_factory=dict)  # the ServerConfig
    tokens: int = 0
    vary: int = 0
    seconds: float = 0.0  # per load
    rounds: list[ServerRound] = field(default_factory=list)

    def _results(self, side: str, load: LoadLevel) -> list[LoadResult | None]:
        return [run.figures.get(load) for run in self.rounds if run.side == side]

    def median_results(self, side: str, load: LoadLevel) -> list[float]:
        """Return the median of each of the `TABLE_FIELDS` over all rounds, or [] without results."""
        results = list(filter(None, self._results(side, load)))
        return [median(getattr(result, name) for result in results) for name in TABLE_FIELDS] if results else []

    def paired_with_stock(self, side: str, load: LoadLevel) -> list[tuple[LoadResult, LoadResult]]:
        """Pair each result with stock vLLM's of the same round. Rounds differ by more than the servers do."""
        pairs = zip(self._results(side, load), self._results("stock", load), strict=False)
        return [(result, stock) for result, stock in pairs if result and stock]

    def throughput_ratios(self, side: str, load: LoadLevel) -> list[float]:
        return [result.tokens_per_s / stock.tokens_per_s for result, stock in self.paired_with_stock(side, load)]

    def _loads(self) -> list[LoadLevel]:
        return sorted({load for run in self.rounds for load in run.figures})

    def failures(self) -> list[str]:
        missed = [str(target) for target in self.thresholds() if not target.met]
        return [*super().failures(), *(f"{run.side}: {run.problem}" for run in self.rounds if run.problem), *missed]

    def thresholds(self) -> list[Threshold]:
        """Return targets for the medians over all rounds. They apply only to one rank on a GPU."""
        if (self.setting.get("device"), self.setting.get("ranks")) != ("cuda", 1):
            return []
        targets = []
        for load in self._loads():
            if pairs := self.paired_with_stock("ours", load):
                extra_ttft_s = median(ours.first_s - stock.first_s for ours, stock in pairs)
                targets.append(
                    at_least(f"{load}: throughput / stock", 0.99, median(self.throughput_ratios("ours", load)))
                )
                targets.append(at_most(f"{load}: TTFT - stock, s", 0.001, extra_ttft_s))
                if itl_ratios := [ours.between_s / stock.between_s for ours, stock in pairs if stock.between_s]:
                    targets.append(at_most(f"{load}: ITL / stock", 1.01, median(itl_ratios)))
        return targets

    def tables(self) -> list[Table | str]:
        columns = ("tokens/s", "/ stock", "range", "TTFT, ms", "p99", "ITL, ms", "p99", "busiest process")
        speed = make_table("server and load", *columns)
        for load in self._loads():
            for side in dict.fromkeys(run.side for run in self.rounds):
                if medians := self.median_results(side, load):
                    rate, *times, cores = medians
                    ratios = self.throughput_ratios(side, load) if side != "stock" else []
                    ratio = f"{median(ratios):.3f}" if ratios else "-"
                    spread = f"{min(ratios):.2f}-{max(ratios):.2f}" if len(ratios) > 1 else "-"
                    cells = (f"{seconds * 1000:.2f}" for seconds in times)
                    speed.add_row(f"{side}, {load}", f"{rate:.0f}", ratio, spread, *cells, f"{cores:.2f}")
        resources = make_table("server", "start, s", "host, MiB", "GPU, MiB", "KV cache, tokens")
        for run in {(run.side, run.start_s): run for run in self.rounds}.values():  # one row per server start
            sizes = (run.memory.get(name) for name in ("host", "gpu", "cache_tokens"))
            resources.add_row(run.side, f"{run.start_s:.1f}", *("-" if n is None else f"{n:.0f}" for n in sizes))
        return [speed, resources, *self._short_window_notes(), *self._bimodal_itl_notes(), *self._stall_notes()]

    def _short_window_notes(self) -> Iterator[str]:
        """Queued requests come in waves, so a window with few waves gives noisy results."""
        for load in self._loads():
            ttft_s = max(run.figures[load].first_s for run in self.rounds if load in run.figures)
            if self.seconds < (needed_s := MIN_TTFTS_PER_WINDOW * ttft_s):
                yield f"{load}: TTFT is {ttft_s:.1f} s, so results are noisy without --seconds {math.ceil(needed_s)}"

    def _bimodal_itl_notes(self) -> Iterator[str]:
        """Steps with a prefill take several times as long. If about half have one, the median jumps between modes."""
        for load in self._loads():
            pairs = [(ours, stock) for ours, stock in self.paired_with_stock("ours", load) if stock.between_mean_s]
            ranges = (result.between_around_s for pair in pairs for result in pair)
            if wide := next(((low, high) for low, high in ranges if high > BIMODAL_ITL_RATIO * low), None):
                ratio = median(ours.between_mean_s / stock.between_mean_s for ours, stock in pairs)
                yield (
                    f"{load}: the median ITL is unreliable, because p40 to p60 spans {wide[0] * 1000:.1f} to "
                    f"{wide[1] * 1000:.1f} ms; the mean is {ratio:.3f} of stock's"
                )

    def _stall_notes(self) -> list[str]:
        """A single stall costs a round more throughput than the target allows."""
        return [
            f"{run.side}, {load}: a round stalled for {result.between_most_s:.1f} s; check its log for a compilation"
            for run in self.rounds
            for load, result in run.figures.items()
            if result.between_most_s > max(MIN_STALL_S, STALL_RATIO * result.between_p99_s)
        ]

    def to_json(self) -> dict[str, Any]:
        return {**vars(self), "outcome": None, "rounds": [run.to_json() for run in self.rounds]}
