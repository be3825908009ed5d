"""How even balancing makes the load of ranks, and how much it moves for that: the tables of `docs/performance.md`.

It counts tokens, so that its figures are the same on each machine. The first table has loads that stay as they are,
beside vLLM's policy. In the second one a trained model serves, and each window has other answers.
"""

from __future__ import annotations

import argparse
from dataclasses import dataclass
from statistics import fmean

import numpy as np

from bench.lib.cli import positive_int
from bench.lib.report import make_table
from bench.loads import answers, experts
from bench.placement import stock_plan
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
from elastic_daemon.placement.balance import REBALANCE_TOKENS, LoadAccumulator, rank_balancedness
from elastic_daemon.placement.model import placement_from_table
from elastic_daemon.placement.replica_choice import choose_replicas, reroute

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

GROUP_SHAPES, CLIENT_COUNTS = ((4, 11), (8, 5), (16, 3)), (1, 16, 256)
WINDOW_STEPS = 1000
"""Steps, as by vLLM's default."""
NUM_WINDOWS = 100
WARMUP_FRACTION = 0.2
"""The share of the turns that does not count."""


@dataclass(frozen=True)
class PlanResult:
    """`moved`: the share of the slots that have changed. `serving`: slots that get tokens, for each expert."""

    balancedness: float
    moved: float
    replicas_per_expert: float
    safety: int


@dataclass(frozen=True)
class ServingResult:
    """Means over the turns. `balancedness`: of the window after each. `moved`: the share of the layers."""

    balancedness: float
    moved: float


class SimulatedGroup:
    """What ranks and supervisor do with the loads that are counted."""

    def __init__(self, initial_table: IntArray, num_experts: int, ranks: int) -> None:
        """`first`: the table [layers, N * S] of so many experts."""
        self.table, self._ranks = initial_table, ranks
        self.routes = choose_replicas(initial_table, ranks, np.ones((len(initial_table), num_experts)))

    def balancedness(self, load: IntArray) -> float:
        shape = len(load), self._ranks, self.table.shape[1] // self._ranks
        return rank_balancedness(self.routes.slot_loads(load, shape).sum(axis=2))

    def balance(self, load: IntArray) -> None:
        before = self.table
        routes, excesses = reroute(self.routes, before, self._ranks, load)
        self.table = rebalance(load, before, self._ranks, excesses=excesses)
        self.routes = routes.with_layers(
            (self.table != before).any(axis=1), choose_replicas(self.table, self._ranks, load)
        )


def evaluate_daemon_policy(load: IntArray, initial_table: IntArray, ranks: int) -> PlanResult:
    group = SimulatedGroup(initial_table, load.shape[1], ranks)
    group.balance(load)
    safety = expert_safety(placement_from_table(group.table, load.shape[1], ranks))
    return PlanResult(
        group.balancedness(load), (group.table != initial_table).mean(), group.routes.counts.mean(), safety
    )


def balancedness_after_loss(load: IntArray, placement: Placement) -> tuple[float, ...]:
    """The balancedness without the first rank of a balanced group: at once, and when experts are spread anew."""
    left = placement.ranks[1:]
    if len(left) * placement.slots_per_rank < placement.experts:
        return ()
    repaired = repair(respread(placement, placement.ranks, load=load).placement, left).placement
    return balancedness(repaired, load), balancedness(respread(repaired, left, load=load).placement, load)


def evaluate_vllm_policy(load: IntArray, initial_table: IntArray, ranks: int) -> PlanResult:
    """vLLM shares the tokens of an expert out among all its copies."""
    table = stock_plan(load, initial_table, ranks)
    count = np.stack([np.bincount(layer) for layer in table])
    tokens = np.take_along_axis(load / count, table, axis=1).reshape(len(load), ranks, -1).sum(axis=2)
    safety = expert_safety(placement_from_table(table, load.shape[1], ranks))
    return PlanResult(rank_balancedness(tokens), (table != initial_table).mean(), count.mean(), safety)


def simulate_serving(
    response_loads: IntArray, ranks: int, slots: int, clients: int, min_tokens: int, num_windows: int
) -> ServingResult:
    """Clients take one answer after the other, drawn from `response_loads`. `enough`: tokens of a rank, as in
    `LoadAccumulator`."""
    random, tally = np.random.default_rng(0), LoadAccumulator(min_tokens * ranks)
    _, layers, number = response_loads.shape
    group = SimulatedGroup(initial(number, layers, range(ranks), slots).physical_to_logical(), number, ranks)
    even, moved = [], []
    for _ in range(num_windows):
        window = random.choice(response_loads, clients * WINDOW_STEPS // answers.TOKENS).sum(axis=0)
        even.append(group.balancedness(window))
        before = group.table
        if (load := tally.add(window)) is not None:
            group.balance(load)
        moved.append((group.table != before).any(axis=1).mean())
    settled = int(WARMUP_FRACTION * num_windows)
    return ServingResult(fmean(even[settled:]), fmean(moved[settled:]))


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench.balance", description=__doc__.splitlines()[0])
    parser.add_argument(
        "--trials", type=positive_int, default=NUM_WINDOWS, metavar="N", help=f"windows in a row ({NUM_WINDOWS})"
    )
    return parser


def main() -> None:
    turns, console = make_parser().parse_args().trials, make_console()
    loads = experts.load_recorded()
    table = make_table("ours, vLLM's", "N x S", "before", "balancedness", "moved", "serving", "safety", "a loss")
    for name, ranks, slots in CASES:
        load = loads[name].astype(np.int64)
        first = initial(load.shape[1], len(load), range(ranks), slots)
        own, other = (
            policy(load, first.physical_to_logical(), ranks)
            for policy in (evaluate_daemon_policy, evaluate_vllm_policy)
        )
        table.add_row(
            name,
            f"{ranks} x {slots}",
            f"{balancedness(first, load):.2f}",
            f"{own.balancedness:.2f}, {other.balancedness:.2f}",
            f"{own.moved:.0%}, {other.moved:.0%}",
            f"{own.replicas_per_expert:.2f}, {other.replicas_per_expert:.2f}",
            f"{own.safety}, {other.safety}",
            ", ".join(f"{even:.2f}" for even in balancedness_after_loss(load, first)),
        )
    console.print(table)

    of_answers = answers.load_recorded()
    table = make_table("N x S", "clients", "balancedness: by default, at each turn", "layers that move in a turn")
    for ranks, slots in GROUP_SHAPES:
        for clients in CLIENT_COUNTS:
            usual, each = (
                simulate_serving(of_answers, ranks, slots, clients, enough, turns) for enough in (REBALANCE_TOKENS, 0)
            )
            even = f"{usual.balancedness:.2f}, {each.balancedness:.2f}"
            table.add_row(f"{ranks} x {slots}", str(clients), even, f"{usual.moved:.1%}, {each.moved:.1%}")
    console.print(table)


if __name__ == "__main__":
    main()
