"""With drafts on CPU each token is as likely as without, whatever the other requests of its step ask for."""

from types import SimpleNamespace

import pytest
import torch
from vllm.platforms import current_platform
from vllm.v1.sample import rejection_sampler

from elastic_daemon.patches.runner_v1 import fix_cpu_rejection_sampler

pytestmark = [pytest.mark.contract, pytest.mark.filterwarnings("ignore:.*reduce_op. is deprecated")]

LIKELY = torch.tensor([0.05, 0.4, 0.1, 0.25, 0.2])
DRAFT, COPIES = 3, 4000
REQUESTS = (
    # temperature, top_k, top_p, drafts, and the tokens that may come
    (0.0, 5, 1.0, 2, [1]),
    (1.0, 5, 1.0, 1, [0, 1, 2, 3, 4]),
    (0.7, 5, 1.0, 0, None),
    (0.5, 5, 1.0, 2, [0, 1, 2, 3, 4]),
    (1.5, 2, 1.0, 1, [1, 3]),
    (1.0, 5, 0.8, 2, [1, 3, 4]),
)


def first_tokens(drafter_draws):
    """[COPIES, requests], of one step."""
    temperature, top_k, top_p, drafts = (torch.tensor(one * COPIES) for one in list(zip(*REQUESTS, strict=True))[:4])
    wanted = SimpleNamespace(
        temperature=temperature, top_k=top_k.int(), top_p=top_p, all_greedy=False, all_random=False, generators={}
    )
    ends, total = drafts.cumsum(0).int(), int(drafts.sum())
    of_drafter = LIKELY.flip(0).repeat(total, 1) if drafter_draws else None
    drafted = of_drafter.multinomial(1)[:, 0] if drafter_draws else torch.full((total,), DRAFT)
    logits = rejection_sampler.apply_sampling_constraints(LIKELY.log().repeat(total, 1), ends, wanted)
    bonus = torch.zeros(len(drafts), 1, dtype=torch.int32)
    tokens = rejection_sampler.rejection_sample(
        drafted.int(), drafts.tolist(), 2, ends, of_drafter, logits, bonus, wanted
    )
    return tokens[:, 0].view(COPIES, len(REQUESTS))


@pytest.fixture(autouse=True)
def as_in_a_rank(undo_patches):
    current_platform.import_kernels()
    current_platform.register_triton_kernel_overrides()
    fix_cpu_rejection_sampler()


def test_a_step_may_have_no_drafts_left():
    wanted = SimpleNamespace(temperature=torch.ones(1), top_k=torch.tensor([2]).int(), top_p=None, all_greedy=False)
    logits = rejection_sampler.apply_sampling_constraints(torch.zeros(0, 5), torch.zeros(1).int(), wanted)
    assert logits.shape == (0, 5)


def test_a_draft_that_only_fills_a_place_is_never_accepted():
    """The last token of the vocabulary is certain. It lies just before the row of the second request."""
    wanted = SimpleNamespace(temperature=torch.ones(2), all_greedy=False, all_random=True, generators={})
    logits = torch.tensor([0.0, 0.0, 1.0]).log().repeat(2, 1)
    drafts, ends, bonus = torch.tensor([2, -1]).int(), torch.tensor([1, 2]).int(), torch.zeros(2, 1).int()
    tokens = rejection_sampler.rejection_sample(drafts, [1, 1], 1, ends, None, logits, bonus, wanted)
    assert tokens.tolist() == [[2, 0], [2, -1]]


@pytest.mark.parametrize("drafter_draws", [False, True])
def test_tokens_are_as_likely_as_each_request_wants(drafter_draws):
    torch.manual_seed(1)
    for (temperature, *_, possible), tokens in zip(REQUESTS, first_tokens(drafter_draws).T, strict=True):
        if possible is not None:
            expected = torch.zeros(len(LIKELY))
            expected[possible] = LIKELY[possible] ** (1 / (temperature or 1))
            assert tokens.unique().tolist() == possible
            found = tokens.bincount(minlength=len(LIKELY)) / COPIES
            assert found.tolist() == pytest.approx((expected / expected.sum()).tolist(), abs=0.03)
