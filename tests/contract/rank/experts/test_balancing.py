"""What a rank does when it is time to balance. It stands for the whole group, and nothing is sent."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from vllm.config import EPLBConfig, ParallelConfig

from elastic_daemon.placement import balancedness, initial, missing
from elastic_daemon.placement.model import placement_from_table
from elastic_daemon.rank.experts import eplb

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

LAYERS, EXPERTS, RANKS, SLOTS = 6, 16, 6, 6
HOSTS = [0, 0, 0, 1, 1, 1]
FIRST = initial(EXPERTS, LAYERS, range(RANKS), SLOTS, dict(enumerate(map(str, HOSTS)))).physical_to_logical()
WINDOW = 2 * eplb.LOAD_WINDOW_CHUNK_STEPS + 1
OF_A_STEP = np.random.default_rng(0).zipf(1.5, (LAYERS, EXPERTS)).clip(max=50)


@pytest.fixture
def rank(monkeypatch):
    group = SimpleNamespace(
        world_size=RANKS,
        hierarchical=SimpleNamespace(hosts=HOSTS),
        device_group=SimpleNamespace(rank=lambda: 0, synchronize=lambda: None),
    )
    monkeypatch.setattr(eplb, "get_ep_group", lambda: group)
    monkeypatch.setattr(eplb, "get_dp_group", lambda: group)
    return Rank


class Rank(eplb.ElasticEplbState):
    def __init__(self, **config):
        super().__init__(ParallelConfig(), torch.device("cpu"))
        self.parallel_config.eplb_config = EPLBConfig(**config)
        self.told = []
        self.on_load = lambda load, _: self.told.append(load)
        self.model_states["model"] = self.state = SimpleNamespace(
            model=SimpleNamespace(num_moe_layers=LAYERS, num_logical_experts=EXPERTS),
            physical_to_logical_map=torch.full(FIRST.shape, -1),
            logical_to_physical_map=torch.full((LAYERS, EXPERTS, RANKS), -1),
            logical_replica_count=torch.zeros((LAYERS, EXPERTS), dtype=torch.int64),
            last_expert_load=torch.ones((LAYERS, EXPERTS), dtype=torch.int64),
            expert_load_pass_buffer=torch.zeros(FIRST.shape, dtype=torch.int32),
            expert_load_window=torch.zeros((WINDOW, *FIRST.shape), dtype=torch.int32),
        )
        self.reset_placement(None, None, FIRST)

    def _allreduce_list(self, tensors):
        return tensors

    def move_layers(self, layers):
        self._pending_move.routes.commit(self.state, layers[0])
        return eplb.MoveResult(1, 0)

    def count(self, turns):
        """Returns of how many windows each load was that it told of."""
        self.told.clear()
        for _ in range(turns):
            self.state.expert_load_window.zero_()
            slots = self.state.logical_to_physical_map[:, :, 0]
            self.state.expert_load_window[:, torch.arange(LAYERS)[:, None], slots] = torch.tensor(OF_A_STEP).int()
            self.rearrange()
        windows = [int(load.sum() // (WINDOW * OF_A_STEP.sum())) for load in self.told]
        assert all((load == number * WINDOW * OF_A_STEP).all() for load, number in zip(self.told, windows, strict=True))
        return windows


def test_few_tokens_are_added_up_and_each_epoch_begins_anew(rank):
    one = rank()
    assert one.count(9) == [1, 2, 4]
    one.reset_placement(None, None, FIRST)
    assert one.count(3) == [1, 2], "as a rank that has just joined"


def test_a_new_group_goes_on_from_the_load_that_it_is_told(rank):
    old, new = rank(), rank()
    old.count(5)
    unknown = new.state.logical_replica_count.clone()
    for one in (old, new):
        one.reset_placement(None, None, FIRST, (2 * WINDOW * OF_A_STEP).tolist())
    assert torch.equal(old.state.logical_to_physical_map, new.state.logical_to_physical_map)
    assert new.state.logical_replica_count.sum() > unknown.sum(), "hot experts are shared"
    assert old.count(4) == new.count(4) == [4]


def test_a_rank_that_has_become_idle_brings_no_tokens(rank):
    one = rank()
    one.count(1)
    for _ in range(3):
        one.rearrange()
    assert len(one.told) == 1


def test_who_asks_for_a_shorter_interval_gets_it(rank):
    assert rank(step_interval=2999).count(3) == [1, 1, 1]


def test_balancing_within_a_step_leaves_a_copy_of_each_expert_on_each_host(rank):
    one = rank(use_async=False)
    assert one.count(1) == [1]
    before, after = (
        placement_from_table(table, EXPERTS, RANKS) for table in (FIRST, one.state.physical_to_logical_map.numpy())
    )
    assert balancedness(after, OF_A_STEP) > balancedness(before, OF_A_STEP)
    assert missing(after.without((0, 1, 2))) == missing(after.without((3, 4, 5))) == ()
