"""Reduce errors from vLLM's parser and configuration to one line."""

import re

PYDANTIC_HEADER = re.compile(r"\d+ validation errors? for \w+$")
"""Starts a pydantic report. Below it come the location, the error and a link, each indented further."""

PYDANTIC_INPUT_SUFFIX = re.compile(r" \[type=\w+, input_value=.*", re.DOTALL)
ARGPARSE_ERROR_MARKER = ": error: "
"""Separates argparse's usage text and program name from its message."""

KV_CACHE_TOO_SMALL_PATTERN = re.compile(r"max seq len \((\d+)\)(?:.*maximum model length is (\d+))?")

UNWRITABLE_PATTERN = re.compile("PermissionError|Permission denied|Read-only file system")


def summarize_message(text: str) -> str:
    """Return a one-line summary of a message, or an empty string if the message is blank."""
    lines = [line for line in text.rpartition(ARGPARSE_ERROR_MARKER)[2].splitlines() if line.strip()]
    if not lines:
        return ""
    if not PYDANTIC_HEADER.search(lines[0]):
        return lines[0].strip()
    errors, location = [], ""
    for line in lines[1:]:
        indent = len(line) - len(line.lstrip())
        if indent == 0:
            location = f"{line}: "
        elif indent == 2:
            errors.append(location + PYDANTIC_INPUT_SUFFIX.sub("", line.strip()).removeprefix("Value error, "))
            location = ""
    return PYDANTIC_HEADER.sub("", lines[0]) + "; ".join(errors or lines[1:2])


def summarize_error(error: Exception) -> str:
    return summarize_message(str(error)) or type(error).__name__


def hub_cache_hint(message: str) -> str:
    """Return a suffix for an error about a Hugging Face Hub model whose cache is not writable."""
    return "; set HF_HOME to a directory that this user can write to" if UNWRITABLE_PATTERN.search(message) else ""


def describe_kv_cache_too_small(error: Exception, cache_bytes: int) -> str | None:
    """Explain that a fixed-size KV cache cannot hold one request, or return None for any other error.

    vLLM's own message suggests a flag that has no effect on a fixed-size cache.
    """
    if (match := KV_CACHE_TOO_SMALL_PATTERN.search(str(error))) is None:
        return None
    tokens, max_fitting = match.groups()
    shorter = f"--max-model-len {max_fitting} or less" if max_fitting else "a smaller --max-model-len"
    return (
        f"a request of {tokens} tokens does not fit in a rank's {cache_bytes >> 20} MiB of KV cache: set {shorter}, "
        "or a larger --kv-cache-memory-bytes"
    )
