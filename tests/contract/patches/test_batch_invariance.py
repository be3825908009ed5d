"""With `VLLM_BATCH_INVARIANT=1`, logprobs are bitwise independent of the batch, the group and the expert placement."""

import os
from types import SimpleNamespace

import pytest
import torch
from vllm.config import AttentionConfig
from vllm.model_executor.layers import utils
from vllm.model_executor.layers.utils import dispatch_cpu_unquantized_gemm

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError
from elastic_daemon.patches.batch_invariance import BLOCK_ROWS, blocked_bmm, blocked_gemm, sigmoid
from elastic_daemon.vllm_compat.config.batch_invariance import BATCH_INVARIANT_ENV, configure_batch_invariance
from tests.contract.models.families import FAMILIES
from tests.contract.patches.invariant_ranks import TAKEN_OVER_AT
from tests.contract.rank.tensor_parallel.tp_ranks import run_for_results

pytestmark = [pytest.mark.slow, pytest.mark.contract, pytest.mark.timeout(900)]

REFUSED = {
    "granitemoehybrid": "recurrent layers",
    "lfm2_moe": "recurrent layers",
    "qwen3_next": "recurrent layers",
}
SERVED = [name for name, family in FAMILIES.items() if not family.refused and name not in REFUSED]
ALL = [f"{name}:{shards}" for name in SERVED for shards in (1, 2)]
COMPARED = ALL if "ALL_FAMILIES" in os.environ else ["qwen2_moe:1", "gpt_oss:1", "glm4_moe:2", "deepseek_v3:2"]
"""These cover a gated shared expert, sliding windows with sinks, shards that each see all tokens, and MLA."""


@pytest.fixture(scope="module")
def answers(tmp_path_factory):
    directory = str(tmp_path_factory.mktemp("invariant"))
    asked = [*COMPARED, *(f"{name}:1" for name in REFUSED)]
    return run_for_results("tests.contract.patches.invariant_ranks", directory, *asked)


@pytest.mark.parametrize("asked", COMPARED)
def test_survivor_continues_with_identical_logprobs(answers, asked):
    survivor = answers[asked]["processes"][0]
    assert "error" not in survivor, survivor
    assert survivor["alone"] == [pattern[TAKEN_OVER_AT:] for pattern in survivor["together"]]


@pytest.mark.parametrize("family", REFUSED)
def test_batch_variant_kernels_are_refused(answers, family):
    error = answers[f"{family}:1"]["processes"][0]["error"]
    assert error.startswith("ConfigError: VLLM_BATCH_INVARIANT=1: ") and REFUSED[family] in error


@pytest.mark.parametrize(
    ("adapters", "backend", "pattern"),
    [(True, "CPU_MLA", "kernels for LoRA adapters"), (None, "AMX_MLA", "add --attention-backend CPU_MLA")],
)
def test_lora_and_amx_mla_are_refused(monkeypatch, adapters, backend, pattern):
    monkeypatch.setenv(BATCH_INVARIANT_ENV, "1")
    monkeypatch.setattr(torch.cpu, "_is_amx_tile_supported", lambda: True)
    config = SimpleNamespace(
        model_config=SimpleNamespace(is_hybrid=False, use_mla=True),
        attention_config=AttentionConfig(backend=backend),
        lora_config=adapters,
    )
    with pytest.raises(ConfigError, match=pattern):
        configure_batch_invariance(config, "cpu")


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_wide_linear_layer_is_batch_invariant(dtype, undo_patches):
    """The layers of the families above are too narrow for oneDNN to split their sums."""
    torch.manual_seed(0)
    layer, rows = (
        torch.nn.Linear(4096, 1024, dtype=dtype).requires_grad_(False),
        torch.randn(3 * BLOCK_ROWS + 1, 4096).to(dtype),
    )
    expected = layer(rows)
    dispatch_cpu_unquantized_gemm(layer, remove_weight=False)
    patches.wrap("invariance.cpu_gemm", utils, cpu_unquantized_gemm=blocked_gemm)

    def multiply(subset):
        return utils.cpu_unquantized_gemm(layer, subset, layer.weight, layer.bias)

    together = multiply(rows)
    torch.testing.assert_close(together, expected, atol=0.02, rtol=0.02)
    for size in (1, 3, BLOCK_ROWS + 1):
        assert torch.equal(torch.cat([multiply(subset) for subset in rows.split(size)]), together)
    assert torch.equal(multiply(rows.view(7, 7, -1)), together.view(7, 7, -1))
    assert multiply(rows[:0]).shape == (0, 1024)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_per_head_matmul_is_batch_invariant(dtype):
    torch.manual_seed(0)
    tokens, weights = torch.randn(3 * BLOCK_ROWS + 1, 4, 512).to(dtype), torch.randn(4, 512, 128).to(dtype)

    def multiply(subset):
        out = subset.new_empty(len(subset), 4, 128)
        blocked_bmm(subset.transpose(0, 1), weights, out=out.transpose(0, 1))
        return out

    together = multiply(tokens)
    torch.testing.assert_close(together, torch.einsum("thi,hio->tho", tokens, weights), atol=0.02, rtol=0.02)
    for size in (1, 3, BLOCK_ROWS + 1):
        assert torch.equal(torch.cat([multiply(subset) for subset in tokens.split(size)]), together)
    unsized = blocked_bmm(tokens.transpose(0, 1), weights, out=tokens.new_empty(0))
    assert torch.equal(unsized.transpose(0, 1), together)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
def test_sigmoid_matches_torch_and_is_position_independent(dtype):
    numbers = torch.cat([torch.linspace(-20, 20, 999), torch.tensor([-torch.inf, -200, 200, torch.inf])]).to(dtype)
    torch.testing.assert_close(sigmoid(numbers), torch.sigmoid(numbers))
    assert torch.equal(sigmoid(numbers), torch.cat([sigmoid(one) for one in numbers.split(1)]))
