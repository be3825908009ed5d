"""vLLM splits a compiled model only once, which is why steps run without graphs after a regroup.

See docs/gpu-recovery.md.
"""

import pytest
import torch
from vllm.compilation.counter import compilation_counter
from vllm.compilation.decorators import support_torch_compile
from vllm.config import CompilationMode, CUDAGraphMode, VllmConfig, set_current_vllm_config
from vllm.forward_context import set_forward_context

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

ATTENTION, EXPERTS = "aten::sin", "aten::cos"


@pytest.mark.parametrize(
    ("splits", "other_splits", "pieces"),
    [([ATTENTION], [ATTENTION, EXPERTS], 2), ([ATTENTION, EXPERTS], [ATTENTION], 3)],
)
def test_model_keeps_the_splits_of_its_first_step(splits, other_splits, pieces, monkeypatch):
    @support_torch_compile
    class Layer(torch.nn.Module):
        def forward(self, hidden: torch.Tensor):
            return torch.ops.aten.cos.default(torch.ops.aten.sin.default(hidden + 1) * 2) + 3

    monkeypatch.setenv("VLLM_DISABLE_COMPILE_CACHE", "1")
    config = VllmConfig()
    compilation = config.compilation_config
    compilation.mode, compilation.backend = CompilationMode.VLLM_COMPILE, "eager"
    compilation.cudagraph_mode = CUDAGraphMode.NONE
    compilation.compile_ranges_endpoints, compilation.compile_sizes = [16], []
    torch.compiler.reset()
    with set_current_vllm_config(config), set_forward_context(None, config):
        layer = Layer(vllm_config=config)
        for compilation.splitting_ops, new in ((splits, pieces), (other_splits, 0)):
            with compilation_counter.expect(num_piecewise_capturable_graphs_seen=new):
                layer(torch.ones(4))
