"""The controller's record of which rank holds which expert."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain

import numpy as np

from elastic_daemon.controller.membership import RankRecord
from elastic_daemon.controller.placement import Hosts, NodeCopies, Placement, expert_safety
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.protocol import ExpertMap, Layout, Tokens

LAYOUT_MISMATCH_HINT = (
    "use the same GPU model, packages and vLLM environment variables for all ranks, or a --moe-backend that all support"
)


class ExpertTracker:
    def __init__(self, policy: Policy) -> None:
        self._num_experts, self._num_slots = policy.experts, policy.slots
        self._valid_ids = frozenset(range(-1, policy.experts))
        self.layers: int | None = None  # the number of MoE layers, as reported by the first ready rank
        self.expert_maps: dict[int, ExpertMap] = {}  # as reported by parked ranks
        self.damaged: dict[int, set[tuple[int, int]]] = {}  # by rank: (layer, slot), until the repair is complete
        self.layouts: dict[int, Layout | None] = {}  # from each rank's last `RankReady`
        self.shared_states: tuple[str, ...] = ()  # of the rank that was admitted last, and of its peers
        self.placement: Placement | None = None  # the last regroup's plan, updated by later moves
        self.nodes: Hosts = {}  # of the placement's ranks
        self.host_copies: Mapping[str, frozenset[tuple[int, int]]] = {}  # by node; replaced on each change
        self.expert_load: Tokens | None = None  # the last measurement, which is kept across epochs
        self._safety_key: tuple[Placement | None, NodeCopies, set[int]] = (None, {}, set())
        self._safety = -1

    def check_expert_map(self, expert_map: ExpertMap) -> str | None:
        """Return an error message if a reported expert map is invalid."""
        layers, slots, experts = self.layers, self._num_slots, self._num_experts
        if len(expert_map) != layers or set(map(len, expert_map)) - {slots}:
            return f"reports experts for {len(expert_map)} layers, expected {layers} layers of {slots} slots"
        if not self._valid_ids.issuperset(chain.from_iterable(expert_map)):
            return f"reports an expert outside -1..{experts - 1}"
        return None

    def find_layout_mismatches(self, ranks: Sequence[int]) -> dict[int, str]:
        """Return a reason for each rank whose layout differs from the majority's. Earlier ranks win a tie."""
        layouts = {rank: layout for rank in ranks if (layout := self.layouts.get(rank)) is not None}
        counts = Counter(layout.digest for layout in layouts.values())
        if len(counts) < 2:
            return {}
        reference = max(layouts, key=lambda rank: counts[layouts[rank].digest])
        return {
            rank: f"its expert kernels are incompatible with those of rank {reference}: it has {layout.kernels}, and "
            f"rank {reference} has {layouts[reference].kernels}; {LAYOUT_MISMATCH_HINT}"
            for rank, layout in layouts.items()
            if layout.digest != layouts[reference].digest
        }

    def shares_state(self, rank: int, peers: Sequence[int]) -> bool:
        """Return True if all `peers`, or without any the last ones, have the state of `rank` outside their slots."""
        return (self._get_states(peers) or set(self.shared_states)) == self._get_states([rank])

    def remember_states(self, ranks: Sequence[int]) -> None:
        self.shared_states = tuple(sorted(self._get_states(ranks)))

    def _get_states(self, ranks: Sequence[int]) -> set[str]:
        return {"" if (layout := self.layouts.get(rank)) is None else layout.shared_state for rank in ranks}

    def safety(self, ranks: set[int]) -> int | None:
        """Return the expert safety of these ranks. It is cached: it takes milliseconds, and is read very often."""
        if (placement := self.placement) is None:
            return None
        holders = ranks & set(placement.ranks)
        key = self._safety_key
        if key[0] is not placement or key[1] is not self.host_copies or key[2] != holders:
            self._safety = expert_safety(placement.restricted(holders), self.host_copies, self.nodes) if holders else -1
            self._safety_key = placement, self.host_copies, holders
        return self._safety

    def copies_on(self, node: str) -> frozenset[tuple[int, int]]:
        """Return the (layer, expert) pairs in a node's host memory."""
        return self.host_copies.get(node, frozenset())

    def set_copies(self, node: str, experts: Iterable[tuple[int, int]]) -> None:
        by_node = {**self.host_copies, node: frozenset(experts)}
        self.host_copies = {name: copies for name, copies in by_node.items() if copies}

    def forget_copies(self, node: str, experts: Iterable[tuple[int, int]]) -> None:
        if gone := self.copies_on(node).intersection(experts):
            self.set_copies(node, self.copies_on(node) - gone)

    def are_valid_slots(self, slots: Iterable[tuple[int, int]]) -> bool:
        return all(0 <= layer < (self.layers or 0) and 0 <= slot < self._num_slots for layer, slot in slots)

    def mark_damaged(self, rank: int, slots: Iterable[tuple[int, int]]) -> None:
        self.damaged.setdefault(rank, set()).update(slots)

    def reported_placement(self, ranks: tuple[int, ...]) -> Placement:
        ids = chain.from_iterable(chain.from_iterable(map(self.expert_maps.__getitem__, ranks)))
        table = np.fromiter(ids, np.int64).reshape(len(ranks), -1, self._num_slots)
        return Placement(self._num_experts, dict(zip(ranks, table, strict=True)))

    def update_expert_map(self, record: RankRecord, expert_map: ExpertMap) -> None:
        """Record the new expert map of a serving rank."""
        if self.placement is None or record.rank not in self.placement.ranks or self.check_expert_map(expert_map):
            return
        self.placement = self.placement.with_expert_maps({record.rank: np.array(expert_map)})
