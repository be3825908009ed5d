"""The sum of a token's expert outputs does not depend on which ranks hold the experts."""

import pytest
import torch

from elastic_daemon.patches.exact_sums import partial_sums

pytestmark = [pytest.mark.gpu, pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device")]

TOKENS, TOP_K, WIDTH, EXPERTS = 37, 8, 2000, 128


@pytest.mark.parametrize("ranks", [1, 2, 3, 4])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_sum_is_independent_of_group_size(ranks: int, dtype: torch.dtype) -> None:
    from elastic_daemon.patches.exact_sums import exact_moe_sum

    torch.manual_seed(0)
    outputs = torch.randn(TOKENS, TOP_K, WIDTH, device="cuda").to(dtype)
    topk_ids = torch.rand(TOKENS, EXPERTS, device="cuda").topk(TOP_K).indices.int()
    total = torch.zeros(TOKENS, WIDTH, dtype=torch.float64, device="cuda")
    for rank in range(ranks):
        expert_map = torch.full((EXPERTS,), -1, dtype=torch.int32, device="cuda")
        expert_map[rank::ranks] = torch.arange(len(expert_map[rank::ranks]), device="cuda").int()
        rank_outputs, rounded = outputs.clone(), torch.empty(TOKENS, WIDTH, dtype=dtype, device="cuda")
        rank_outputs[expert_map[topk_ids.long()] < 0] = float("nan")  # never written by a real kernel
        exact_moe_sum(None, rank_outputs, rounded, topk_ids, expert_map)  # type: ignore[arg-type]
        exact = partial_sums.take(rounded)
        assert torch.equal(exact.to(dtype), rounded)
        total += exact
    assert torch.equal(total.to(dtype), outputs.double().sum(dim=1).to(dtype))
