"""With model runner V1, a thinking budget ends reasoning at the same token wherever the request is resumed."""

import random
from types import SimpleNamespace

import pytest
import torch

from elastic_daemon.vllm_compat.by_version import VLLM

pytestmark = [
    pytest.mark.long,
    pytest.mark.contract,
    pytest.mark.skipif(not VLLM.has_runner_v1, reason="of model runner V1"),
]

VOCAB_SIZE, FILLER, TOKENS = 10, 9, 24


@pytest.fixture
def holder_classes(undo_patches):
    from vllm.v1.sample import thinking_budget_state

    from elastic_daemon.rank.worker.runner_v1 import replacements

    replacements.install()
    return replacements.ResumableThinkingBudget.__base__, thinking_budget_state.ThinkingBudgetStateHolder


def batch_of(holder_cls, markers, prompt, budgets):
    from vllm.v1.sample.logits_processor.interface import BatchUpdate

    config = SimpleNamespace(reasoning_start_token_ids=markers[0], reasoning_end_token_ids=markers[1])
    holder = holder_cls(config, len(budgets), 0, torch.device("cpu"), False)
    added = [(row, SimpleNamespace(thinking_token_budget=budget), prompt, []) for row, budget in enumerate(budgets)]
    holder.sync_batch(BatchUpdate(len(budgets), removed=(), moved=(), added=added))
    return holder


def generate(holder_cls, markers, prompt, budget, preferred, given=(), prefills=0):
    """Return the output of a model that prefers `preferred`, resumed after `given` with `prefills` prefill steps."""
    holder, output = batch_of(holder_cls, markers, prompt, [budget]), list(given)
    for _ in range(prefills):
        holder.update_state([output], None)
    for token in preferred[len(output) :]:
        holder.update_state([output], None)
        output.append(int(holder.apply_to_logits(torch.eye(VOCAB_SIZE)[[token]], False, None).argmax()))
    return output


def random_tokens(rng, markers, tokens):
    sequence = []
    while len(sequence) < tokens:
        sequence += rng.choices([*markers, [rng.randrange(VOCAB_SIZE)], [FILLER]], [2, 1, 4, 8])[0]
    return sequence


@pytest.mark.parametrize("markers", [([1], [3]), ([1], [4, 3]), ([1, 2], [5, 5, 4, 3])], ids=str)
def test_resume_at_any_position_changes_nothing(holder_classes, markers):
    stock, ours = holder_classes
    rng, lost_by_stock = random.Random(0), 0
    for _ in range(20):
        prompt = random_tokens(rng, markers, rng.randrange(1, 6)) + rng.choice([[], markers[0]])
        args = (markers, prompt, rng.choice([0, 1, 2, 5, 9]), random_tokens(rng, markers, TOKENS))
        undisturbed = generate(stock, *args)
        for cut in range(TOKENS):
            assert generate(ours, *args, undisturbed[:cut], prefills=cut % 3 if cut else 0) == undisturbed
            lost_by_stock += generate(stock, *args, undisturbed[:cut]) != undisturbed
    assert lost_by_stock, "vLLM has fixed this itself"


@pytest.mark.parametrize("move", ["UNIDIRECTIONAL", "SWAP"])
@pytest.mark.parametrize("budgets", [(0, None), (None, 0), (0, 9)], ids=str)
def test_budget_follows_its_request_when_rows_move(holder_classes, budgets, move):
    from vllm.v1.sample.logits_processor.interface import BatchUpdate, MoveDirectionality

    holder, rows = batch_of(holder_classes[1], ([1], [3]), [1], budgets), 2 if move == "SWAP" else 1
    holder.sync_batch(BatchUpdate(rows, removed=(), added=(), moved=[(1, 0, MoveDirectionality[move])]))
    holder.update_state([[]] * rows, None)
    sequence = holder.apply_to_logits(torch.eye(VOCAB_SIZE)[[FILLER] * rows], False, None).argmax(-1).tolist()
    assert sequence == [3 if budget == 0 else FILLER for budget in budgets[::-1][:rows]]


def test_long_reasoning_is_not_replayed_token_by_token():
    from elastic_daemon.rank.worker.runner_v1.replacements import turning_points

    assert turning_points([1, *[FILLER] * 30000, 4], [1], [4, 3]) == [0, 1, 30000, 30001]
