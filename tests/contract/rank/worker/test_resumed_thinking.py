"""A budget of thought ends a section at the same token, wherever its request has moved. Model runner V1."""

import random
from types import SimpleNamespace

import pytest
import torch

from elastic_daemon.vllm_compat.by_version import VLLM

pytestmark = [pytest.mark.contract, pytest.mark.skipif(not VLLM.has_runner_v1, reason="of model runner V1")]

WORDS, FILLER, TOKENS = 10, 9, 24


@pytest.fixture
def kinds(undo_patches):
    from vllm.v1.sample import thinking_budget_state

    from elastic_daemon.patches import runner_v1

    runner_v1.install()
    return runner_v1.ResumableThinkingBudget.__base__, thinking_budget_state.ThinkingBudgetStateHolder


def batch_of(kind, marks, prompt, budgets):
    from vllm.v1.sample.logits_processor.interface import BatchUpdate

    config = SimpleNamespace(reasoning_start_token_ids=marks[0], reasoning_end_token_ids=marks[1])
    holder = kind(config, len(budgets), 0, torch.device("cpu"), False)
    added = [(row, SimpleNamespace(thinking_token_budget=budget), prompt, []) for row, budget in enumerate(budgets)]
    holder.sync_batch(BatchUpdate(len(budgets), removed=(), moved=(), added=added))
    return holder


def answer(kind, marks, prompt, budget, wished, given=(), prefills=0):
    """What a model says that would like to say `wished`. `prefills`: steps before its next token."""
    holder, output = batch_of(kind, marks, prompt, [budget]), list(given)
    for _ in range(prefills):
        holder.update_state([output], None)
    for token in wished[len(output) :]:
        holder.update_state([output], None)
        output.append(int(holder.apply_to_logits(torch.eye(WORDS)[[token]], False, None).argmax()))
    return output


def drawn(chance, marks, tokens):
    said = []
    while len(said) < tokens:
        said += chance.choices([*marks, [chance.randrange(WORDS)], [FILLER]], [2, 1, 4, 8])[0]
    return said


@pytest.mark.parametrize("marks", [([1], [3]), ([1], [4, 3]), ([1, 2], [5, 5, 4, 3])], ids=str)
def test_a_move_after_any_token_changes_nothing(kinds, marks):
    stock, ours = kinds
    chance, lost_by_stock = random.Random(0), 0
    for _ in range(20):
        prompt = drawn(chance, marks, chance.randrange(1, 6)) + chance.choice([[], marks[0]])
        asked = (marks, prompt, chance.choice([0, 1, 2, 5, 9]), drawn(chance, marks, TOKENS))
        undisturbed = answer(stock, *asked)
        for cut in range(TOKENS):
            assert answer(ours, *asked, undisturbed[:cut], prefills=cut % 3 if cut else 0) == undisturbed
            lost_by_stock += answer(stock, *asked, undisturbed[:cut]) != undisturbed
    assert lost_by_stock, "vLLM does it by itself now"


@pytest.mark.parametrize("move", ["UNIDIRECTIONAL", "SWAP"])
@pytest.mark.parametrize("budgets", [(0, None), (None, 0), (0, 9)], ids=str)
def test_a_budget_stays_with_its_request_when_rows_move(kinds, budgets, move):
    from vllm.v1.sample.logits_processor.interface import BatchUpdate, MoveDirectionality

    holder, rows = batch_of(kinds[1], ([1], [3]), [1], budgets), 2 if move == "SWAP" else 1
    holder.sync_batch(BatchUpdate(rows, removed=(), added=(), moved=[(1, 0, MoveDirectionality[move])]))
    holder.update_state([[]] * rows, None)
    said = holder.apply_to_logits(torch.eye(WORDS)[[FILLER] * rows], False, None).argmax(-1).tolist()
    assert said == [3 if budget == 0 else FILLER for budget in budgets[::-1][:rows]]


def test_long_thought_is_not_gone_through_token_by_token():
    from elastic_daemon.patches.runner_v1 import turning_points

    assert turning_points([1, *[FILLER] * 30000, 4], [1], [4, 3]) == [0, 1, 30000, 30001]
