"""Checks of the MODEL argument, and access to gated models on the Hugging Face Hub."""

import re
from collections.abc import Sequence
from pathlib import Path

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.early_flags import peek_flag

ACCESS_DENIED_PATTERN = re.compile(r"gated repo|not a valid model identifier|\b40[13] (Client Error|Forbidden)")


def check_model_location(model: str) -> None:
    """Raise ConfigError if `model` is neither a directory nor a possible Hugging Face id."""
    if "://" in model:
        raise ConfigError(f"{model}: recovery reads lost experts from local files, so copy the model to a directory")
    if not Path(model).is_dir() and (model.startswith((".", "/", "~")) or model.count("/") > 1):
        raise ConfigError(f"no such model directory: {model}")


def hf_token_env(vllm_flags: Sequence[str]) -> dict[str, str]:
    """Return `--hf-token` as HF_TOKEN. vLLM uses the flag for the config, but not for weights, tokenizer or listing."""
    token = peek_flag(vllm_flags, "--hf-token")
    return {"HF_TOKEN": token} if token else {}


def with_access_hint(message: str) -> str:
    """Add a hint to an access error from the Hub, whose first line may be no more than an HTTP status."""
    if not ACCESS_DENIED_PATTERN.search(message):
        return message
    return f"{message.removesuffix('.')}; if the name is correct, set HF_TOKEN to a token with access to the model"
