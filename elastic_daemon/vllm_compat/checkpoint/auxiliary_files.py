"""Detect changes to the files outside the checkpoint that affect output, such as a separate tokenizer.

Every new process, on every node, reads these files again.
"""

from __future__ import annotations

import hashlib
import importlib.util
import os
import re
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from importlib.machinery import PathFinder
from pathlib import Path

import structlog
from tenacity import BaseRetrying, RetryCallState, Retrying, retry_if_exception, wait_exponential

from elastic_daemon.checkpoint.identity import METADATA_FILES, digest_identities
from elastic_daemon.errors import ElasticError, StartError
from elastic_daemon.vllm_compat.checkpoint.pinning import identify_checkpoint

log = structlog.get_logger(__name__)

MAX_RETRY_DELAY_S = 2.0


PATH_FLAGS = ("hf_config_path", "tokenizer", "generation_config", "reasoning_parser_plugin")
"""`tool_parser_plugin` is absent because only the zygote imports it. Ranks import the reasoning plugin again."""


@dataclass(frozen=True)
class AuxiliaryFiles:
    """The path that each flag names, and a digest of its content that is comparable across nodes."""

    paths: Mapping[str, str]
    digests: Mapping[str, str]

    @classmethod
    def from_args(cls, args: Namespace) -> AuxiliaryFiles:
        """Compute the digests, or raise StartError."""
        paths = {flag: path for flag, path in _iter_flag_paths(args) if os.path.exists(path)}
        return cls(paths, {flag: _digest(flag, path) for flag, path in paths.items()})

    def verify(self) -> None:
        """Raise StartError if any file has changed."""
        for flag, path in self.paths.items():
            if _digest(flag, path) != self.digests[flag]:
                raise StartError(
                    f"{flag} {path} has changed since the daemon started: restore it, or restart the daemon to use "
                    "the new content"
                )


def retry_forever[RetryingT: BaseRetrying](
    retrying_type: type[RetryingT], event: str, is_retryable: Callable[[BaseException], bool]
) -> RetryingT:
    """Return a retry policy for a new front end that waits for its files. It logs `event` once per distinct reason.

    A front end that exited instead would crash-loop, and finally take down the daemon with all its ranks.
    """
    last_reason = None

    def log_new_reason(attempt: RetryCallState) -> None:
        nonlocal last_reason
        assert attempt.outcome is not None
        error = attempt.outcome.exception()
        reason = str(error) if isinstance(error, ElasticError) else f"{type(error).__name__}: {error}"
        if reason != last_reason:
            log.warning(event, reason=(last_reason := reason))

    backoff = wait_exponential(0.1, MAX_RETRY_DELAY_S)
    return retrying_type(retry=retry_if_exception(is_retryable), wait=backoff, before_sleep=log_new_reason)


def retry_until_readable(verify: Callable[[], None]) -> None:
    """Call `verify` until its files are readable. Other errors, such as a changed file, propagate."""
    retry_forever(Retrying, "files_awaited", lambda error: isinstance(error.__cause__, OSError))(verify)


def _iter_flag_paths(args: Namespace) -> Iterator[tuple[str, str]]:
    for name in PATH_FLAGS:
        if (path := getattr(args, name, None)) and path != args.model:
            # vLLM resolves a symlink to the tokenizer once, and keeps the target.
            yield f"--{name.replace('_', '-')}", os.path.realpath(path) if name == "tokenizer" else str(path)
    for processor in getattr(args, "logits_processors", None) or ():
        if path := find_module_file(str(processor)):
            yield f"--logits-processors {processor}", path


def find_module_file(qualified_name: str) -> str | None:
    """Locate the file of `package.module:Class` without importing it, since an import may initialize CUDA."""
    if not re.fullmatch(r"\w+(\.\w+)*:[\w.]+", qualified_name):
        return None
    top, *parts = qualified_name.partition(":")[0].split(".")
    spec = importlib.util.find_spec(top)
    for part in parts:
        spec = PathFinder.find_spec(part, list(spec.submodule_search_locations or ())) if spec else None
    return spec.origin if spec else None


def _digest(flag: str, path: str) -> str:
    try:
        if os.path.isdir(path):
            content = digest_identities(identify_checkpoint(path, METADATA_FILES).files).encode()
        else:
            content = Path(path).read_bytes()
    except OSError as error:
        raise StartError(f"{flag} {path} cannot be read: {error.strerror}") from error
    return hashlib.sha256(content).hexdigest()[:12]
