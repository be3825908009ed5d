"""Kernels that sort tokens by expert have memory for that in any group. vLLM's code runs up to the sort on the GPU."""

import weakref
from types import SimpleNamespace

import pytest
import torch
from vllm.config import set_current_vllm_config
from vllm.model_executor.layers.fused_moe import config as moe
from vllm.model_executor.layers.fused_moe.activation import MoEActivation
from vllm.model_executor.layers.fused_moe.experts import cutlass_moe, fused_humming_moe
from vllm.model_executor.layers.fused_moe.experts.triton_cutlass_moe import TritonOrCutlassExperts
from vllm.model_executor.layers.fused_moe.moe_permute_unpermute import MoEPermuteScratch
from vllm.v1.worker import workspace as of_vllm

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.experts.kernel_view import ExpertIdRange, KernelIdMapper
from elastic_daemon.rank.worker.workspace import ElasticWorkspace
from tests.contract.models.moe_configs import made_for

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

WIDTH, MOST_TOKENS = 16, 32
FP8 = torch.float8_e4m3fn


class Sorts(Exception):
    """In place of the sort: the ids, their map, and how many there are said to be."""


def permute(_tokens, ids, _rows, slots, count, *_):
    raise Sorts(ids, slots, count)


def scatter(ids, _rows, slots, count, *_):
    raise Sorts(ids, slots, count)


@pytest.fixture(autouse=True)
def manager(monkeypatch):
    on_gpu = SimpleNamespace(
        moe_permute_unpermute_supported=lambda: True,
        moe_permute_sort_workspace_size=lambda rows, ids: rows,
        moe_permute_with_scratch=permute,
        moe_prepare_scatter=scatter,
    )
    monkeypatch.setattr(torch.ops, "_moe_C", on_gpu, raising=False)
    manager = of_vllm.WorkspaceManager(torch.device("cpu"))
    monkeypatch.setattr(of_vllm, "_manager", manager)
    return manager


def fp8(config, kind=cutlass_moe.CutlassExpertsFp8):
    scale = torch.ones(config.num_local_experts)
    weights = torch.empty(len(scale), 2 * WIDTH, WIDTH, dtype=FP8), torch.empty(len(scale), WIDTH, WIDTH, dtype=FP8)
    return kind(config, moe.fp8_w8a8_moe_quant_config(scale, scale)), weights, torch.ones(1)


def fp8_or_triton(config):
    return fp8(config, TritonOrCutlassExperts)


