"""A vLLM reasoning parser plugin for the bundled model, which has no reasoning tokens.

The output up to the first "8" counts as reasoning, unless it is a tool call.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from vllm.entrypoints.generate.base.protocol import DeltaMessage
from vllm.reasoning import ReasoningParserManager
from vllm.reasoning.identity_reasoning_parser import IdentityReasoningParser

REASONING_END, TOOL_CALL_START = "8", "<"


@ReasoningParserManager.register_module("to_the_first_eight")
class FirstEightReasoningParser(IdentityReasoningParser):
    def __init__(self, tokenizer: Any, *args: Any, **kwargs: Any) -> None:
        super().__init__(tokenizer, *args, **kwargs)
        self._end_token_ids = set(tokenizer.encode(REASONING_END + TOOL_CALL_START, add_special_tokens=False))

    def is_reasoning_end(self, input_ids: Sequence[int]) -> bool:
        return not self._end_token_ids.isdisjoint(input_ids)

    def is_reasoning_end_streaming(self, input_ids: Sequence[int], delta_ids: Iterable[int]) -> bool:
        return self.is_reasoning_end(input_ids)

    def extract_reasoning(self, model_output: str, request: Any) -> tuple[str | None, str | None]:
        if model_output.startswith(TOOL_CALL_START):
            return None, model_output
        reasoning, end, content = model_output.partition(REASONING_END)
        return reasoning + end or None, content or None

    def extract_reasoning_streaming(
        self, previous_text: str, current_text: str, delta_text: str, *token_ids: Any
    ) -> DeltaMessage | None:
        if REASONING_END in previous_text or current_text.startswith(TOOL_CALL_START):
            return DeltaMessage(content=delta_text)
        reasoning, end, content = delta_text.partition(REASONING_END)
        return DeltaMessage(reasoning=reasoning + end or None, content=content or None)
