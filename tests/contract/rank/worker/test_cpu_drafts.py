"""Speculative decoding on CPU preserves each request's token distribution, whatever else is in the batch."""

from types import SimpleNamespace

import pytest
import torch
from vllm.platforms import current_platform
from vllm.v1.sample import rejection_sampler

from elastic_daemon.rank.worker.runner_v1.replacements import fix_cpu_rejection_sampler

pytestmark = [pytest.mark.contract, pytest.mark.filterwarnings("ignore:.*reduce_op. is deprecated")]

PROBS = torch.tensor([0.05, 0.4, 0.1, 0.25, 0.2])
DRAFT, COPIES = 3, 4000
REQUESTS = (
    # temperature, top_k, top_p, draft tokens, and the possible tokens
    (0.0, 5, 1.0, 2, [1]),
    (1.0, 5, 1.0, 1, [0, 1, 2, 3, 4]),
    (0.7, 5, 1.0, 0, None),
    (0.5, 5, 1.0, 2, [0, 1, 2, 3, 4]),
    (1.5, 2, 1.0, 1, [1, 3]),
    (1.0, 5, 0.8, 2, [1, 3, 4]),
)


def first_tokens(random_drafts):
    """Return the first token of each request in one step, as [COPIES, requests]."""
    temperature, top_k, top_p, drafts = (
        torch.tensor(column * COPIES) for column in list(zip(*REQUESTS, strict=True))[:4]
    )
    metadata = SimpleNamespace(
        temperature=temperature, top_k=top_k.int(), top_p=top_p, all_greedy=False, all_random=False, generators={}
    )
    ends, total = drafts.cumsum(0).int(), int(drafts.sum())
    draft_probs = PROBS.flip(0).repeat(total, 1) if random_drafts else None
    drafted = draft_probs.multinomial(1)[:, 0] if random_drafts else torch.full((total,), DRAFT)
    logits = rejection_sampler.apply_sampling_constraints(PROBS.log().repeat(total, 1), ends, metadata)
    bonus = torch.zeros(len(drafts), 1, dtype=torch.int32)
    tokens = rejection_sampler.rejection_sample(
        drafted.int(), drafts.tolist(), 2, ends, draft_probs, logits, bonus, metadata
    )
    return tokens[:, 0].view(COPIES, len(REQUESTS))


@pytest.fixture(autouse=True)
def patched_sampler(undo_patches):
    current_platform.import_kernels()
    current_platform.register_triton_kernel_overrides()
    fix_cpu_rejection_sampler()


def test_step_without_draft_tokens():
    metadata = SimpleNamespace(temperature=torch.ones(1), top_k=torch.tensor([2]).int(), top_p=None, all_greedy=False)
    logits = rejection_sampler.apply_sampling_constraints(torch.zeros(0, 5), torch.zeros(1).int(), metadata)
    assert logits.shape == (0, 5)


def test_placeholder_draft_token_is_never_accepted():
    """The last token of the vocabulary is certain, and lies in memory just before the second request's row."""
    metadata = SimpleNamespace(temperature=torch.ones(2), all_greedy=False, all_random=True, generators={})
    logits = torch.tensor([0.0, 0.0, 1.0]).log().repeat(2, 1)
    drafts, ends, bonus = torch.tensor([2, -1]).int(), torch.tensor([1, 2]).int(), torch.zeros(2, 1).int()
    tokens = rejection_sampler.rejection_sample(drafts, [1, 1], 1, ends, None, logits, bonus, metadata)
    assert tokens.tolist() == [[2, 0], [2, -1]]


@pytest.mark.parametrize("random_drafts", [False, True])
def test_token_distribution_matches_the_sampling_params(random_drafts):
    torch.manual_seed(1)
    for (temperature, *_, possible), tokens in zip(REQUESTS, first_tokens(random_drafts).T, strict=True):
        if possible is not None:
            expected = torch.zeros(len(PROBS))
            expected[possible] = PROBS[possible] ** (1 / (temperature or 1))
            assert tokens.unique().tolist() == possible
            actual = tokens.bincount(minlength=len(PROBS)) / COPIES
            assert actual.tolist() == pytest.approx((expected / expected.sum()).tolist(), abs=0.03)
