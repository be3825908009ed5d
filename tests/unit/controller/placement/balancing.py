"""Simulates expert load balancing by counting tokens, with the daemon's policy or with vLLM's."""

from dataclasses import dataclass
from statistics import fmean

import numpy as np

from elastic_daemon.controller.placement import (
    IntArray,
    expert_safety,
    initial,
    rebalance,
)
from elastic_daemon.controller.placement.balance import LoadAccumulator, rank_balancedness
from elastic_daemon.controller.placement.model import placement_from_table
from elastic_daemon.controller.placement.replica_choice import choose_replicas, reroute
from tests.unit.controller.placement.loads import responses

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

WINDOW_STEPS = 1000  # vLLM's default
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
        window = rng.choice(response_loads, clients * WINDOW_STEPS // responses.TOKENS).sum(axis=0)
        scores.append(group.balancedness(window))
        before = group.table
        if (load := accumulator.add(window)) is not None:
            group.balance(load)
        moved.append((group.table != before).any(axis=1).mean())
    warmup = int(WARMUP_FRACTION * num_windows)
    return ServingResult(fmean(scores[warmup:]), fmean(moved[warmup:]))


def stock_plan(load: IntArray, table: IntArray, ranks: int) -> IntArray:
    """Return the table [layers, ranks * slots] that vLLM's policy turns `table` into."""
    import torch  # unit tests import this module too
    from vllm.distributed.eplb.policy import DefaultEplbPolicy

    groups = nodes = 1
    before = torch.tensor(table, dtype=torch.int64)
    plan = DefaultEplbPolicy.rebalance_experts(torch.from_numpy(load), table.shape[1], groups, nodes, ranks, before)
    return np.asarray(plan)
