"""Of each format of weights: experts that were lost and loaded again are what they were, kernels apart.

Each has its own way through vLLM's loaders. By default only formats with a trait of their own are run; all of them with
ALL_FORMATS=1.
"""

from __future__ import annotations

import json
import os
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from bench.gpu.formats import quantize
from bench.gpu.formats.benchmark import compare_outputs
from bench.gpu.formats.checkpoints import FORMATS, SHAPE
from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.build import _untested_quantization
from tests.support import fork_server

pytestmark = [pytest.mark.contract, pytest.mark.timeout(900)]

OWN_TRAITS = ("fp8-static", "fp8-dynamic", "compressed-int4", "modelopt-nvfp4", "gpt-oss")
CHOSEN = tuple(FORMATS) if os.environ.get("ALL_FORMATS") else OWN_TRAITS


@pytest.fixture(scope="module")
def lines(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    directory = str(tmp_path_factory.mktemp("formats"))
    status, said = fork_server.run(
        "tests.contract.rank.experts.kernels.format_ranks", directory, *CHOSEN, timeout_s=800
    )
    assert status == 0, said[-3000:]
    found = [json.loads(line) for line in said.splitlines() if line.startswith('{"format"')]
    return {line["format"]: line for line in found}


@pytest.mark.parametrize("name", CHOSEN)
def test_a_recovered_rank_says_what_stock_vllm_says(lines: dict[str, Any], name: str) -> None:
    assert lines[name]["ok"], lines[name]
    assert lines[name]["stock"]["kernel"] == lines[name]["recovered"]["kernel"]
    assert lines[name]["tokens"] > 0


@pytest.mark.parametrize("name", CHOSEN)
def test_what_was_read_for_a_repair_is_free_at_once(lines, name):
    """Python looks for garbage by the number of objects, and a GPU would be full before."""
    assert lines[name]["recovered"]["left"] == 0


@pytest.mark.parametrize("name", CHOSEN)
def test_a_repair_needs_none_of_the_code_of_the_model(lines, name):
    recovered = lines[name]["recovered"]
    assert recovered["without_loaders"] + recovered["by_calls"] == recovered["lost"]


def test_a_rank_knows_the_scales_of_experts_that_it_does_not_hold(lines: dict[str, Any]) -> None:
    held = lines["fp8-static"]["held"]
    assert held["slots"] == SHAPE.experts // 2
    largest = 0.02 * (1 + (SHAPE.experts - 1) / 8)
    assert held["scales"] == [[pytest.approx(largest)] * 2] * SHAPE.layers


def model(method: str | None, block: list[int] | None = None, *, in_checkpoint: bool = True) -> Any:
    """What vLLM knows of a model's weights."""
    stored = {"quant_method": method} if method and in_checkpoint else None
    return SimpleNamespace(
        model_config=SimpleNamespace(
            quantization=method, model_arch_config=SimpleNamespace(quantization_config=stored)
        ),
        quant_config=SimpleNamespace(weight_block_size=block),
    )


@pytest.mark.parametrize(
    ("weights", "unproven"),
    [(model(None), ""), (model("fp8", [128, 128]), ""), (model("fp8"), ""), (model("bitsandbytes"), "bitsandbytes")],
)
def test_formats_that_no_gpu_has_proven_are_named(weights: Any, unproven: str) -> None:
    assert _untested_quantization(weights, "cuda") == unproven


@pytest.mark.parametrize("drilled", [True, False])
def test_the_format_of_a_twin_is_proven_for_each_vllm(monkeypatch, drilled):
    monkeypatch.setattr(VLLM, "scaled_down_models_tested", drilled)
    assert _untested_quantization(model("deepseek_v4_fp8"), "cuda") == ("" if drilled else "deepseek_v4_fp8")
    assert [_untested_quantization(model(one), "cuda") for one in ("fp8", "compressed-tensors", "mxfp4")] == [""] * 3


def test_what_is_no_number_is_not_alike():
    assert compare_outputs([[[5, -1.0]]], [[[5, float("nan")]]]) == (0, float("inf"))


def test_weights_that_cannot_be_served_are_refused() -> None:
    with pytest.raises(ConfigError, match="while it loads them"):
        _untested_quantization(model("fp8", in_checkpoint=False), "cuda")
    with pytest.raises(ConfigError, match="not proven on CPU"):
        _untested_quantization(model("fp8", [128, 128]), "cpu")


def unpacked(packed: torch.Tensor, height: int) -> torch.Tensor:
    halves = packed.contiguous().view(torch.uint8)
    return torch.stack([halves & 15, halves >> 4], dim=-1).view(height, -1).long()


def test_packed_numbers_are_the_weights() -> None:
    weights = torch.randn(64, 256, generator=torch.Generator().manual_seed(1))
    numbers, scale = quantize.quantize_int4(weights)
    restored = (unpacked(quantize.pack_int32(numbers), 64) - 8) * scale.float().repeat_interleave(
        quantize.GROUP_SIZE, 1
    )
    assert float((restored - weights).abs().max()) < 0.51 * float(scale.max())
    values = torch.tensor([*quantize.E2M1, *(-number for number in quantize.E2M1)])
    packed, exponent = quantize.quantize_mxfp4(weights)
    step = (exponent.float() - 127).exp2().repeat_interleave(32, 1)
    assert bool(((values[unpacked(packed, 64)] * step - weights).abs() <= step).all())
    packed, scale, whole = quantize.quantize_nvfp4(weights, float(weights.abs().max()))
    step = scale.float().repeat_interleave(16, 1) * whole
    assert bool(((values[unpacked(packed, 64)] * step - weights).abs() <= 1.5 * step).all())
