"""Keeps the tokenizer from reading text far beyond the tokens that a request can use.

Tokenizing takes 150 to 200 bytes of memory per character. vLLM's own bound assumes that every token is the longest one,
which allows 16 MB for a context of 128k tokens, and it has no bound for most truncated prompts.
"""

from collections.abc import Callable
from typing import Any

from vllm.exceptions import VLLMValidationError
from vllm.renderers.params import TokenizeParams

from elastic_daemon import patches
from elastic_daemon.frontend.middleware.json_body import describe_context_overflow, replace_surrogates

MARGIN_TOKENS = 1024
"""The tokens next to a cut can differ from those of the whole text, so they must be among the discarded ones."""

CHUNK_CHARS = 1 << 16
CHUNK_MARGIN_TOKENS = 16
"""A cut between two chunks adds fewer tokens than this."""

SAMPLES, SAMPLE_CHARS = 32, 512
TOLERATED_EXCESS = 1.15
"""Text that seems to exceed the limit by less is tokenized whole, because counting first would double the time."""


def cut_text(text: str, tokens: int, count_tokens: Callable[[str], int], *, keep_end: bool) -> str:
    """Return a part of `text` that has well over `tokens` tokens, or all of it if that would save little."""
    wanted = tokens + MARGIN_TOKENS
    if len(text) <= max(wanted, 2 * CHUNK_CHARS):
        return text
    samples = (text[start : start + SAMPLE_CHARS] for start in range(0, len(text), len(text) // SAMPLES))
    sample = "".join(samples)
    if count_tokens(sample) * len(text) / len(sample) <= TOLERATED_EXCESS * wanted:
        return text
    counted = 0
    for chars in range(CHUNK_CHARS, len(text), CHUNK_CHARS):
        start = len(text) - chars if keep_end else chars - CHUNK_CHARS
        counted += count_tokens(text[start : start + CHUNK_CHARS]) - CHUNK_MARGIN_TOKENS
        if counted >= wanted:
            return text[-chars:] if keep_end else text[:chars]
    return text


def prepare_text_for_tokenizing() -> None:
    """Cut long text, and replace halves of surrogate pairs, which JSON inside a tool call's arguments can contain."""

    def preparing(check_length: Callable[..., str]) -> Callable[..., str]:
        def prepare(params: TokenizeParams, tokenizer: Any, text: str) -> str:
            text, keep = replace_surrogates(check_length(params, tokenizer, text)), params.truncate_prompt_tokens
            tokens = params.max_input_tokens if keep is None or keep < 0 else keep
            if tokens is None or tokenizer is None or (keep is not None and params.return_token_offsets):
                return text  # offsets refer to the whole text
            keep_end = keep is not None and (params.truncation_side or tokenizer.truncation_side) == "left"
            part = cut_text(text, tokens, lambda part: len(tokenizer.encode(part)), keep_end=keep_end)
            if keep is None and len(part) < len(text):
                evidence = f"the prompt has more than {tokens} input tokens"
                raise VLLMValidationError(
                    describe_context_overflow(params.max_total_tokens, evidence), parameter="input_tokens"
                )
            return part

        return prepare

    patches.wrap("frontend.cut_long_text", TokenizeParams, _text_len_check=preparing)
