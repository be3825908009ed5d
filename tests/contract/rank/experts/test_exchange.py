"""A rank's layout includes its token exchange format, even if experts never move."""

from types import SimpleNamespace

import pytest
import torch
from vllm.model_executor.layers.fused_moe.config import FusedMoEQuantConfig

from elastic_daemon.patches import exact_sums
from elastic_daemon.rank.experts import exchange
from tests.support import fork_server

pytestmark = [pytest.mark.contract, pytest.mark.long]

FP8 = torch.float8_e4m3fn


@pytest.fixture(scope="module")
def layouts(tmp_path_factory):
    return fork_server.run_for_json(
        "tests.contract.rank.experts.exchanging_rank", str(tmp_path_factory.mktemp("exchange")), timeout_s=280
    )


def test_quantized_and_unquantized_dispatch_differ(layouts):
    assert layouts["quantizing"]["digest"] != layouts["deferring"]["digest"]
    # The exact text matters: it is hashed, and must match that of ranks from earlier releases.
    assert "tokens as 256 float8_e4m3fn with a scale for each 128," in layouts["quantizing"]["kernels"]
    assert "tokens as 256 bfloat16," in layouts["deferring"]["kernels"]


def test_exact_and_rounded_sums_differ(layouts):
    assert layouts["exact"]["digest"] != layouts["plain"]["digest"]
    assert layouts["exact"]["kernels"].endswith("float64)")


def test_layout_is_independent_of_group_size(layouts):
    assert layouts["alone"]["digest"] == layouts["quantizing"]["digest"]


def test_weight_layout_is_ignored_if_experts_never_move(layouts):
    assert layouts["swapping"]["digest"] == layouts["plain"]["digest"]


def describe(*, defers=False, width=256, kernel=SimpleNamespace, method=(), **quantization):
    """Describe the exchange format of a fake GPU layer."""
    experts = kernel(expects_unquantized_inputs=defers, quant_config=FusedMoEQuantConfig.make(**quantization))
    traits = dict.fromkeys(("is_monolithic", "skip_forward_padding", "has_unpadded_output"), False)
    layer = torch.nn.Linear(1, 1, device="meta")
    layer.moe_config = SimpleNamespace(hidden_dim=width, hidden_dim_unpadded=200, in_dtype=torch.bfloat16)
    layer.quant_method = SimpleNamespace(
        moe_kernel=SimpleNamespace(fused_experts=experts), **traits | dict.fromkeys(method, True)
    )
    return exchange.describe_exchange_format(layer)


def test_each_format_has_a_distinct_description(monkeypatch):
    class Exact(SimpleNamespace):
        moe_sum = exact_sums.exact_moe_sum

    formats = [
        describe(),
        describe(width=512),
        describe(kernel=Exact),
        *(describe(method=[trait]) for trait in ("is_monolithic", "skip_forward_padding", "has_unpadded_output")),
        describe(quant_dtype=FP8),
        describe(quant_dtype=FP8, a1_scale=torch.ones(())),
        describe(quant_dtype=FP8, per_act_token_quant=True),
        describe(quant_dtype=torch.int8, per_act_token_quant=True),
        describe(quant_dtype=FP8, block_shape=[64, 64]),
        describe(quant_dtype=FP8, block_shape=[128, 128]),
    ]
    monkeypatch.setattr(exchange, "is_deep_gemm_e8m0_used", lambda: True)
    formats.append(describe(quant_dtype=FP8, block_shape=[128, 128]))
    assert len(set(formats)) == len(formats)


def test_quantization_after_dispatch_does_not_change_format():
    assert describe(defers=True, quant_dtype=FP8, block_shape=[128, 128]) == describe()
