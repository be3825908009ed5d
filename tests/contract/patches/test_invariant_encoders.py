"""Model runner V2 encodes each image separately in batch-invariant mode. `make test-multimodal` covers V1."""

from types import SimpleNamespace

import pytest
import torch
from vllm.multimodal.inputs import MultiModalBatchedField, MultiModalFieldElem, MultiModalKwargsItem
from vllm.v1.worker.gpu.mm.encoder_runner import EncoderRunner

from elastic_daemon.patches.batch_invariance import encode_items_separately

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]


def batches_of(encode):
    batches = []

    def embed_multimodal(pixels):
        batches.append(len(pixels))
        return tuple(pixels)

    runner = SimpleNamespace(
        device=torch.device("cpu"), cudagraph_manager=None, model=SimpleNamespace(embed_multimodal=embed_multimodal)
    )
    images = [torch.full((2, 4), float(shade)) for shade in range(3)]
    items = [MultiModalKwargsItem({"pixels": MultiModalFieldElem(one, MultiModalBatchedField())}) for one in images]
    assert torch.stack(encode(runner, [("image", item) for item in items])).equal(torch.stack(images))
    return batches


def test_images_of_a_step_are_encoded_one_by_one(undo_patches):
    original = EncoderRunner.execute_mm_encoder
    encode_items_separately()
    assert batches_of(EncoderRunner.execute_mm_encoder) == [1, 1, 1]
    assert batches_of(original) == [3]
