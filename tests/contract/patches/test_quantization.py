"""The patches of quantized MoE kernels, each against vLLM's own behavior. Only the calls to a GPU are replaced."""

from types import SimpleNamespace

import pytest
import torch
from vllm import _custom_ops as ops
from vllm.model_executor.layers.fused_moe.activation import MoEActivation
from vllm.model_executor.layers.fused_moe.config import FusedMoEParallelConfig, RoutingMethodType
from vllm.model_executor.layers.fused_moe.experts import gpt_oss_triton_kernels_moe as oai
from vllm.model_executor.layers.fused_moe.oracle import nvfp4
from vllm.model_executor.layers.fused_moe.oracle.fp8 import Fp8MoeBackend
from vllm.model_executor.layers.quantization import fp8
from vllm.model_executor.layers.quantization.utils.quant_utils import kMxfp4Static

from elastic_daemon.patches import quantization

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm, pytest.mark.usefixtures("undo_patches")]

WIDTH = 128


@pytest.mark.parametrize("kernel", [oai.OAITritonExperts, oai.OAITritonMxfp4ExpertsMonolithic])
def test_kernels_with_hidden_weights_decline_gpt_oss(kernel, monkeypatch):
    monkeypatch.setattr(kernel, "_supports_current_device", staticmethod(lambda: True))
    config = SimpleNamespace(
        is_act_and_mul=True,
        activation=MoEActivation.SWIGLUOAI,
        moe_parallel_config=FusedMoEParallelConfig.make_no_parallel(),
        has_hash_routing=False,
        routing_method=RoutingMethodType.Renormalize,
        router_logits_dtype=torch.bfloat16,
        hidden_dim=WIDTH,
        is_lora_enabled=False,
        has_bias=False,
        require_decomposed_backend=False,
        require_partial_expert_execution=False,
        require_routing_replay_capture=False,
    )
    arguments = (kernel, config, kMxfp4Static, None, kernel.activation_format())
    assert kernel.is_supported_config(*arguments) == (True, None), "vLLM no longer needs the patch"
    quantization.install()
    assert not kernel.is_supported_config(*arguments)[0]


def prepare_for_marlin(*scales):
    """Return the bytes of each expert's tensors, in a layer that has an expert for each block scale."""
    count, tensors = len(scales), {}
    for name, rows in (("w13", 2 * WIDTH), ("w2", WIDTH)):
        blocks = torch.tensor(scales).view(count, 1, 1).repeat(1, rows, WIDTH // 16)
        tensors[name] = blocks.repeat(1, 1, 8).to(torch.uint8)
        tensors |= {f"{name}_scale": blocks.to(torch.float8_e4m3fn), f"{name}_scale_2": torch.ones(count)}
    layer = SimpleNamespace(
        num_experts=count, hidden_size=WIDTH, intermediate_size_per_partition=WIDTH, params_dtype=torch.bfloat16
    )
    prepared = nvfp4.prepare_nvfp4_moe_layer_for_marlin(layer=layer, is_act_and_mul=True, **tensors)
    assert layer.num_experts == count
    return [[part[row].flatten().view(torch.uint8).numpy().tobytes() for part in prepared] for row in range(count)]


def test_nvfp4_expert_does_not_depend_on_its_neighbors(monkeypatch):
    monkeypatch.setattr(ops, "gptq_marlin_repack", lambda b_q_weight, **_: b_q_weight)
    alone = prepare_for_marlin(1.0) + prepare_for_marlin(64.0)
    assert prepare_for_marlin(1.0, 64.0) != alone, "vLLM no longer needs the patch"
    quantization.install()
    assert prepare_for_marlin(1.0, 64.0) == alone


def make_fp8_config(backend=Fp8MoeBackend.TRITON, **options):
    layer = SimpleNamespace(w13_weight=torch.empty(2, 4, 3), w2_weight=torch.empty(2, 3, 2))
    scales = {"w1_scale": torch.tensor([1.0, 2.0]), "w2_scale": torch.tensor([3.0, 4.0])}
    arguments = scales | {"a1_scale": None, "a2_scale": None} | options
    return fp8.make_fp8_moe_quant_config(fp8_backend=backend, layer=layer, **arguments)


def test_dynamic_fp8_gets_a_scale_for_each_token_and_keeps_those_of_the_weights():
    assert not make_fp8_config().per_act_token_quant, "vLLM no longer needs the patch"
    quantization.install()
    config = make_fp8_config()
    assert config.per_act_token_quant
    assert config.w1_scale.tolist() == [[[1.0]] * 4, [[2.0]] * 4]
    assert config.w2_scale.tolist() == [[[3.0]] * 3, [[4.0]] * 3]


@pytest.mark.parametrize(
    "options", [{"a1_scale": torch.ones(())}, {"block_shape": [128, 128]}, {"backend": Fp8MoeBackend.MARLIN}]
)
def test_other_fp8_schemes_are_unchanged(options):
    quantization.install()
    config = make_fp8_config(**options)
    assert not config.per_act_token_quant and config.w1_scale.tolist() == [1.0, 2.0]
