"""How even balancing makes the load of ranks, and how much it moves for that: the tables of `docs/performance.md`.

It counts tokens, so that its figures are the same on each machine. The first table has loads that stay as they are,
beside vLLM's policy. In the second one a trained model serves, and each window has other answers.
"""

from __future__ import annotations

import argparse
from dataclasses import dataclass
from statistics import fmean

import numpy as np

from bench.command import positive
from bench.loads import answers, experts
from bench.placement import stock_plan
from bench.report import figures_table
from elastic_daemon.cli.console import make_console
from elastic_daemon.placement import (
    IntArray,
    Placement,
    balancedness,
    expert_safety,
    initial,
    rebalance,
    repair,
    respread,
)
from elastic_daemon.placement.balance import evenness
from elastic_daemon.placement.model import placed
from elastic_daemon.placement.serving import reroute, serving
from elastic_daemon.placement.tally import ENOUGH, Tally

CASES = (
    *((name, 72, slots) for slots in (4, 5) for name in ("zipf_mild", "zipf_strong", "hot_few", "lognormal")),
    ("zipf_strong", 72, 8),
    ("hot_few", 72, 8),
    ("lognormal", 16, 18),
    ("zipf_64", 8, 10),
    ("hot_64", 8, 10),
    ("lognormal_128", 8, 18),
    ("lognormal_128", 8, 32),
    ("tiny_moe_all_tasks", 4, 8),
    ("tiny_moe_count", 4, 6),
)
"""A recorded load, ranks, and the slots of each."""

GROUPS, CLIENTS = ((4, 11), (8, 5), (16, 3)), (1, 16, 256)
WINDOW = 1000
"""Steps, as by vLLM's default."""
TURNS = 100
SETTLING = 0.2
"""The share of the turns that does not count."""


@dataclass(frozen=True)
class Outcome:
    """`moved`: the share of the slots that have changed. `serving`: slots that get tokens, for each expert."""

    balancedness: float
    moved: float
    serving: float
    safety: int


@dataclass(frozen=True)
class Serving:
    """Means over the turns. `balancedness`: of the window after each. `moved`: the share of the layers."""

    balancedness: float
    moved: float


class Group:
    """What ranks and supervisor do with the loads that are counted."""

    def __init__(self, first: IntArray, number: int, ranks: int) -> None:
        """`first`: the table [layers, N * S] of so many experts."""
        self.table, self._ranks = first, ranks
        self.routes = serving(first, ranks, np.ones((len(first), number)))

    def balancedness(self, load: IntArray) -> float:
        shape = len(load), self._ranks, self.table.shape[1] // self._ranks
        return evenness(self.routes.slot_loads(load, shape).sum(axis=2))

    def balance(self, load: IntArray) -> None:
        before = self.table
        routes, excesses = reroute(self.routes, before, self._ranks, load)
        self.table = rebalance(load, before, self._ranks, excesses=excesses)
        self.routes = routes.replaced((self.table != before).any(axis=1), serving(self.table, self._ranks, load))


def ours(load: IntArray, first: IntArray, ranks: int) -> Outcome:
    group = Group(first, load.shape[1], ranks)
    group.balance(load)
    safety = expert_safety(placed(group.table, load.shape[1], ranks))
    return Outcome(group.balancedness(load), (group.table != first).mean(), group.routes.number.mean(), safety)


def after_a_loss(load: IntArray, first: Placement) -> tuple[float, ...]:
    """The balancedness without the first rank of a balanced group: at once, and when experts are spread anew."""
    left = first.ranks[1:]
    if len(left) * first.slots_per_rank < first.experts:
        return ()
    repaired = repair(respread(first, first.ranks, load=load).placement, left).placement
    return balancedness(repaired, load), balancedness(respread(repaired, left, load=load).placement, load)


def stocks(load: IntArray, first: IntArray, ranks: int) -> Outcome:
    """vLLM shares the tokens of an expert out among all its copies."""
    table = stock_plan(load, first, ranks)
    count = np.stack([np.bincount(layer) for layer in table])
    tokens = np.take_along_axis(load / count, table, axis=1).reshape(len(load), ranks, -1).sum(axis=2)
    safety = expert_safety(placed(table, load.shape[1], ranks))
    return Outcome(evenness(tokens), (table != first).mean(), count.mean(), safety)


def serve(of_answers: IntArray, ranks: int, slots: int, clients: int, enough: int, turns: int) -> Serving:
    """Clients take one answer after the other, drawn from `of_answers`. `enough`: tokens of a rank, as in `Tally`."""
    random, tally = np.random.default_rng(0), Tally(enough * ranks)
    _, layers, number = of_answers.shape
    group = Group(initial(number, layers, range(ranks), slots).physical_to_logical(), number, ranks)
    even, moved = [], []
    for _ in range(turns):
        window = random.choice(of_answers, clients * WINDOW // answers.TOKENS).sum(axis=0)
        even.append(group.balancedness(window))
        before = group.table
        if (load := tally.add(window)) is not None:
            group.balance(load)
        moved.append((group.table != before).any(axis=1).mean())
    settled = int(SETTLING * turns)
    return Serving(fmean(even[settled:]), fmean(moved[settled:]))


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench.balance", description=__doc__.splitlines()[0])
    parser.add_argument("--trials", type=positive, default=TURNS, metavar="N", help=f"windows in a row ({TURNS})")
    return parser


def main() -> None:
    turns, console = make_parser().parse_args().trials, make_console()
    loads = experts.recorded()
    table = figures_table("ours, vLLM's", "N x S", "before", "balancedness", "moved", "serving", "safety", "a loss")
    for name, ranks, slots in CASES:
        load = loads[name].astype(np.int64)
        first = initial(load.shape[1], len(load), range(ranks), slots)
        own, other = (policy(load, first.physical_to_logical(), ranks) for policy in (ours, stocks))
        table.add_row(
            name,
            f"{ranks} x {slots}",
            f"{balancedness(first, load):.2f}",
            f"{own.balancedness:.2f}, {other.balancedness:.2f}",
            f"{own.moved:.0%}, {other.moved:.0%}",
            f"{own.serving:.2f}, {other.serving:.2f}",
            f"{own.safety}, {other.safety}",
            ", ".join(f"{even:.2f}" for even in after_a_loss(load, first)),
        )
    console.print(table)

    of_answers = answers.recorded()
    table = figures_table("N x S", "clients", "balancedness: by default, at each turn", "layers that move in a turn")
    for ranks, slots in GROUPS:
        for clients in CLIENTS:
            usual, each = (serve(of_answers, ranks, slots, clients, enough, turns) for enough in (ENOUGH, 0))
            even = f"{usual.balancedness:.2f}, {each.balancedness:.2f}"
            table.add_row(f"{ranks} x {slots}", str(clients), even, f"{usual.moved:.1%}, {each.moved:.1%}")
    console.print(table)


if __name__ == "__main__":
    main()
