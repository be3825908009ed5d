"""The packed weights of oneDNN's handlers can be located in this build of vLLM."""

from __future__ import annotations

import gc

import pytest
import torch
from vllm import _custom_ops as ops

from elastic_daemon.vllm_compat import onednn

HAS_ONEDNN = getattr(ops, "_supports_onednn", False)

pytestmark = [pytest.mark.contract, pytest.mark.skipif(not HAS_ONEDNN, reason="needs vLLM's CPU build")]

# Without it, vLLM keeps such weights as ordinary parameters and creates no handler.
needs_bfloat16 = pytest.mark.skipif(
    not torch.ops.mkldnn._is_mkldnn_bf16_supported(), reason="oneDNN has no bfloat16 kernel for this CPU"
)


@pytest.mark.parametrize("dtype", [torch.float32, pytest.param(torch.bfloat16, marks=needs_bfloat16)])
@pytest.mark.parametrize("shape", [(1, 8), (16, 128), (100, 70), (64, 1), (1024, 1024), (3000, 520)])
def test_view_has_every_weight_and_is_what_the_kernel_reads(dtype: torch.dtype, shape: tuple[int, int]) -> None:
    handler = ops.create_onednn_mm(torch.full(shape, 3, dtype=dtype).t())
    packed = onednn.get_packed_weights(handler)
    assert packed is not None
    assert int((packed.flatten().view(dtype) == 3).sum()) == shape[0] * shape[1]
    before, x = packed.clone(), torch.ones(5, shape[1], dtype=dtype)
    assert ops.onednn_mm(handler, x, None).all()
    assert torch.equal(packed, before)
    packed.zero_()
    assert not ops.onednn_mm(handler, x, None).any()


def test_view_of_int8_weights_outlives_other_references_to_its_handler() -> None:
    weight = torch.full((1000, 700), 3, dtype=torch.int8)
    handler = ops.create_onednn_scaled_mm(weight.t(), torch.ones(1000), torch.float32, True, False)
    packed = onednn.get_packed_weights(handler)
    del handler
    gc.collect()
    assert packed is not None and int((packed == 3).sum()) == weight.numel()


@pytest.mark.parametrize("offset", ["HANDLER_FIRST_ARGUMENT", "MEMORY_DIMS", "MEMORY_STORAGES", "STORAGE_DATA"])
@pytest.mark.parametrize("shift", [-2, -1, 1])
def test_another_layout_is_recognized(offset: str, shift: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(onednn, offset, getattr(onednn, offset) + shift)
    assert not onednn._is_layout_known.__wrapped__(ops)
