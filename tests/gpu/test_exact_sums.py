"""What experts say of a token is the same sum, whichever ranks hold the experts."""

from __future__ import annotations

import pytest
import torch

from elastic_daemon.patches.exact_sums import partial_sums

pytestmark = [pytest.mark.gpu, pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device")]

TOKENS, CHOSEN, WIDTH, EXPERTS = 37, 8, 2000, 128


@pytest.mark.parametrize("ranks", [1, 2, 3, 4])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_any_ranks_make_the_same_sum(ranks: int, dtype: torch.dtype) -> None:
    from elastic_daemon.patches.exact_sums import exact_moe_sum

    torch.manual_seed(0)
    outputs = torch.randn(TOKENS, CHOSEN, WIDTH, device="cuda").to(dtype)
    chosen = torch.rand(TOKENS, EXPERTS, device="cuda").topk(CHOSEN).indices.int()
    total = torch.zeros(TOKENS, WIDTH, dtype=torch.float64, device="cuda")
    for rank in range(ranks):
        held = torch.full((EXPERTS,), -1, dtype=torch.int32, device="cuda")
        held[rank::ranks] = torch.arange(len(held[rank::ranks]), device="cuda").int()
        of_rank, rounded = outputs.clone(), torch.empty(TOKENS, WIDTH, dtype=dtype, device="cuda")
        of_rank[held[chosen.long()] < 0] = float("nan")  # nobody has written there
        exact_moe_sum(None, of_rank, rounded, chosen, held)  # type: ignore[arg-type]
        exact = partial_sums.take(rounded)
        assert torch.equal(exact.to(dtype), rounded)
        total += exact
    assert torch.equal(total.to(dtype), outputs.double().sum(dim=1).to(dtype))
