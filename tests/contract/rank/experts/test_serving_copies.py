"""vLLM's routing tables send tokens only to the chosen replicas of each expert."""

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from vllm.config import ParallelConfig

from elastic_daemon.rank.experts import eplb
from elastic_daemon.rank.experts.eplb import ElasticEplbState

pytestmark = pytest.mark.contract

EXPERTS, RANKS, LAYERS = 4, 2, 2
FULLY_REPLICATED = np.tile(np.arange(EXPERTS), (LAYERS, RANKS))


@pytest.fixture
def state(monkeypatch: pytest.MonkeyPatch) -> Any:
    """The EPLB state of a model whose two ranks each hold all experts."""
    monkeypatch.setattr(eplb, "get_ep_group", lambda: SimpleNamespace(world_size=RANKS))
    table = torch.full((LAYERS, EXPERTS * RANKS), -1)
    return SimpleNamespace(
        physical_to_logical_map=table,
        physical_to_logical_map_buffer=table,
        logical_to_physical_map=torch.full((LAYERS, EXPERTS, EXPERTS + 1), -1),
        logical_replica_count=torch.zeros((LAYERS, EXPERTS), dtype=torch.int64),
        last_expert_load=torch.ones((LAYERS, EXPERTS), dtype=torch.int64),
    )


def routed_slots(state: Any, layer: int = 0) -> list[list[int]]:
    """Return the physical experts that may get each logical expert's tokens."""
    counts = state.logical_replica_count[layer].tolist()
    return [slots[:count] for slots, count in zip(state.logical_to_physical_map[layer].tolist(), counts, strict=True)]


def test_one_replica_serves_unless_expert_is_hot(state: Any) -> None:
    eplb._RoutingTables.build(state, FULLY_REPLICATED).commit(state)
    assert [len(slots) for slots in routed_slots(state)] == [1] * EXPERTS
    assert sorted(slot // EXPERTS for (slot,) in routed_slots(state)) == [0, 0, 1, 1], "each rank computes half of them"
    state.last_expert_load = torch.tensor([[900, 1, 1, 1], [1, 1, 1, 1]])
    eplb._RoutingTables.build(state, FULLY_REPLICATED).commit(state)
    assert routed_slots(state)[0] == [0, EXPERTS]
    assert [len(slots) for layer in range(LAYERS) for slots in routed_slots(state, layer)] == [2, 1, 1, 1, 1, 1, 1, 1]
    state.last_expert_load = torch.ones((LAYERS, EXPERTS), dtype=torch.int64)
    eplb._RoutingTables.build(state, FULLY_REPLICATED).commit(state, 1)
    assert [len(slots) for slots in routed_slots(state)] == [2, 1, 1, 1], "committing layer 1 leaves layer 0 unchanged"


def test_routes_of_new_group_ignore_local_load_history(state: Any) -> None:
    """Survivors know the previous group's load and new ranks do not, but all must choose the same replicas."""
    state.expert_load_pass_buffer = state.expert_load_window = torch.ones(1)
    eplb_state = ElasticEplbState(ParallelConfig(), torch.device("cpu"))
    eplb_state.model_states["model"] = state
    routes = []
    for load in (torch.ones((LAYERS, EXPERTS), dtype=torch.int64), torch.tensor([[900, 1, 1, 1], [1, 1, 7, 1]])):
        with torch.inference_mode():  # as in a step
            state.last_expert_load = load.clone()
        eplb_state.reset_placement(SimpleNamespace(), SimpleNamespace(), FULLY_REPLICATED)  # type: ignore[arg-type]
        routes.append([routed_slots(state, layer) for layer in range(LAYERS)])
    assert routes[0] == routes[1]
