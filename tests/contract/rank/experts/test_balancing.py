"""Periodic rebalancing, on one rank that simulates the whole group and transfers nothing."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from vllm.config import EPLBConfig, ParallelConfig

from elastic_daemon.controller.placement import balancedness, initial, missing
from elastic_daemon.controller.placement.model import placement_from_table
from elastic_daemon.rank.experts import eplb

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

LAYERS, EXPERTS, RANKS, SLOTS = 6, 16, 6, 6
NODES = [0, 0, 0, 1, 1, 1]
INITIAL = initial(EXPERTS, LAYERS, range(RANKS), SLOTS, dict(enumerate(map(str, NODES)))).physical_to_logical()
WINDOW = 2 * eplb.LOAD_WINDOW_CHUNK_STEPS + 1
STEP_LOAD = np.random.default_rng(0).zipf(1.5, (LAYERS, EXPERTS)).clip(max=50)


@pytest.fixture
def make_rank(monkeypatch):
    group = SimpleNamespace(
        world_size=RANKS,
        hierarchical=SimpleNamespace(nodes=NODES),
        device_group=SimpleNamespace(rank=lambda: 0, synchronize=lambda: None),
    )
    monkeypatch.setattr(eplb, "get_ep_group", lambda: group)
    monkeypatch.setattr(eplb, "get_dp_group", lambda: group)
    return FakeRank


class FakeRank(eplb.ElasticEplbState):
    def __init__(self, **config):
        super().__init__(ParallelConfig(), torch.device("cpu"))
        self.parallel_config.eplb_config = EPLBConfig(**config)
        self.reported_loads = []
        self.on_load = lambda load, _: self.reported_loads.append(load)
        self.model_states["model"] = self.state = SimpleNamespace(
            model=SimpleNamespace(num_moe_layers=LAYERS, num_logical_experts=EXPERTS),
            physical_to_logical_map=torch.full(INITIAL.shape, -1),
            logical_to_physical_map=torch.full((LAYERS, EXPERTS, RANKS), -1),
            logical_replica_count=torch.zeros((LAYERS, EXPERTS), dtype=torch.int64),
            last_expert_load=torch.ones((LAYERS, EXPERTS), dtype=torch.int64),
            expert_load_pass_buffer=torch.zeros(INITIAL.shape, dtype=torch.int32),
            expert_load_window=torch.zeros((WINDOW, *INITIAL.shape), dtype=torch.int32),
        )
        self.reset_placement(None, None, INITIAL)

    def _allreduce_list(self, tensors):
        return tensors

    def move_layers(self, layers):
        self._pending_move.routes.commit(self.state, layers[0])
        return eplb.MoveResult(1, 0)

    def run_intervals(self, num_intervals):
        """Run rebalancing intervals, and return how many load windows each reported load covers."""
        self.reported_loads.clear()
        for _ in range(num_intervals):
            self.state.expert_load_window.zero_()
            slots = self.state.logical_to_physical_map[:, :, 0]
            self.state.expert_load_window[:, torch.arange(LAYERS)[:, None], slots] = torch.tensor(STEP_LOAD).int()
            self.rearrange()
        windows = [int(load.sum() // (WINDOW * STEP_LOAD.sum())) for load in self.reported_loads]
        assert all(
            (load == number * WINDOW * STEP_LOAD).all()
            for load, number in zip(self.reported_loads, windows, strict=True)
        )
        return windows


def test_small_loads_accumulate_and_restart_in_each_epoch(make_rank):
    rank = make_rank()
    assert rank.run_intervals(9) == [1, 2, 4]
    rank.reset_placement(None, None, INITIAL)
    assert rank.run_intervals(3) == [1, 2], "like a rank that has just joined"


def test_new_group_starts_from_the_given_load(make_rank):
    old, new = make_rank(), make_rank()
    old.run_intervals(5)
    uniform_counts = new.state.logical_replica_count.clone()
    for rank in (old, new):
        rank.reset_placement(None, None, INITIAL, (2 * WINDOW * STEP_LOAD).tolist())
    assert torch.equal(old.state.logical_to_physical_map, new.state.logical_to_physical_map)
    assert new.state.logical_replica_count.sum() > uniform_counts.sum(), "hot experts use more replicas"
    assert old.run_intervals(4) == new.run_intervals(4) == [4]


def test_idle_rank_reports_no_stale_tokens(make_rank):
    rank = make_rank()
    rank.run_intervals(1)
    for _ in range(3):
        rank.rearrange()
    assert len(rank.reported_loads) == 1


def test_short_step_interval_disables_accumulation(make_rank):
    assert make_rank(step_interval=2999).run_intervals(3) == [1, 1, 1]


def test_synchronous_rebalance_keeps_every_expert_on_every_node(make_rank):
    rank = make_rank(use_async=False)
    assert rank.run_intervals(1) == [1]
    before, after = (
        placement_from_table(table, EXPERTS, RANKS) for table in (INITIAL, rank.state.physical_to_logical_map.numpy())
    )
    assert balancedness(after, STEP_LOAD) > balancedness(before, STEP_LOAD)
    assert missing(after.without((0, 1, 2))) == missing(after.without((3, 4, 5))) == ()
