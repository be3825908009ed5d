"""With `VLLM_BATCH_INVARIANT=1`, top-k and top-p keep the same tokens of a row at every batch size."""

import pytest
import torch

pytestmark = [pytest.mark.gpu, pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device")]

ROWS, VOCAB_SIZE = 200, 151_936


@pytest.fixture(scope="module")
def mask():
    from vllm.v1.sample.ops.topk_topp_sampler import apply_top_k_top_p

    return apply_top_k_top_p


@pytest.mark.parametrize("top_k", [None, (VOCAB_SIZE, 20)])
def test_mask_is_independent_of_batch_size(mask, top_k):
    torch.manual_seed(0)
    logits = (3 * torch.randn(ROWS, VOCAB_SIZE, device="cuda")).bfloat16().float() / 0.6  # has many ties
    p = torch.full((ROWS,), 0.95, device="cuda")
    k = top_k and torch.tensor(top_k * (ROWS // len(top_k)), dtype=torch.int32, device="cuda")

    def mask_in_batches(rows):
        parts = [slice(first, first + rows) for first in range(0, ROWS, rows)]
        return torch.cat([mask(logits[part].clone(), None if k is None else k[part], p[part]) for part in parts])

    alone = mask_in_batches(1)
    assert alone.isinf().any(dim=-1).all()
    for rows in (7, 64, 65, ROWS):
        assert torch.equal(mask_in_batches(rows), alone), rows
