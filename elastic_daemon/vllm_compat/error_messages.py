"""What vLLM's parser and configuration complain of, in one line. Pure."""

from __future__ import annotations

import re

PYDANTIC_HEADER = re.compile(r"\d+ validation errors? for \w+$")
"""Heads a report: below it stand, ever further to the right, where it is wrong, what is wrong, and a link."""

PYDANTIC_INPUT_SUFFIX = re.compile(r" \[type=\w+, input_value=.*", re.DOTALL)
ARGPARSE_ERROR_MARKER = ": error: "
"""Between the name of a program and what argparse has to say, behind the usage."""

KV_CACHE_TOO_SMALL_PATTERN = re.compile(r"max seq len \((\d+)\)(?:.*maximum model length is (\d+))?")
"""Of a KV cache that has no room for one request."""

UNWRITABLE_PATTERN = re.compile("PermissionError|Permission denied|Read-only file system")


def summarize_message(text: str) -> str:
    """Of a message with any number of lines; empty if it says nothing."""
    lines = [line for line in text.rpartition(ARGPARSE_ERROR_MARKER)[2].splitlines() if line.strip()]
    if not lines:
        return ""
    if not PYDANTIC_HEADER.search(lines[0]):
        return lines[0].strip()
    found, place = [], ""
    for line in lines[1:]:
        indent = len(line) - len(line.lstrip())
        if indent == 0:
            place = f"{line}: "
        elif indent == 2:
            found.append(place + PYDANTIC_INPUT_SUFFIX.sub("", line.strip()).removeprefix("Value error, "))
            place = ""
    return PYDANTIC_HEADER.sub("", lines[0]) + "; ".join(found or lines[1:2])


def summarize_error(error: Exception) -> str:
    return summarize_message(str(error)) or type(error).__name__


def hub_cache_hint(message: str) -> str:
    """To be added to one about a model of the hub."""
    return (
        "; set HF_HOME to a folder on a disk that this user can write to" if UNWRITABLE_PATTERN.search(message) else ""
    )


def describe_kv_cache_too_small(error: Exception, cache_bytes: int) -> str | None:
    """Of a KV cache whose size is given; None if that is not the trouble. vLLM names a flag that has no effect then."""
    if (found := KV_CACHE_TOO_SMALL_PATTERN.search(str(error))) is None:
        return None
    tokens, fitting = found.groups()
    shorter = f"--max-model-len {fitting} or less" if fitting else "a smaller --max-model-len"
    return (
        f"a request of {tokens} tokens does not fit into the {cache_bytes >> 20} MiB of KV cache that a rank has: give "
        f"{shorter}, or a larger --kv-cache-memory-bytes"
    )
