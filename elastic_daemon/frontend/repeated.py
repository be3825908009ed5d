"""Parameters that a body has once, and that vLLM works on again for each of its prompts or choices. Pure."""

from __future__ import annotations

from typing import Any

from elastic_daemon.frontend.admission import prompts_in, requests_in

MAX_BAD_CHARACTERS = 1 << 20
"""vLLM makes tokens of bad words before it counts them, twice for each prompt, while all clients wait."""

MAX_COPIED = 1 << 25
"""Tokens and characters. Each choice takes its own copy of them to a rank."""

COPIED = ("allowed_token_ids", "logit_bias", "stop_token_ids", "stop", "bad_words")


def too_often(content: Any) -> str | None:
    """What there is too much of in the JSON of a request. None: it may be served."""
    if not isinstance(content, dict):
        return None
    if _size(content.get("bad_words")) * prompts_in(content) > MAX_BAD_CHARACTERS:
        return f"bad_words have more than {MAX_BAD_CHARACTERS} characters, counted once for each prompt"
    sizes = {name: size for name in COPIED if (size := _size(content.get(name)))}
    if sum(sizes.values()) * requests_in(content) > MAX_COPIED:
        names = " and ".join(sizes)
        return f"{names}: more than {MAX_COPIED} tokens or characters, counted once for each choice of each prompt"
    return None


def _size(value: Any) -> int:
    if isinstance(value, list):
        return sum(len(one) if isinstance(one, str) else 1 for one in value)
    return len(value) if isinstance(value, str | dict) else 0
