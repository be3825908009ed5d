"""Finds how many ranks would provide what a plan lacks, by planning again with each larger size."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from elastic_daemon.cli.plan.layout import Goal
from elastic_daemon.cli.plan.recommendation import Planner, Recommendation
from elastic_daemon.settings.schema import MAX_RANKS

MAX_FURTHER_RANKS: Final = 128
MAX_GROWTH_FOR_CONTEXT: Final = 4
"""A group that is more times as large is no answer to a short context."""


@dataclass(frozen=True)
class RanksNeeded:
    """The smallest `--data-parallel-size` for each that fills whole nodes, with all other flags unchanged.

    None if the plan already has it, if the flags rule it out, or if more ranks do not help. `for_node_loss` is for
    plans with several nodes, and holds without `--survive-losses`.
    """

    to_fit: int | None = None
    for_fault_tolerance: int | None = None
    for_full_context: int | None = None
    for_node_loss: int | None = None


def find_ranks_needed(
    planner: Planner, requested: Goal | None, chosen: Recommendation | None, resize: Callable[[int], Planner | None]
) -> RanksNeeded:
    """`resize` returns the planner for a number of ranks, or None if `serve` would refuse that many."""
    layout, workload = planner.layout, planner.workload
    if layout.min_ranks < layout.ranks:  # the minimum decides
        return RanksNeeded()

    def search(
        is_enough: Callable[[Recommendation], bool],
        limit: int = layout.ranks + MAX_FURTHER_RANKS,
        goal: Goal | None = requested,
    ) -> int | None:
        if (current := planner.recommend(goal)) is not None and is_enough(current):
            return None
        for ranks in filter(layout.fills_nodes, range(layout.ranks + 1, min(MAX_RANKS, limit) + 1)):
            if (resized := resize(ranks)) and (larger := resized.recommend(goal)) and is_enough(larger):
                return ranks
        return None

    def has_full_context(larger: Recommendation) -> bool:
        is_as_safe = chosen is not None and larger.is_fault_tolerant >= chosen.is_fault_tolerant
        return is_as_safe and larger.capacity.max_model_len == workload.max_model_len

    lacks_node_loss = chosen is not None and layout.nodes > 1 and not chosen.goal.hosts
    return RanksNeeded(
        search(lambda _: True),
        search(lambda larger: larger.is_fault_tolerant) if requested is None else None,
        search(has_full_context, MAX_GROWTH_FOR_CONTEXT * layout.ranks) if chosen and workload.kv_cache else None,
        search(lambda larger: larger.goal.hosts > 0, goal=None) if lacks_node_loss else None,
    )
