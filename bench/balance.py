"""Simulate how well expert load balancing evens out the ranks, and how many experts it moves.

It counts tokens, so its results are the same on every machine. The first table compares with vLLM's policy on constant
loads. The second replays a trained model's routing, with different responses in each window. See docs/performance.md.
"""

from __future__ import annotations

import argparse
from dataclasses import dataclass
from statistics import fmean

import numpy as np

from bench.lib.cli import add_count
from bench.lib.report import make_table
from bench.loads import answers, experts
from bench.placement import stock_plan
from elastic_daemon.cli.console import make_console
from elastic_daemon.controller.placement import (
    IntArray,
    Placement,
    balancedness,
    expert_safety,
    initial,
    rebalance,
    repair,
    respread,
)
from elastic_daemon.controller.placement.balance import REBALANCE_TOKENS, LoadAccumulator, rank_balancedness
from elastic_daemon.controller.placement.model import placement_from_table
from elastic_daemon.controller.placement.replica_choice import choose_replicas, reroute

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
"""Each case is a recorded load, a number of ranks, and the slots per rank."""

GROUP_SHAPES, CLIENT_COUNTS = ((4, 11), (8, 5), (16, 3)), (1, 16, 256)
WINDOW_STEPS = 1000  # vLLM's default
NUM_WINDOWS = 100
WARMUP_FRACTION = 0.2


@dataclass(frozen=True)
class PlanResult:
    balancedness: float
    moved: float  # the fraction of slots that changed
    replicas_per_expert: float  # replicas that receive tokens
    safety: int


@dataclass(frozen=True)
class ServingResult:
    """Means over all windows after the warm-up."""

    balancedness: float  # with the placement from the previous window
    moved: float  # the fraction of layers that changed


class SimulatedGroup:
    """Balances a table [layers, ranks * slots] in the same way as the ranks and the supervisor."""

    def __init__(self, initial_table: IntArray, num_experts: int, ranks: int) -> None:
        self.table, self._ranks = initial_table, ranks
        self.routes = choose_replicas(initial_table, ranks, np.ones((len(initial_table), num_experts)))

    def balancedness(self, load: IntArray) -> float:
        shape = len(load), self._ranks, self.table.shape[1] // self._ranks
        return rank_balancedness(self.routes.slot_loads(load, shape).sum(axis=2))

    def balance(self, load: IntArray) -> None:
        before = self.table
        routes, excesses = reroute(self.routes, before, self._ranks, load)
        self.table = rebalance(load, before, self._ranks, excesses=excesses)
        changed_layers = (self.table != before).any(axis=1)
        self.routes = routes.with_layers(changed_layers, choose_replicas(self.table, self._ranks, load))


def evaluate_daemon_policy(load: IntArray, initial_table: IntArray, ranks: int) -> PlanResult:
    group = SimulatedGroup(initial_table, load.shape[1], ranks)
    group.balance(load)
    safety = expert_safety(placement_from_table(group.table, load.shape[1], ranks))
    moved = (group.table != initial_table).mean()
    return PlanResult(group.balancedness(load), moved, group.routes.counts.mean(), safety)


def balancedness_after_loss(load: IntArray, placement: Placement) -> tuple[float, ...]:
    """Return the balancedness after a balanced group loses its first rank: after the repair, and after the respread."""
    survivors = placement.ranks[1:]
    if len(survivors) * placement.slots_per_rank < placement.experts:
        return ()
    repaired = repair(respread(placement, placement.ranks, load=load).placement, survivors).placement
    return balancedness(repaired, load), balancedness(respread(repaired, survivors, load=load).placement, load)


def evaluate_vllm_policy(load: IntArray, initial_table: IntArray, ranks: int) -> PlanResult:
    """Evaluate vLLM's plan, which splits each expert's tokens evenly among all its replicas."""
    table = stock_plan(load, initial_table, ranks)
    count = np.stack([np.bincount(layer) for layer in table])
    tokens = np.take_along_axis(load / count, table, axis=1).reshape(len(load), ranks, -1).sum(axis=2)
    safety = expert_safety(placement_from_table(table, load.shape[1], ranks))
    return PlanResult(rank_balancedness(tokens), (table != initial_table).mean(), count.mean(), safety)


def simulate_serving(
    response_loads: IntArray, ranks: int, slots: int, clients: int, min_tokens: int, num_windows: int
) -> ServingResult:
    """Simulate clients that repeatedly sample from `response_loads`. Rebalancing needs `min_tokens` per rank."""
    rng, accumulator = np.random.default_rng(0), LoadAccumulator(min_tokens * ranks)
    _, layers, num_experts = response_loads.shape
    group = SimulatedGroup(initial(num_experts, layers, range(ranks), slots).physical_to_logical(), num_experts, ranks)
    scores, moved = [], []
    for _ in range(num_windows):
        window = rng.choice(response_loads, clients * WINDOW_STEPS // answers.TOKENS).sum(axis=0)
        scores.append(group.balancedness(window))
        before = group.table
        if (load := accumulator.add(window)) is not None:
            group.balance(load)
        moved.append((group.table != before).any(axis=1).mean())
    warmup = int(WARMUP_FRACTION * num_windows)
    return ServingResult(fmean(scores[warmup:]), fmean(moved[warmup:]))


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench.balance", description=__doc__.splitlines()[0])
    add_count(parser, "--trials", NUM_WINDOWS, "consecutive windows to simulate")
    return parser


def main() -> None:
    num_windows, console = make_parser().parse_args().trials, make_console()
    loads = experts.load_recorded()
    table = make_table("daemon, vLLM", "N x S", "before", "balancedness", "moved", "replicas", "safety", "after a loss")
    for name, ranks, slots in CASES:
        load = loads[name].astype(np.int64)
        placement = initial(load.shape[1], len(load), range(ranks), slots)
        daemon = evaluate_daemon_policy(load, placement.physical_to_logical(), ranks)
        vllm = evaluate_vllm_policy(load, placement.physical_to_logical(), ranks)
        table.add_row(
            name,
            f"{ranks} x {slots}",
            f"{balancedness(placement, load):.2f}",
            f"{daemon.balancedness:.2f}, {vllm.balancedness:.2f}",
            f"{daemon.moved:.0%}, {vllm.moved:.0%}",
            f"{daemon.replicas_per_expert:.2f}, {vllm.replicas_per_expert:.2f}",
            f"{daemon.safety}, {vllm.safety}",
            ", ".join(f"{score:.2f}" for score in balancedness_after_loss(load, placement)),
        )
    console.print(table)

    responses = answers.load_recorded()
    table = make_table("N x S", "clients", "balancedness: default, rebalancing every window", "layers moved per window")
    for ranks, slots in GROUP_SHAPES:
        for clients in CLIENT_COUNTS:
            default = simulate_serving(responses, ranks, slots, clients, REBALANCE_TOKENS, num_windows)
            eager = simulate_serving(responses, ranks, slots, clients, 0, num_windows)
            scores = f"{default.balancedness:.2f}, {eager.balancedness:.2f}"
            table.add_row(f"{ranks} x {slots}", str(clients), scores, f"{default.moved:.1%}, {eager.moved:.1%}")
    console.print(table)


if __name__ == "__main__":
    main()
