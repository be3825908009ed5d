"""Which rank holds which expert: as planned, and as ranks say. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from elastic_daemon.controller.membership import RankRecord
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.protocol import ExpertMap, Layout, Tokens
from elastic_daemon.placement import Placement, expert_safety

LAYOUT_MISMATCH_HINT = (
    "give all ranks the same kind of GPU, packages and variables of vLLM, or a --moe-backend that all have"
)


@dataclass(frozen=True)
class _SafetyCache:
    placement: Placement
    ranks: set[int]
    copies: frozenset[tuple[int, int]]
    losses: int


class ExpertTracker:
    def __init__(self, policy: Policy) -> None:
        self._num_experts, self._num_slots = policy.experts, policy.slots
        self.layers: int | None = None  # MoE layers, as the first rank that was ready said
        self.expert_maps: dict[int, ExpertMap] = {}  # what parked ranks say they hold
        self.layouts: dict[int, Layout | None] = {}  # what each rank said when it was last ready
        self.placement: Placement | None = None  # of the last group that was planned, and of what has moved since
        self.host_copies: set[tuple[int, int]] = set()  # (layer, expert)
        self.expert_load: Tokens | None = None  # the last load that was counted: it outlasts its group
        self._safety_cache: _SafetyCache | None = None  # the last that was asked for

    def init_layers(self, layers: int) -> None:
        if self.layers is None:
            self.layers = layers

    def check_expert_map(self, expert_map: ExpertMap) -> str | None:
        """What is wrong with the experts a rank says it holds."""
        layers, slots, experts = self.layers, self._num_slots, self._num_experts
        if len(expert_map) != layers or any(len(row) != slots for row in expert_map):
            return f"reports experts for {len(expert_map)} layers, expected {layers} layers of {slots} slots"
        if any(not -1 <= expert < experts for row in expert_map for expert in row):
            return f"reports an expert outside -1..{experts - 1}"
        return None

    def find_layout_mismatches(self, ranks: Sequence[int]) -> dict[int, str]:
        """Those of these ready ranks that could not exchange tokens or experts with most, and why.

        Of as many, the first win."""
        layouts = {rank: layout for rank in ranks if (layout := self.layouts.get(rank)) is not None}
        counts = Counter(layout.digest for layout in layouts.values())
        if len(counts) < 2:
            return {}
        usual = max(layouts, key=lambda rank: counts[layouts[rank].digest])
        return {
            rank: f"its expert kernels do not fit those of rank {usual}: it has {layout.kernels}, and rank {usual} "
            f"{layouts[usual].kernels}; {LAYOUT_MISMATCH_HINT}"
            for rank, layout in layouts.items()
            if layout.digest != layouts[usual].digest
        }

    def safety(self, ranks: set[int]) -> int | None:
        """That of these ranks. It is asked for many times a second, and takes milliseconds with a large model."""
        if (placement := self.placement) is None:
            return None
        left, known = ranks & set(placement.ranks), self._safety_cache
        if not (known and known.placement is placement and known.ranks == left and known.copies == self.host_copies):
            losses = expert_safety(placement.restricted(left), self.host_copies) if left else -1
            known = self._safety_cache = _SafetyCache(placement, left, frozenset(self.host_copies), losses)
        return known.losses

    def reported_placement(self, ranks: tuple[int, ...]) -> Placement:
        """By these parked ranks, as they say."""
        return Placement(self._num_experts, {rank: np.array(self.expert_maps[rank]) for rank in ranks})

    def update_expert_map(self, row: RankRecord, expert_map: ExpertMap) -> None:
        """A rank that serves holds something else now."""
        if self.placement is None or row.rank not in self.placement.ranks or self.check_expert_map(expert_map):
            return
        self.placement = self.placement.with_columns({row.rank: np.array(expert_map)})
