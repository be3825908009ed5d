"""Checks of the MODEL argument, and access to gated models on the Hugging Face Hub."""

import re
from collections.abc import Sequence
from pathlib import Path

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.early_flags import peek_flag

S3_SCHEME = "s3://"
URL_CREDENTIALS_PATTERN = re.compile(r"(?<=://)(?:[^/\s@]*|[^/\s:@]*:\S*)@")
"""Matches `user@` and `user:password@`. An AWS secret key may have slashes in it."""

ACCESS_DENIED_PATTERN = re.compile(r"gated repo|not a valid model identifier|\b40[13] (Client Error|Forbidden)")


def check_model_location(model: str) -> None:
    """Raise ConfigError if `model` is not a directory, a possible Hugging Face id or an S3 URL."""
    if "://" in model:
        if (masked := mask_url_credentials(model)) != model:
            raise ConfigError(
                f"{masked}: give credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, not in a URL"
            )
        if not model.startswith(S3_SCHEME):
            raise ConfigError(
                f"{model.partition('?')[0]}: only s3:// URLs are supported; copy the files to a directory"
            )
    elif not Path(model).is_dir() and (model.startswith((".", "/", "~")) or model.count("/") > 1):
        raise ConfigError(f"no such model directory: {model}")


def mask_url_credentials(text: str) -> str:
    return URL_CREDENTIALS_PATTERN.sub("********@", text)


def hf_token_env(vllm_flags: Sequence[str]) -> dict[str, str]:
    """Return `--hf-token` as HF_TOKEN. vLLM uses the flag for the config, but not for weights, tokenizer or listing."""
    token = peek_flag(vllm_flags, "--hf-token")
    return {"HF_TOKEN": token} if token else {}


def with_access_hint(message: str) -> str:
    """Add a hint to an access error from the Hub, whose first line may be no more than an HTTP status."""
    if not ACCESS_DENIED_PATTERN.search(message):
        return message
    return f"{message.removesuffix('.')}; if the name is correct, set HF_TOKEN to a token with access to the model"
