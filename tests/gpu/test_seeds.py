"""`advance_generator` consumes as much of a seeded GPU generator as the sampler of model runner V1."""

import pytest
import torch

from elastic_daemon.rank.worker.runner_v1 import seeds
from elastic_daemon.vllm_compat.by_version import VLLM

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device"),
    pytest.mark.skipif(not VLLM.has_runner_v1, reason="this vLLM has no model runner V1"),
]


def generator() -> torch.Generator:
    return torch.Generator(device="cuda").manual_seed(5)


@pytest.mark.parametrize("fp64_noise", [False, True])
@pytest.mark.parametrize("vocabulary", [71, 151_936, 5_000_000])
def test_advance_matches_sampling(vocabulary: int, fp64_noise: bool) -> None:
    from vllm.v1.sample.ops.topk_topp_sampler import random_sample

    drawn, advanced = generator(), generator()
    for _ in range(7):
        random_sample(torch.rand(3, vocabulary, device="cuda"), {1: drawn}, fp64_noise)
    seeds.advance_generator(advanced, 7, vocabulary, fp64_noise)
    assert torch.equal(drawn.get_state(), advanced.get_state())