def four_bits(config):
    slots = config.num_local_experts
    groups, channels = torch.empty(slots, dtype=FP8), torch.ones(slots)
    scales = moe.int4_w4afp8_moe_quant_config(groups, groups, channels, channels, True, True)
    weights = [torch.empty(slots, rows, WIDTH // 8, dtype=torch.int32) for rows in (2 * WIDTH, WIDTH)]
    return cutlass_moe.CutlassExpertsW4A8Fp8(config, scales, None, None, 128), weights, torch.ones(1)


def humming(config, kind=fused_humming_moe.HummingGroupedExperts):
    """Without its constructor, which needs a GPU."""
    experts = kind.__new__(kind)
    experts.moe_config, experts.num_experts = config, config.num_local_experts
    experts.estimate_local_valid_shape_m = len
    experts.prepare_buffers = lambda room, *_: {"quanted_gate_up_input": torch.empty(len(room), WIDTH, dtype=FP8)}
    return experts, (None, None), None


def humming_quantized(config):
    return *humming(config)[:2], torch.ones(1)


KERNELS = [fp8, fp8_or_triton, four_bits, humming, humming_quantized]


class Layer:
    """Of the first of `members`, as far as a view looks at it."""

    def __init__(self, make, members, slots, max_ranks=4):
        self.moe_config = made_for(0, members, slots, WIDTH, WIDTH)
        self.experts, self._weights, self._scale = make(self.moe_config)
        kernel = SimpleNamespace(fused_experts=self.experts, impl=SimpleNamespace(_fused_experts=self._apply))
        self.quant_method = SimpleNamespace(moe_kernel=kernel)
        config = SimpleNamespace(parallel_config=SimpleNamespace(elastic_ep_max_dp_size=max_ranks))
        with set_current_vllm_config(config):
            self.view = KernelIdMapper.for_layer(self)

    def parameters(self):
        yield torch.empty(0)

    def _apply(self, topk_ids, global_num_experts, expert_map):
        tokens = torch.empty(len(topk_ids), WIDTH, dtype=FP8)
        room = torch.empty(topk_ids.numel(), 2 * WIDTH, dtype=torch.bfloat16)
        routing = None, topk_ids, MoEActivation.SILU, global_num_experts, expert_map
        self.experts.apply(None, tokens, *self._weights, *routing, self._scale, None, room, room, None, False)

    def step(self, position, members):
        """The largest one, in which each token chooses the last expert of the first rank and that of the last.
        Returns their slots."""
        slots = self.moe_config.num_local_experts
        place = ExpertIdRange(position * slots, slots, members * slots)
        self.view.set_range(place)
        own_map = torch.full((place.num_physical,), -1, dtype=torch.int32)
        own_map[place.local_ids] = torch.arange(slots)
        chosen = torch.tensor([[slots - 1, place.num_physical - 1]] * members * MOST_TOKENS, dtype=torch.int32)
        with pytest.raises(Sorts) as sort:
            self.view(
                topk_ids=chosen, global_num_experts=place.num_physical, expert_map=own_map if members > 1 else None
            )
        ids, told, count = sort.value.args
        assert ids.max() < count and (told is None or len(told) == count), "the GPU would read past the map"
        return (ids if told is None else told[ids])[0].tolist()


def kept(manager):
    (indices,) = (one for one in manager._persistent_resources[0].values() if isinstance(one, MoEPermuteScratch))
    return indices


@pytest.mark.parametrize("make", KERNELS)
def test_the_memory_grows_with_the_group_and_what_graphs_use_stays(manager, make):
    layer = Layer(make, 2, 8)
    layer.step(0, 2)
    manager.lock()
    first, workspace = weakref.ref(kept(manager).permuted_idx), ElasticWorkspace(manager, 2)
    for members in (3, 5, 4):
        workspace.reserve(members)
        assert layer.step(0, members) == [7, -1]
    assert manager.is_locked()
    assert first() is not None


def test_without_memory_the_group_before_can_go_on(manager, monkeypatch):
    def full(*_):
        raise torch.OutOfMemoryError

    layer = Layer(fp8, 2, 8)
    layer.step(0, 2)
    manager.lock()
    first, workspace = kept(manager), ElasticWorkspace(manager, 2)
    monkeypatch.setattr(torch.ops._moe_C, "moe_permute_sort_workspace_size", full)
    with pytest.raises(PeerLost, match="tokens of 3 ranks"):
        workspace.reserve(3)
    assert manager.is_locked() and kept(manager) is first
    assert layer.step(1, 2) == [-1, 7]


@pytest.mark.parametrize("make", KERNELS)
@pytest.mark.parametrize(("slots", "warmed_up_for"), [(8, 1), (512, 1), (512, 2)])
def test_a_kernel_that_was_made_for_one_rank_serves_in_any_group(manager, make, slots, warmed_up_for):
    layer, last = Layer(make, 1, slots), slots - 1
    layer.step(0, warmed_up_for)
    manager.lock()
    ElasticWorkspace(manager, warmed_up_for).reserve(3)
    assert [layer.step(position, 3) for position in range(3)] == [[last, -1], [-1, -1], [-1, last]]
    assert layer.step(0, 1) == [last, last]
    assert layer.moe_config.num_experts == slots


def test_no_ids_are_translated_for_a_lone_rank_that_can_do_without():
    indexed = Layer(lambda config: humming(config, fused_humming_moe.HummingIndexedExperts), 1, 8)
    assert indexed.view.num_kernel_ids == Layer(fp8, 1, 8, max_ranks=1).view.num_kernel_ids == 8
