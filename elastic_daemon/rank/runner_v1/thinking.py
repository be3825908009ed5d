"""`thinking_token_budget` in model runner V1, whatever happens to a request and to the rows of its batch."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from vllm.v1.sample import thinking_budget_state
from vllm.v1.sample.logits_processor.builtin import process_dict_updates
from vllm.v1.sample.logits_processor.interface import BatchUpdate

CAUGHT_UP = "caught_up"


class ResumableThinking(thinking_budget_state.ThinkingBudgetStateHolder):
    def sync_batch(self, batch_update: BatchUpdate | None) -> None:
        """vLLM would leave the budget of a request that has ended to another one that moves into its row."""
        if batch_update is not None:
            super().sync_batch(replace(batch_update, moved=()))
            process_dict_updates(self._state, replace(batch_update, added=(), removed=()), lambda *_: None)

    def _update_think_state(self, state: dict[str, Any]) -> None:
        """vLLM follows thought from step to step. Given all output of a resumed request at once, it would count from
        the last opening mark instead of the first, and force a half-said closing mark from its beginning again."""
        if not state.get(CAUGHT_UP):
            output, drafts = state["output_tok_ids"], state["spec_token_ids"]
            for length in turning_points(output, self.think_start_token_ids, self.think_end_token_ids):
                state.update(output_tok_ids=output[:length], spec_token_ids=[], force_index=[])
                super()._update_think_state(state)
            state.update({CAUGHT_UP: True}, output_tok_ids=output, spec_token_ids=drafts, force_index=[])
        super()._update_think_state(state)


def turning_points(output: list[int], opening: list[int], closing: list[int]) -> list[int]:
    """The earlier lengths of an output at which more happens than counting.

    Each costs vLLM a search of the output, so that all lengths of a long one would take minutes.
    """
    lengths = {0, *range(len(output) - len(closing), len(output))}
    for mark in (opening, closing):
        for place in _places(output, mark):
            lengths.update(range(place, place + len(mark) + 1))
    return sorted(length for length in lengths if 0 <= length < len(output))


def _places(output: list[int], mark: list[int]) -> Iterator[int]:
    for place, token in enumerate(output if mark else ()):
        if token == mark[0] and output[place : place + len(mark)] == mark:
            yield place


def enable_resumed_thinking() -> None:
    """Make batches build `ResumableThinking`. Idempotent."""
    thinking_budget_state.ThinkingBudgetStateHolder = ResumableThinking
