"""Tokens go to the copies of an expert that are to serve: in vLLM's own tables."""

from __future__ import annotations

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
EVERYWHERE = np.tile(np.arange(EXPERTS), (LAYERS, RANKS))


@pytest.fixture
def state(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Of one model, whose two ranks hold all experts."""
    monkeypatch.setattr(eplb, "get_ep_group", lambda: SimpleNamespace(world_size=RANKS))
    table = torch.full((LAYERS, EXPERTS * RANKS), -1)
    return SimpleNamespace(
        physical_to_logical_map=table,
        physical_to_logical_map_buffer=table,
        logical_to_physical_map=torch.full((LAYERS, EXPERTS, EXPERTS + 1), -1),
        logical_replica_count=torch.zeros((LAYERS, EXPERTS), dtype=torch.int64),
        last_expert_load=torch.ones((LAYERS, EXPERTS), dtype=torch.int64),
    )


def served(state: Any, layer: int = 0) -> list[list[int]]:
    """Where the tokens of each expert may go."""
    counts = state.logical_replica_count[layer].tolist()
    return [slots[:count] for slots, count in zip(state.logical_to_physical_map[layer].tolist(), counts, strict=True)]


def test_one_copy_serves_unless_an_expert_is_hot(state: Any) -> None:
    eplb._RoutingTables.build(state, EVERYWHERE).commit(state)
    assert [len(slots) for slots in served(state)] == [1] * EXPERTS
    assert sorted(slot // EXPERTS for (slot,) in served(state)) == [0, 0, 1, 1], "each rank computes half of them"
    state.last_expert_load = torch.tensor([[900, 1, 1, 1], [1, 1, 1, 1]])
    eplb._RoutingTables.build(state, EVERYWHERE).commit(state)
    assert served(state)[0] == [0, EXPERTS]
    assert [len(slots) for layer in range(LAYERS) for slots in served(state, layer)] == [2, 1, 1, 1, 1, 1, 1, 1]
    state.last_expert_load = torch.ones((LAYERS, EXPERTS), dtype=torch.int64)
    eplb._RoutingTables.build(state, EVERYWHERE).commit(state, 1)
    assert [len(slots) for slots in served(state)] == [2, 1, 1, 1], "another layer's"


def test_ranks_of_a_new_group_send_tokens_to_the_same_copies(state: Any) -> None:
    """Some were in the last group and know its load, which a new one does not."""
    state.expert_load_pass_buffer = state.expert_load_window = torch.ones(1)
    balancing = ElasticEplbState(ParallelConfig(), torch.device("cpu"))
    balancing.model_states["model"] = state
    found = []
    for load in (torch.ones((LAYERS, EXPERTS), dtype=torch.int64), torch.tensor([[900, 1, 1, 1], [1, 1, 7, 1]])):
        with torch.inference_mode():  # as in a step
            state.last_expert_load = load.clone()
        balancing.reset_placement(SimpleNamespace(), SimpleNamespace(), EVERYWHERE)  # type: ignore[arg-type]
        found.append([served(state, layer) for layer in range(LAYERS)])
    assert found[0] == found[1]
