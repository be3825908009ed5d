"""FlashInfer's TRTLLM kernels, of Blackwell, get what they insist on. vLLM's code runs up to the call of FlashInfer."""

import sys
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import torch
from vllm.model_executor.layers.fused_moe import config as moe
from vllm.model_executor.layers.fused_moe.activation import MoEActivation
from vllm.model_executor.layers.fused_moe.experts.trtllm_fp8_moe import TrtLlmFp8ExpertsModular
from vllm.model_executor.layers.fused_moe.experts.trtllm_nvfp4_moe import TrtLlmNvFp4ExpertsModular
from vllm.platforms import current_platform

from elastic_daemon.rank.experts.kernel_view import ExpertIdRange, KernelIdMapper, wrap_kernels_early
from elastic_daemon.rank.experts.verify import _run_expert
from tests.contract.models.moe_configs import made_for

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

BLOCK = 128


def layer_of(config, experts, compute=None, **more):
    kernel = SimpleNamespace(fused_experts=experts, impl=SimpleNamespace(_fused_experts=compute))
    return SimpleNamespace(
        moe_config=config,
        quant_method=SimpleNamespace(moe_kernel=kernel),
        parameters=lambda: iter([torch.empty(0)]),
        **more,
    )


@pytest.fixture
def launch(monkeypatch):
    flashinfer = MagicMock()
    monkeypatch.setitem(sys.modules, "flashinfer", flashinfer)
    monkeypatch.setitem(sys.modules, "flashinfer.fused_moe", flashinfer.fused_moe)
    monkeypatch.setattr(torch.accelerator, "current_device_index", lambda: 0)
    return flashinfer.fused_moe.trtllm_fp8_block_scale_routed_moe


@pytest.mark.parametrize(("members", "slots", "told"), [(7, 37, 260), (8, 37, 296), (3, 86, 260)])
def test_that_for_fp8_is_told_a_number_of_ids_that_four_divides(launch, members, slots, told):
    config, scale = made_for(members - 1, members, slots, BLOCK, BLOCK), torch.ones(1, 1)
    experts = TrtLlmFp8ExpertsModular(config, moe.fp8_w8a8_moe_quant_config(scale, scale, block_shape=[BLOCK, BLOCK]))

    def compute(topk_ids, global_num_experts, expert_map):
        tokens = torch.empty(1, BLOCK, dtype=current_platform.fp8_dtype())
        routing = torch.ones(1, 2), topk_ids, MoEActivation.SILU, global_num_experts, expert_map
        experts.apply(None, tokens, None, None, *routing, scale, None, None, None, None, False)

    def step(place):
        """Of a token that chooses this rank's last expert, and the first one of the next rank."""
        ids = torch.tensor([[place.local_ids.stop - 1, place.next_range.first]], dtype=torch.int32)
        kernel = layer.quant_method.moe_kernel.impl
        kernel._fused_experts(topk_ids=ids, global_num_experts=place.num_physical, expert_map=None)
        given = launch.call_args.kwargs
        own, foreign = (given["topk_ids"][0][0] - given["local_expert_offset"]).tolist()
        return given["num_experts"], own, 0 <= foreign < slots

    layer = layer_of(config, experts, compute)
    wrap_kernels_early([layer])
    assert step(ExpertIdRange.from_layer(layer)) == (told, slots - 1, False)
    for size in (members - 1, members + 1):
        place = ExpertIdRange(0, slots, size * slots)
        KernelIdMapper.for_layer(layer).set_range(place)
        assert step(place) == (told, slots - 1, False)


def test_other_kernels_are_left_alone():
    layer = layer_of(made_for(0, 7, 37, BLOCK, BLOCK), object(), dict)
    wrap_kernels_early([layer])
    assert layer.quant_method.moe_kernel.impl._fused_experts is dict
    assert KernelIdMapper.for_layer(layer)(topk_ids=None, global_num_experts=259)["global_num_experts"] == 259


def test_the_proof_has_tokens_as_wide_as_weights_that_were_padded_after_loading():
    config = made_for(0, 1, 8, 3072, BLOCK)
    experts = TrtLlmNvFp4ExpertsModular.__new__(TrtLlmNvFp4ExpertsModular)  # its constructor needs a GPU
    experts.hidden_dim, experts.per_token_activation = config.hidden_dim, False

    def forward(hidden, _weights, _ids):
        packed = hidden.shape[1] // 2
        *_, output = experts.workspace_shapes(len(hidden), BLOCK, packed, 2, 8, 8, None, MoEActivation.SILU)
        return torch.zeros(output)

    layer = layer_of(config, experts, hidden_size=2880, top_k=2, forward_modular=forward)
    assert _run_expert(SimpleNamespace(first_physical_id=0), layer, 0).shape[1] == 3072
