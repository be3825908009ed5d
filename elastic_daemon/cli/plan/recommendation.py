"""Chooses the deployment that `plan` recommends."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from elastic_daemon.checkpoint.size.estimate import ModelSize
from elastic_daemon.cli.plan.layout import Goal, Layout
from elastic_daemon.cli.plan.memory import RankCapacity, Workload, estimate_capacity
from elastic_daemon.cli.plan.redundancy import (
    MIN_KV_FRACTION,
    FailureModel,
    RedundancyOption,
    option_for_losses,
    recommend_option,
)

MIN_MODEL_LEN: Final = 4096
"""The model's own length is not reduced further."""


@dataclass(frozen=True)
class Recommendation:
    goal: Goal
    option: RedundancyOption
    capacity: RankCapacity


@dataclass(frozen=True)
class Planner:
    """If `may_shorten`, the user has not chosen `max_model_len`."""

    model: ModelSize
    layout: Layout
    gpu_bytes: float
    failures: FailureModel
    workload: Workload
    may_shorten: bool

    def size(self, goal: Goal) -> Recommendation:
        """Size the slots as `serve` does: for the losses, and for the ranks that autoscaling may remove."""
        layout = self.layout
        losses = goal.losses + layout.ranks - layout.min_ranks
        option = option_for_losses(self.model, layout.ranks, losses, self.gpu_bytes, self.failures, layout.shards)
        return Recommendation(goal, option, self.estimate_capacity(option))

    def estimate_capacity(self, option: RedundancyOption) -> RankCapacity:
        workload = self.workload
        while not (capacity := estimate_capacity(option, self.gpu_bytes, workload)).fits:
            length = workload.max_model_len or 0
            if not (self.may_shorten and capacity.kv_cache_bytes) or length <= MIN_MODEL_LEN:
                break
            workload = replace(workload, max_model_len=2 ** ((length - 1).bit_length() - 1))
        return capacity

    def size_for_node_loss(self) -> Recommendation | None:
        """Return None if one node can have all ranks."""
        node = self.layout.largest_node
        return self.size(Goal(node, 1)) if node < self.layout.min_ranks else None

    def recommend(self, requested: Goal | None, options: Sequence[RedundancyOption]) -> Recommendation | None:
        """Prefer the request, then surviving a node, and then the availability of `options`. None if nothing fits."""
        if requested is not None:
            return chosen if (chosen := self.size(requested)).capacity.fits else None
        if (node_loss := self.size_for_node_loss()) is not None and self._is_comfortable(node_loss):
            return node_loss
        if self.layout.min_ranks < self.layout.ranks:  # each further loss costs far more at the minimum size
            chosen = self.size(Goal(min(1, self.layout.min_ranks - 1)))
            return chosen if chosen.capacity.fits else None
        best = recommend_option([one for one in options if self.estimate_capacity(one).fits], self.gpu_bytes)
        return None if best is None else self.size(Goal(best.survive_losses))

    def _is_comfortable(self, sized: Recommendation) -> bool:
        return sized.capacity.fits and sized.option.kv_bytes >= MIN_KV_FRACTION * self.gpu_bytes
