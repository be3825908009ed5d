"""What clients of steady servers got, as figures, and one server's beside another's. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from statistics import fmean, median
from typing import Any

from rich.table import Table

from bench.lib.load_generator import Window
from bench.lib.report import Report, Threshold, make_table
from bench.steady.clients import TokenArrival
from elastic_daemon.cli.drill.report import percentile
from elastic_daemon.errors import ElasticError

TABLE_FIELDS = ("tokens_per_s", "first_s", "first_p99_s", "between_s", "between_p99_s", "max_process_cpu")
MIN_TTFTS_PER_WINDOW = 3
"""For a first token, that a load should be measured for."""
BIMODAL_ITL_RATIO = 1.5
"""Where times between tokens differ by this factor around their median, that is mostly chance."""
STALL_RATIO = 5
"""Times the 99th percentile: a wait that no step explains."""
MIN_STALL_S = 0.5
"""Less than Triton takes for a kernel of experts, which was 0.8 s on the host of an H200."""


@dataclass(frozen=True, order=True)
class LoadLevel:
    """`prompt`: tokens of each."""

    prompt: int
    clients: int

    def __str__(self) -> str:
        return f"{self.clients} client{'s' if self.clients > 1 else ''}, prompts of {self.prompt}"


@dataclass(frozen=True)
class LoadResult:
    """Under one load. `first`: from the request to its first token; `between`: from one chunk of tokens to the next.

    `completions`: those that began within the window. Times in seconds, at the median and the 99th percentile.
    `processors`: how many each of the server's processes kept busy; where that is 1, Python holds it up.
    `between_around_s`: the 40th and the 60th percentile.
    """

    tokens_per_s: float
    first_s: float
    first_p99_s: float
    between_s: float
    between_p99_s: float
    completions: int
    processors: Mapping[str, float] = field(default_factory=dict)
    between_mean_s: float = 0.0
    between_around_s: tuple[float, float] = (0.0, 0.0)
    between_most_s: float = 0.0

    def __str__(self) -> str:
        return (
            f"{self.tokens_per_s:.0f} tokens/s, first token {self.first_s * 1000:.1f} ms, between tokens "
            f"{self.between_s * 1000:.2f} ms, p99 {self.between_p99_s * 1000:.1f} ms; "
            f"{self.max_process_cpu:.2f} processors "
            "for its busiest process"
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
        """Of what came within the window. `computed`: seconds of each process. Raises ElasticError if nothing came."""
        inside = [one for one in arrivals if window.since < one[0] <= window.until]
        if not inside:
            raise ElasticError("no token came while it was measured")
        begun = [wait for _, wait, _, first in inside if first]
        # One client whose completions are longer than the window: its first token is all there is.
        firsts = begun or [wait for _, wait, _, first in arrivals if first]
        gaps = [wait for _, wait, _, first in inside if not first]
        return cls(
            tokens_per_s=sum(tokens for _, _, tokens, _ in inside) / window.seconds,
            first_s=percentile(firsts, 0.5),
            first_p99_s=percentile(firsts, 0.99),
            between_s=percentile(gaps, 0.5),
            between_p99_s=percentile(gaps, 0.99),
            completions=len(begun),
            processors={name: seconds / window.seconds for name, seconds in cpu_seconds.items()},
            between_mean_s=fmean(gaps) if gaps else 0.0,
            between_around_s=(percentile(gaps, 0.4), percentile(gaps, 0.6)),
            between_most_s=max(gaps, default=0.0),
        )


@dataclass
class ServerRound:
    """One life of one server. `memory`: in MiB, and tokens of the KV cache. `problem`: why it ended early."""

    side: str
    start_s: float = 0.0
    memory: dict[str, float | None] = field(default_factory=dict)
    figures: dict[LoadLevel, LoadResult] = field(default_factory=dict)
    problem: str | None = None

    def to_json(self) -> dict[str, Any]:
        figures = [{**asdict(load), **asdict(one)} for load, one in self.figures.items()]
        return {**vars(self), "figures": figures}


@dataclass
class SteadyReport(Report):
    """`setting`: of all servers. `tokens`: of each completion, give or take `vary`. `seconds`: for each load."""

    setting: Mapping[str, Any] = field(default_factory=dict)
    tokens: int = 0
    vary: int = 0
    seconds: float = 0.0
    rounds: list[ServerRound] = field(default_factory=list)

    def median_results(self, side: str, load: LoadLevel) -> list[float]:
        """Of one server, the median of each over all rounds, in the order of `TABLE_FIELDS`; nothing where there are
        none."""
        some = [one.figures[load] for one in self.rounds if one.side == side and load in one.figures]
        return [median(getattr(one, name) for one in some) for name in TABLE_FIELDS] if some else []

    def paired_with_stock(self, side: str, load: LoadLevel) -> list[tuple[LoadResult, LoadResult]]:
        """Its figures in each round, with stock vLLM's of the same one. A machine changes its speed from round to round
        by more than servers differ."""
        own, stock = ([one.figures.get(load) for one in self.rounds if one.side == it] for it in (side, "stock"))
        return [(one, other) for one, other in zip(own, stock, strict=False) if one and other]

    def throughput_ratios(self, side: str, load: LoadLevel) -> list[float]:
        """Of stock vLLM's tokens per second, in each round."""
        return [own.tokens_per_s / stock.tokens_per_s for own, stock in self.paired_with_stock(side, load)]

    def _loads(self) -> list[LoadLevel]:
        return sorted({load for one in self.rounds for load in one.figures})

    def failures(self) -> list[str]:
        missed = [str(bar) for bar in self.thresholds() if not bar.met]
        return [*super().failures(), *(f"{one.side}: {one.problem}" for one in self.rounds if one.problem), *missed]

    def thresholds(self) -> list[Threshold]:
        """For one rank on a GPU: medians of what the rounds say."""
        if (self.setting.get("device"), self.setting.get("ranks")) != ("cuda", 1):
            return []
        found: list[Threshold] = []
        for load in self._loads():
            if pairs := self.paired_with_stock("ours", load):
                later_s = median(ours.first_s - stock.first_s for ours, stock in pairs)
                between = [ours.between_s / stock.between_s for ours, stock in pairs if stock.between_s]
                found += [
                    Threshold(
                        f"{load}: tokens per second / stock's", ">=", 0.99, median(self.throughput_ratios("ours", load))
                    ),
                    Threshold(f"{load}: more than stock's to the first token, s", "<=", 0.001, later_s),
                    *(
                        [Threshold(f"{load}: time between tokens / stock's", "<=", 1.01, median(between))]
                        if between
                        else []
                    ),
                ]
        return found

    def tables(self) -> list[Table | str]:
        sides = dict.fromkeys(one.side for one in self.rounds)
        columns = ("tokens/s", "of stock's", "in rounds", "first token, ms", "p99", "between tokens, ms", "p99")
        speed = make_table("server and load", *columns, "busiest process")
        for load in self._loads():
            for side in sides:
                if figures := self.median_results(side, load):
                    shares = self.throughput_ratios(side, load) if side != "stock" else []
                    share = f"{median(shares):.3f}" if shares else "-"
                    spread = f"{min(shares):.2f}-{max(shares):.2f}" if len(shares) > 1 else "-"
                    times = (f"{one * 1000:.2f}" for one in figures[1:5])
                    speed.add_row(f"{side}, {load}", f"{figures[0]:.0f}", share, spread, *times, f"{figures[5]:.2f}")
        rest = make_table("server", "start, s", "host, MiB", "GPU, MiB", "KV cache, tokens")
        for one in {(one.side, one.start_s): one for one in self.rounds}.values():  # rounds may share a life
            memory = (one.memory.get(name) for name in ("host", "gpu", "cache_tokens"))
            rest.add_row(one.side, f"{one.start_s:.1f}", *("-" if it is None else f"{it:.0f}" for it in memory))
        return [speed, rest, *self._short_window_notes(), *self._bimodal_itl_notes(), *self._stall_notes()]

    def _short_window_notes(self) -> list[str]:
        """Requests that queue come and go in waves, and a window that holds few of these is mostly chance."""
        notes = []
        for load in self._loads():
            wait_s = max(one.figures[load].first_s for one in self.rounds if load in one.figures)
            if self.seconds < MIN_TTFTS_PER_WINDOW * wait_s:
                wanted = f"--seconds {math.ceil(MIN_TTFTS_PER_WINDOW * wait_s)}"
                notes.append(f"{load}: a first token takes {wait_s:.1f} s, so that figures are rough without {wanted}")
        return notes

    def _bimodal_itl_notes(self) -> list[str]:
        """Steps with a prompt take several times as long as others. Where about half of all have one, a few more or
        fewer move the median from one kind to the other."""
        notes = []
        for load in self._loads():
            pairs = [(ours, stock) for ours, stock in self.paired_with_stock("ours", load) if stock.between_mean_s]
            around = (one.between_around_s for pair in pairs for one in pair)
            if steep := next(((low, high) for low, high in around if high > BIMODAL_ITL_RATIO * low), None):
                share = median(ours.between_mean_s / stock.between_mean_s for ours, stock in pairs)
                notes.append(
                    f"{load}: the median between tokens is rough, for the middle fifth takes {steep[0] * 1000:.1f} to "
                    f"{steep[1] * 1000:.1f} ms; the mean is {share:.3f} of stock's"
                )
        return notes

    def _stall_notes(self) -> list[str]:
        """One of these takes more from a round than the bar allows."""
        return [
            f"{one.side}, {load}: a round stood still for {it.between_most_s:.1f} s; see in its log whether it compiled"
            for one in self.rounds
            for load, it in one.figures.items()
            if it.between_most_s > max(MIN_STALL_S, STALL_RATIO * it.between_p99_s)
        ]

    def to_json(self) -> dict[str, Any]:
        return {**vars(self), "outcome": None, "rounds": [one.to_json() for one in self.rounds]}
