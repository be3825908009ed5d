"""Reloaded experts are identical to the originals in every weight format, with fake kernels.

Each format takes its own path through vLLM's loaders. A representative subset runs by default, all with ALL_FORMATS=1.
"""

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
from elastic_daemon.vllm_compat.config.accept_or_refuse import _untested_quantization
from tests.support import fork_server

pytestmark = [pytest.mark.long, pytest.mark.contract, pytest.mark.timeout(900)]

DEFAULT_FORMATS = ("fp8-static", "fp8-dynamic", "compressed-fp8", "compressed-int4", "modelopt-nvfp4", "gpt-oss")
SELECTED_FORMATS = tuple(FORMATS) if os.environ.get("ALL_FORMATS") else DEFAULT_FORMATS


@pytest.fixture(scope="module")
def reports(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    directory = str(tmp_path_factory.mktemp("formats"))
    status, output = fork_server.run(
        "tests.contract.rank.experts.kernels.format_ranks", directory, *SELECTED_FORMATS, timeout_s=800
    )
    assert status == 0, output[-3000:]
    parsed = [json.loads(line) for line in output.splitlines() if line.startswith('{"format"')]
    return {report["format"]: report for report in parsed}


@pytest.mark.parametrize("name", SELECTED_FORMATS)
def test_recovered_rank_matches_stock_vllm(reports: dict[str, Any], name: str) -> None:
    assert reports[name]["ok"], reports[name]
    assert reports[name]["stock"]["kernel"] == reports[name]["recovered"]["kernel"]
    assert reports[name]["tokens"] > 0
    assert reports[name]["recovered"]["audited"]


@pytest.mark.parametrize("name", SELECTED_FORMATS)
def test_scratch_weights_are_freed_without_cycle_collector(reports, name):
    """The collector is triggered by object counts, so a GPU would run out of memory first."""
    assert reports[name]["recovered"]["left"] == 0


@pytest.mark.parametrize("name", SELECTED_FORMATS)
def test_every_format_has_a_load_plan(reports, name):
    recovered = reports[name]["recovered"]
    assert recovered["without_loaders"] + recovered["by_calls"] == recovered["lost"]


def test_activation_scales_include_experts_of_other_ranks(reports: dict[str, Any]) -> None:
    held = reports["fp8-static"]["held"]
    assert held["slots"] == SHAPE.experts // 2
    largest = 0.02 * (1 + (SHAPE.experts - 1) / 8)
    assert held["scales"] == [[pytest.approx(largest)] * 2] * SHAPE.layers


def fake_config(method: str | None, block: list[int] | None = None, *, in_checkpoint: bool = True) -> Any:
    """Return a fake vLLM config with this quantization."""
    stored = {"quant_method": method} if method and in_checkpoint else None
    return SimpleNamespace(
        model_config=SimpleNamespace(
            quantization=method, model_arch_config=SimpleNamespace(quantization_config=stored)
        ),
        quant_config=SimpleNamespace(weight_block_size=block),
    )


@pytest.mark.parametrize(
    ("weights", "untested"),
    [
        (fake_config(None), ""),
        (fake_config("fp8", [128, 128]), ""),
        (fake_config("fp8"), ""),
        (fake_config("bitsandbytes"), "bitsandbytes"),
    ],
)
def test_formats_untested_on_gpu_are_named(weights: Any, untested: str) -> None:
    assert _untested_quantization(weights, "cuda") == untested


@pytest.mark.parametrize("method", ["compressed-tensors", "deepseek_v4_fp8", "fp8", "mxfp4"])
def test_tested_formats_are_accepted(method):
    assert _untested_quantization(fake_config(method), "cuda") == ""


def test_nan_logprob_counts_as_mismatch():
    assert compare_outputs([[[5, -1.0]]], [[[5, float("nan")]]]) == (0, float("inf"))


def test_unsupported_quantization_is_rejected() -> None:
    with pytest.raises(ConfigError, match="fp8") as online:
        _untested_quantization(fake_config("fp8", in_checkpoint=False), "cuda")
    assert "CPU" not in str(online.value)
    with pytest.raises(ConfigError, match="CPU"):
        _untested_quantization(fake_config("fp8", [128, 128]), "cpu")


def unpack_nibbles(packed: torch.Tensor, height: int) -> torch.Tensor:
    halves = packed.contiguous().view(torch.uint8)
    return torch.stack([halves & 15, halves >> 4], dim=-1).view(height, -1).long()


def test_quantizers_round_trip() -> None:
    weights = torch.randn(64, 256, generator=torch.Generator().manual_seed(1))
    numbers, scale = quantize.quantize_int4(weights)
    restored = (unpack_nibbles(quantize.pack_int32(numbers), 64) - 8) * scale.float().repeat_interleave(
        quantize.GROUP_SIZE, 1
    )
    assert float((restored - weights).abs().max()) < 0.51 * float(scale.max())
    values = torch.tensor([*quantize.E2M1, *(-number for number in quantize.E2M1)])
    packed, exponent = quantize.quantize_mxfp4(weights)
    step = (exponent.float() - 127).exp2().repeat_interleave(32, 1)
    assert bool(((values[unpack_nibbles(packed, 64)] * step - weights).abs() <= step).all())
    packed, scale, global_scale = quantize.quantize_nvfp4(weights, float(weights.abs().max()))
    step = scale.float().repeat_interleave(16, 1) * global_scale
    assert bool(((values[unpack_nibbles(packed, 64)] * step - weights).abs() <= 1.5 * step).all())
