"""FlashInfer's TRTLLM kernels for Blackwell get valid arguments. vLLM's code runs up to the FlashInfer call."""

import sys
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import torch
from vllm.config import set_current_vllm_config
from vllm.model_executor.layers.fused_moe import config as moe
from vllm.model_executor.layers.fused_moe.activation import MoEActivation
from vllm.model_executor.layers.fused_moe.experts.trtllm_fp8_moe import TrtLlmFp8ExpertsModular
from vllm.model_executor.layers.fused_moe.experts.trtllm_nvfp4_moe import TrtLlmNvFp4ExpertsModular
from vllm.platforms import current_platform

from elastic_daemon.rank.experts.kernel_view import ExpertIdRange, KernelIdMapper
from elastic_daemon.rank.experts.verify import _run_expert
from tests.contract.models.moe_configs import made_for

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

BLOCK = 128


def make_layer(config, experts, compute=None, **attrs):
    kernel = SimpleNamespace(fused_experts=experts, impl=SimpleNamespace(_fused_experts=compute))
    return SimpleNamespace(
        moe_config=config,
        quant_method=SimpleNamespace(moe_kernel=kernel),
        parameters=lambda: iter([torch.empty(0)]),
        **attrs,
    )


def wrap(layer):
    with set_current_vllm_config(SimpleNamespace(scheduler_config=SimpleNamespace(max_num_batched_tokens=256))):
        return KernelIdMapper.for_layer(layer)


@pytest.fixture
def launch(monkeypatch):
    flashinfer = MagicMock()
    monkeypatch.setitem(sys.modules, "flashinfer", flashinfer)
    monkeypatch.setitem(sys.modules, "flashinfer.fused_moe", flashinfer.fused_moe)
    monkeypatch.setattr(torch.accelerator, "current_device_index", lambda: 0)
    return flashinfer.fused_moe.trtllm_fp8_block_scale_routed_moe


@pytest.mark.parametrize(("group_size", "slots", "num_ids"), [(7, 37, 260), (8, 37, 296), (3, 86, 260)])
def test_fp8_kernel_gets_multiple_of_four_ids(launch, group_size, slots, num_ids):
    config, scale = made_for(group_size - 1, group_size, slots, BLOCK, BLOCK), torch.ones(1, 1)
    experts = TrtLlmFp8ExpertsModular(config, moe.fp8_w8a8_moe_quant_config(scale, scale, block_shape=[BLOCK, BLOCK]))

    def compute(topk_ids, global_num_experts, expert_map):
        tokens = torch.empty(1, BLOCK, dtype=current_platform.fp8_dtype())
        routing = torch.ones(1, 2), topk_ids, MoEActivation.SILU, global_num_experts, expert_map
        experts.apply(None, tokens, None, None, *routing, scale, None, None, None, None, False)

    def step(id_range):
        """Run a token that selects this rank's last expert and the next rank's first."""
        ids = torch.tensor([[id_range.local_ids.stop - 1, id_range.next_range.first]], dtype=torch.int32)
        kernel = layer.quant_method.moe_kernel.impl
        kernel._fused_experts(topk_ids=ids, global_num_experts=id_range.num_physical, expert_map=None)
        kwargs = launch.call_args.kwargs
        local, foreign = (kwargs["topk_ids"][0][0] - kwargs["local_expert_offset"]).tolist()
        return kwargs["num_experts"], local, 0 <= foreign < slots

    layer = make_layer(config, experts, compute)
    wrap(layer)
    assert step(ExpertIdRange.from_layer(layer)) == (num_ids, slots - 1, False)
    for size in (group_size - 1, group_size + 1):
        id_range = ExpertIdRange(0, slots, size * slots)
        KernelIdMapper.for_layer(layer).set_range(id_range)
        assert step(id_range) == (num_ids, slots - 1, False)


def test_other_kernels_get_no_padding():
    layer = make_layer(made_for(0, 7, 37, BLOCK, BLOCK), object(), dict)
    assert wrap(layer)(topk_ids=[], global_num_experts=259)["global_num_experts"] == 259


def test_verification_input_matches_padded_hidden_size():
    config = made_for(0, 1, 8, 3072, BLOCK)
    experts = TrtLlmNvFp4ExpertsModular.__new__(TrtLlmNvFp4ExpertsModular)  # its constructor needs a GPU
    experts.hidden_dim, experts.per_token_activation = config.hidden_dim, False

    def forward(hidden, _weights, _ids):
        packed = hidden.shape[1] // 2
        *_, output = experts.workspace_shapes(len(hidden), BLOCK, packed, 2, 8, 8, None, MoEActivation.SILU)
        return torch.zeros(output)

    layer = make_layer(config, experts, hidden_size=2880, top_k=2, forward_modular=forward)
    assert _run_expert(SimpleNamespace(first_physical_id=0), layer, 0).shape[1] == 3072
