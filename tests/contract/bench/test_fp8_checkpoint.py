"""The FP8 checkpoint that the manual's command generates holds the bundled model's weights."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from bench.gpu import fp8
from elastic_daemon.rank.experts.slots import _hash_row
from elastic_daemon.settings.schema import BUNDLED_MODEL

pytestmark = pytest.mark.contract


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory: pytest.TempPathFactory) -> Path:
    target = tmp_path_factory.mktemp("fp8")
    assert fp8.main([str(target)]) == 0
    return target


def test_dequantized_weights_match_the_originals(checkpoint: Path) -> None:
    new, old = load_file(checkpoint / fp8.WEIGHTS_FILE), load_file(BUNDLED_MODEL / fp8.WEIGHTS_FILE)
    for name, tensor in old.items():
        if f"{name}_scale_inv" not in new:
            assert torch.equal(new[name], tensor)
            continue
        scale = new[f"{name}_scale_inv"]
        weights = torch.zeros_like(new[name], dtype=torch.float32)
        weights[: tensor.shape[0], : tensor.shape[1]] = tensor
        # e4m3 has three mantissa bits, so the relative error is at most 2^-4. Below 2^-6, the spacing is constant.
        error = (new[name].float() * scale - weights).abs()
        assert bool((error <= weights.abs() / 16 + scale * 2**-10).all()), name
        assert not new[name].float()[weights == 0].any()


def test_expert_checksum_includes_scalar_scales() -> None:
    weights = {"w": torch.ones(3, 4, 2).to(torch.float8_e4m3fn), "scale": torch.tensor([1.0, 2.0, 1.0])}
    assert _hash_row(weights, 0) == _hash_row(weights, 2) != _hash_row(weights, 1)
