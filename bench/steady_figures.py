"""What clients of steady servers got, as figures, and one server's beside another's. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from statistics import median
from typing import Any

from rich.table import Table

from bench.load import Window
from bench.report import Bar, Report, figures_table
from bench.steady_clients import Came
from elastic_daemon.cli.drill.report import percentile
from elastic_daemon.errors import ElasticError

SHOWN = ("tokens_per_s", "first_s", "first_p99_s", "between_s", "between_p99_s", "busiest")


@dataclass(frozen=True, order=True)
class Load:
    """`prompt`: tokens of each."""

    prompt: int
    clients: int

    def __str__(self) -> str:
        return f"{self.clients} client{'s' if self.clients > 1 else ''}, prompts of {self.prompt}"


@dataclass(frozen=True)
class Figures:
    """Under one load. `first`: from the request to its first token; `between`: from one chunk of tokens to the next.

    `completions`: those that began within the window. Times in seconds, at the median and the 99th percentile.
    `processors`: how many each of the server's processes kept busy; where that is 1, Python holds it up.
    """

    tokens_per_s: float
    first_s: float
    first_p99_s: float
    between_s: float
    between_p99_s: float
    completions: int
    processors: Mapping[str, float] = field(default_factory=dict)

    def __str__(self) -> str:
        return (
            f"{self.tokens_per_s:.0f} tokens/s, first token {self.first_s * 1000:.1f} ms, between tokens "
            f"{self.between_s * 1000:.2f} ms, p99 {self.between_p99_s * 1000:.1f} ms; {self.busiest:.2f} processors "
            "for its busiest process"
        )

    @property
    def busiest(self) -> float:
        return max(self.processors.values(), default=0.0)

    @property
    def all_processors(self) -> float:
        return sum(self.processors.values())

    @classmethod
    def of(cls, came: Sequence[Came], window: Window, computed: Mapping[str, float]) -> Figures:
        """Of what came within the window. `computed`: seconds of each process. Raises ElasticError if nothing came."""
        inside = [one for one in came if window.since < one[0] <= window.until]
        if not inside:
            raise ElasticError("no token came while it was measured")
        begun = [wait for _, wait, _, first in inside if first]
        # One client whose completions are longer than the window: its first token is all there is.
        firsts = begun or [wait for _, wait, _, first in came if first]
        gaps = [wait for _, wait, _, first in inside if not first]
        return cls(
            tokens_per_s=sum(tokens for _, _, tokens, _ in inside) / window.seconds,
            first_s=percentile(firsts, 0.5),
            first_p99_s=percentile(firsts, 0.99),
            between_s=percentile(gaps, 0.5),
            between_p99_s=percentile(gaps, 0.99),
            completions=len(begun),
            processors={name: seconds / window.seconds for name, seconds in computed.items()},
        )


@dataclass
class Round:
    """One life of one server. `memory`: in MiB, and tokens of the KV cache. `problem`: why it ended early."""

    side: str
    start_s: float = 0.0
    memory: dict[str, float | None] = field(default_factory=dict)
    figures: dict[Load, Figures] = field(default_factory=dict)
    problem: str | None = None

    def to_json(self) -> dict[str, Any]:
        figures = [{**asdict(load), **asdict(one)} for load, one in self.figures.items()]
        return {**vars(self), "figures": figures}


@dataclass
class Steady(Report):
    """`setting`: of all servers. `tokens`: of each completion. `seconds`: for each load."""

    setting: Mapping[str, Any] = field(default_factory=dict)
    tokens: int = 0
    seconds: float = 0.0
    rounds: list[Round] = field(default_factory=list)

    def figures(self, side: str, load: Load) -> list[float]:
        """Of one server, the median of each over all rounds, in the order of `SHOWN`; nothing where there are none."""
        some = [one.figures[load] for one in self.rounds if one.side == side and load in one.figures]
        return [median(getattr(one, name) for one in some) for name in SHOWN] if some else []

    def spread(self, side: str, load: Load) -> str:
        """How far the tokens per second of its rounds lie apart: a smaller difference between servers says little."""
        some = [one.figures[load].tokens_per_s for one in self.rounds if one.side == side and load in one.figures]
        return f"{(max(some) - min(some)) / median(some):.1%}" if len(some) > 1 else "-"

    def _loads(self) -> list[Load]:
        return sorted({load for one in self.rounds for load in one.figures})

    def wrong(self) -> list[str]:
        missed = [str(bar) for bar in self.bars() if not bar.met]
        return [*super().wrong(), *(f"{one.side}: {one.problem}" for one in self.rounds if one.problem), *missed]

    def bars(self) -> list[Bar]:
        """For one rank on a GPU."""
        found: list[Bar] = []
        for load in self._loads():
            stock, ours = self.figures("stock", load), self.figures("ours", load)
            if stock and ours and (self.setting.get("device"), self.setting.get("ranks")) == ("cuda", 1):
                between = ours[3] / stock[3] if stock[3] else None
                found += [
                    Bar(f"{load}: tokens per second / stock's", ">=", 0.99, ours[0] / stock[0]),
                    Bar(f"{load}: more than stock's to the first token, s", "<=", 0.001, ours[1] - stock[1]),
                    *([Bar(f"{load}: time between tokens / stock's", "<=", 1.01, between)] if between else []),
                ]
        return found

    def tables(self) -> list[Table | str]:
        sides = dict.fromkeys(one.side for one in self.rounds)
        columns = ("tokens/s", "of the first", "first token, ms", "p99", "between tokens, ms", "p99", "busiest process")
        speed = figures_table("server and load", *columns, "spread")
        for load in self._loads():
            first: float | None = None
            for side in sides:
                if figures := self.figures(side, load):
                    first, times = first or figures[0], (f"{one * 1000:.2f}" for one in figures[1:5])
                    share, busiest = f"{figures[0] / first:.3f}", f"{figures[5]:.2f}"
                    speed.add_row(
                        f"{side}, {load}", f"{figures[0]:.0f}", share, *times, busiest, self.spread(side, load)
                    )
        rest = figures_table("server", "start, s", "host, MiB", "GPU, MiB", "KV cache, tokens")
        for one in self.rounds:
            memory = (one.memory.get(name) for name in ("host", "gpu", "cache_tokens"))
            rest.add_row(one.side, f"{one.start_s:.1f}", *("-" if it is None else f"{it:.0f}" for it in memory))
        return [speed, rest]

    def to_json(self) -> dict[str, Any]:
        return {**vars(self), "outcome": None, "rounds": [one.to_json() for one in self.rounds]}
