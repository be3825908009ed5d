"""Where a model may be: in a directory, or on the hub, which may want a token for it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.early_flags import peek_flag

ACCESS_DENIED_PATTERN = re.compile(r"gated repo|not a valid model identifier|\b40[13] (Client Error|Forbidden)")


def check_model_location(model: str) -> None:
    """Raises ConfigError where `model` is the path of no directory, and cannot be the id of a hub either."""
    if "://" in model:
        raise ConfigError(f"{model}: a recovery reads lost experts from files: copy the model to a directory")
    if not Path(model).is_dir() and (model.startswith((".", "/", "~")) or model.count("/") > 1):
        raise ConfigError(f"no such model directory: {model}")


def hf_token_env(arguments: Sequence[str]) -> dict[str, str]:
    """For the hub's library, by `--hf-token` among vLLM's flags. vLLM shows that token when it asks for a model's
    configuration, but not for its weights, its tokenizer or the list of its files."""
    token = peek_flag(arguments, "--hf-token")
    return {"HF_TOKEN": token} if token else {}


def with_access_hint(message: str) -> str:
    """`said`: why a model cannot be had. Of the hub's refusal only the first line is left, such as a bare status."""
    if not ACCESS_DENIED_PATTERN.search(message):
        return message
    return f"{message.removesuffix('.')}; if the name is right, set HF_TOKEN to a token of the hub that may read it"
