"""Expert placement: which rank holds which expert, and the loads that restore coverage, redundancy and balance.

All functions are pure and deterministic, so every process computes the same plan from the same input.

Shapes use E for experts per layer, N for ranks, and S for *slots* per rank and layer. A slot holds an expert id or
`EMPTY`. Rank ids need not be contiguous (survivors may be 0, 2, 5). A rank's *dense index* is its position among them,
which is its rank in the communicator, and a physical expert id is dense index * S + slot. An expert's *copies* are
counted in distinct ranks, because a second copy on the same rank is lost along with the first.
"""

from elastic_daemon.controller.placement.balance import balancedness
from elastic_daemon.controller.placement.initial_placement import initial, initial_light
from elastic_daemon.controller.placement.model import (
    EMPTY,
    HostCopies,
    Hosts,
    IntArray,
    Load,
    NodeCopies,
    NotEnoughSlots,
    Placement,
    PlacementError,
    RepairPlan,
    SlotLoad,
    Source,
    copies,
    evenly_shared,
    expert_safety,
    minimum_ranks,
    missing,
    single_copies,
    slots_per_rank,
    survivable_losses,
)
from elastic_daemon.controller.placement.moves import evacuate, rebalance, reload_slots, repair, respread

__all__ = [
    "EMPTY",
    "HostCopies",
    "Hosts",
    "IntArray",
    "Load",
    "NodeCopies",
    "NotEnoughSlots",
    "Placement",
    "PlacementError",
    "RepairPlan",
    "SlotLoad",
    "Source",
    "balancedness",
    "copies",
    "evacuate",
    "evenly_shared",
    "expert_safety",
    "initial",
    "initial_light",
    "minimum_ranks",
    "missing",
    "rebalance",
    "reload_slots",
    "repair",
    "respread",
    "single_copies",
    "slots_per_rank",
    "survivable_losses",
]
