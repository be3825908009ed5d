"""Keeps the tokenizer from reading text far beyond the tokens that a request can use.

Tokenizing takes 150 to 200 bytes of memory per character. vLLM's own bound assumes that every token is the longest one,
which allows 16 MB for a context of 128k tokens, and it has no bound for most truncated prompts.
"""

from collections.abc import Callable
from typing import Any

from vllm.renderers.params import TokenizeParams

from elastic_daemon import patches

MARGIN_TOKENS = 1024
"""The tokens next to a cut can differ from those of the whole text, so they must be among the discarded ones."""

FIRST_CHARS_PER_TOKEN = 3


def cut_text(text: str, tokens: int, count_tokens: Callable[[str], int], *, keep_end: bool) -> str:
    """Return a part of `text` that has well over `tokens` tokens, or all of it if that would save little."""
    wanted = tokens + MARGIN_TOKENS
    chars = FIRST_CHARS_PER_TOKEN * wanted
    while 2 * chars < len(text):
        part = text[-chars:] if keep_end else text[:chars]
        if count_tokens(part) >= wanted:
            return part
        chars = chars * 3 // 2
    return text


def cut_text_before_tokenizing() -> None:
    """vLLM then truncates or rejects the part, as it would have done with the whole text."""

    def cutting(check_length: Callable[..., str]) -> Callable[..., str]:
        def check_and_cut(params: TokenizeParams, tokenizer: Any, text: str) -> str:
            text, keep = check_length(params, tokenizer, text), params.truncate_prompt_tokens
            tokens = params.max_input_tokens if keep is None or keep < 0 else keep
            if tokens is None or tokenizer is None or params.return_token_offsets:  # offsets refer to the whole text
                return text
            keep_end = keep is not None and (params.truncation_side or tokenizer.truncation_side) == "left"
            return cut_text(text, tokens, lambda part: len(tokenizer.encode(part)), keep_end=keep_end)

        return check_and_cut

    patches.wrap("frontend.cut_long_text", TokenizeParams, _text_len_check=cutting)
