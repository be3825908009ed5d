"""The patches of quantized MoE kernels. Stand-ins replace the vLLM functions that need a GPU."""

from types import SimpleNamespace

import pytest
import torch
from vllm.model_executor.layers.fused_moe.experts import gpt_oss_triton_kernels_moe as oai
from vllm.model_executor.layers.fused_moe.oracle import nvfp4
from vllm.model_executor.layers.quantization import fp8

from elastic_daemon.patches import quantization

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]


@pytest.fixture(autouse=True)
def patched(monkeypatch, undo_patches):
    def rescale_together(layer, w13, is_act_and_mul):
        assert len(w13) == layer.num_experts and is_act_and_mul
        return w13 / w13.max(), w13.max().repeat(len(w13))

    monkeypatch.setattr(nvfp4, "prepare_nvfp4_moe_layer_for_marlin", rescale_together)
    monkeypatch.setattr(fp8, "make_fp8_moe_quant_config", dict)
    quantization.install()


@pytest.mark.parametrize("kernel", [oai.OAITritonExperts, oai.OAITritonMxfp4ExpertsMonolithic])
def test_kernels_with_hidden_weights_are_never_selected(kernel):
    assert kernel._supports_parallel_config(None) is False


def test_each_nvfp4_expert_gets_its_own_factor():
    layer, w13 = SimpleNamespace(num_experts=2), torch.tensor([[1.0, 2.0], [2.0, 8.0]])
    weights, factors = nvfp4.prepare_nvfp4_moe_layer_for_marlin(layer=layer, w13=w13, is_act_and_mul=True)
    assert (weights.tolist(), factors.tolist(), layer.num_experts) == ([[0.5, 1], [0.25, 1]], [2, 8], 2)


@pytest.mark.parametrize(
    ("backend", "options", "per_token"),
    [
        ("TRITON", {}, True),
        ("TRITON", {"a1_scale": torch.ones(())}, False),
        ("TRITON", {"block_shape": [128, 128]}, False),
        ("MARLIN", {}, False),
    ],
)
def test_only_dynamic_per_tensor_fp8_becomes_per_token(backend, options, per_token):
    layer, scales = SimpleNamespace(w13_weight=torch.empty(2, 4, 3), w2_weight=torch.empty(2, 3, 2)), torch.rand(2)
    arguments = {"w1_scale": scales, "w2_scale": scales, "a1_scale": None, "layer": layer} | options
    config = fp8.make_fp8_moe_quant_config(fp8_backend=SimpleNamespace(value=backend), **arguments)
    assert config.get("per_act_token_quant", False) is per_token
    for name, channels in (("w1_scale", 4), ("w2_scale", 3)):
        assert torch.equal(config[name], scales.view(2, 1, 1).repeat(1, channels, 1) if per_token else scales)
