"""Ranks say in what form they exchange tokens, also where no expert ever moves."""

from types import SimpleNamespace

import pytest
import torch
from vllm.model_executor.layers.fused_moe.config import FusedMoEQuantConfig

from elastic_daemon.patches import exact_sums
from elastic_daemon.rank.experts import exchange
from tests.support import fork_server

pytestmark = pytest.mark.contract

FP8 = torch.float8_e4m3fn


@pytest.fixture(scope="module")
def said(tmp_path_factory):
    return fork_server.run_for_json(
        "tests.contract.rank.experts.exchanging_rank", str(tmp_path_factory.mktemp("exchange")), timeout_s=280
    )


def test_a_rank_that_sends_tokens_unquantized_differs_from_one_that_quantizes_them(said):
    assert said["quantizing"]["digest"] != said["deferring"]["digest"]
    assert "tokens as 256 float8_e4m3fn with a scale for each 128," in said["quantizing"]["kernels"]
    assert "tokens as 256 bfloat16," in said["deferring"]["kernels"]


def test_a_rank_with_exact_sums_differs_from_one_that_rounds_them(said):
    assert said["exact"]["digest"] != said["plain"]["digest"]
    assert said["exact"]["kernels"].endswith("float64)")


def test_a_rank_that_starts_alone_says_what_one_of_a_group_says(said):
    assert said["alone"]["digest"] == said["quantizing"]["digest"]


def test_weights_that_never_move_may_lie_otherwise(said):
    assert said["swapping"]["digest"] == said["plain"]["digest"]


def words(*, defers=False, width=256, kernel=SimpleNamespace, method=(), **quantization):
    """Of a layer on a GPU."""
    experts = kernel(expects_unquantized_inputs=defers, quant_config=FusedMoEQuantConfig.make(**quantization))
    traits = dict.fromkeys(("is_monolithic", "skip_forward_padding", "has_unpadded_output"), False)
    layer = torch.nn.Linear(1, 1, device="meta")
    layer.moe_config = SimpleNamespace(hidden_dim=width, hidden_dim_unpadded=200, in_dtype=torch.bfloat16)
    layer.quant_method = SimpleNamespace(
        moe_kernel=SimpleNamespace(fused_experts=experts), **traits | dict.fromkeys(method, True)
    )
    return exchange.describe_exchange_format(layer)


def test_each_form_has_its_own_words(monkeypatch):
    class Exact(SimpleNamespace):
        moe_sum = exact_sums.exact_moe_sum

    forms = [
        words(),
        words(width=512),
        words(kernel=Exact),
        *(words(method=[trait]) for trait in ("is_monolithic", "skip_forward_padding", "has_unpadded_output")),
        words(quant_dtype=FP8),
        words(quant_dtype=FP8, a1_scale=torch.ones(())),
        words(quant_dtype=FP8, per_act_token_quant=True),
        words(quant_dtype=torch.int8, per_act_token_quant=True),
        words(quant_dtype=FP8, block_shape=[64, 64]),
        words(quant_dtype=FP8, block_shape=[128, 128]),
    ]
    monkeypatch.setattr(exchange, "is_deep_gemm_e8m0_used", lambda: True)
    forms.append(words(quant_dtype=FP8, block_shape=[128, 128]))
    assert len(set(forms)) == len(forms)


def test_kernels_that_get_tokens_unquantized_fit_whatever_they_do_with_them():
    assert words(defers=True, quant_dtype=FP8, block_shape=[128, 128]) == words()
