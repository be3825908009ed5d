"""Chooses the deployment that `plan` recommends.

In order of importance: surviving a rank, surviving a node, a context of 128K, steps of 2048 tokens, the model's full
context, larger steps, and further losses.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final

from elastic_daemon.checkpoint.size.capacity import (
    USEFUL_MODEL_LEN,
    RankCapacity,
    Workload,
    choose_capacity,
    estimate_capacity,
)
from elastic_daemon.checkpoint.size.estimate import ModelSize
from elastic_daemon.checkpoint.size.tp_sizes import TextConfig, valid_tp_sizes
from elastic_daemon.cli.plan.layout import Goal, Layout
from elastic_daemon.cli.plan.redundancy import (
    MEMORY_UTILIZATION,
    MIN_KV_FRACTION,
    FailureModel,
    RedundancyOption,
    option_for_losses,
)

DOWNTIME_S_PER_KV_PERCENT: Final = 60
"""Each loss after the first must save this much downtime a year for each percent of the KV cache that it costs."""


@dataclass(frozen=True)
class Recommendation:
    goal: Goal
    option: RedundancyOption
    capacity: RankCapacity

    @property
    def is_fault_tolerant(self) -> bool:
        """Whether the whole group serves on after losing a rank. Rounding can provide that without a goal."""
        return self.option.survivable_losses > 0


@dataclass(frozen=True)
class Planner:
    """`read_workload` takes the ranks and the TP size. If `may_shorten`, the user has not chosen `max_model_len`."""

    model: ModelSize
    layout: Layout
    gpu_bytes: float
    failures: FailureModel
    read_workload: Callable[[int, int], Workload]
    may_shorten: bool

    @cached_property
    def workload(self) -> Workload:
        return self.read_workload(self.layout.ranks, self.layout.shards)

    def size(self, goal: Goal) -> Recommendation:
        """Size the slots as `serve` does: for the losses, and for the ranks that autoscaling may remove."""
        layout = self.layout
        losses = goal.losses + layout.ranks - layout.min_ranks
        option = option_for_losses(self.model, layout.ranks, losses, self.gpu_bytes, self.failures, layout.shards)
        return Recommendation(goal, option, self.estimate_capacity(option))

    def estimate_capacity(self, option: RedundancyOption) -> RankCapacity:
        return choose_capacity(option.kv_bytes, self.gpu_bytes, self.workload, self.layout.ranks, self.may_shorten)

    def with_steps(self, tokens: int) -> Planner:
        """Return the planner for `--max-num-batched-tokens`."""
        return replace(self, read_workload=lambda *layout: replace(self.read_workload(*layout), batched_tokens=tokens))

    def size_for_node_loss(self) -> Recommendation | None:
        """Return None if one node can have all ranks."""
        node = self.layout.largest_node
        return self.size(Goal(node, 1)) if node < self.layout.min_ranks else None

    def recommend(self, requested: Goal | None) -> Recommendation | None:
        """Return None if nothing fits, or not what was `requested`."""
        if requested is not None:
            chosen = self.size(requested)
        elif (node_loss := self.size_for_node_loss()) is not None and self._is_comfortable(node_loss):
            chosen = node_loss
        elif self.layout.min_ranks < self.layout.ranks:  # each further loss costs far more at the minimum size
            chosen = self.size(Goal(min(1, self.layout.min_ranks - 1)))
        else:
            chosen = self._size_for_all_it_survives(0)
            while (more := self._size_for_next_loss(chosen)) is not None and self._is_worthwhile(chosen, more):
                chosen = more
        return chosen if chosen.capacity.fits else None

    def _size_for_all_it_survives(self, losses: int) -> Recommendation:
        sized = self.size(Goal(losses))
        return Recommendation(Goal(sized.option.survivable_losses), sized.option, sized.capacity)

    def _size_for_next_loss(self, sized: Recommendation) -> Recommendation | None:
        losses = sized.goal.losses + 1
        return self._size_for_all_it_survives(losses) if losses < self.layout.ranks else None

    def _is_comfortable(self, sized: Recommendation) -> bool:
        capacity, useful = sized.capacity, min(self.workload.max_model_len or 0, USEFUL_MODEL_LEN)
        has_room = sized.option.kv_bytes >= MIN_KV_FRACTION * self.gpu_bytes
        return capacity.fits and has_room and (capacity.max_model_len or 0) >= useful

    def _is_worthwhile(self, fewer: Recommendation, more: Recommendation) -> bool:
        if not self._is_comfortable(more):
            return False
        if not fewer.is_fault_tolerant:
            return True
        if (
            fewer.option.no_capacity <= fewer.option.pauses
            or more.capacity.max_model_len != fewer.capacity.max_model_len
        ):
            return False
        percent = 100 * (1 - more.option.kv_bytes / fewer.option.kv_bytes)
        saved_s = fewer.option.downtime_s_per_year - more.option.downtime_s_per_year
        return saved_s >= DOWNTIME_S_PER_KV_PERCENT * percent

    def list_restart_sizes(self, capacity: RankCapacity, config: TextConfig) -> list[int]:
        """Return the smaller TP sizes at which a single rank still has room for its context and its steps."""
        weights, sizes = self.model.bytes_with(self.model.experts), []
        for size in valid_tp_sizes(config, self.layout.shards)[1:]:
            left, workload = MEMORY_UTILIZATION * self.gpu_bytes - weights / size, self.read_workload(1, size)
            smaller = estimate_capacity(left, self.gpu_bytes, workload, capacity.max_model_len, capacity.batched_tokens)
            if left >= MIN_KV_FRACTION * self.gpu_bytes and smaller.fits:
                sizes.append(size)
        return sizes
