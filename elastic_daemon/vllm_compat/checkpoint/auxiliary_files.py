"""Files beside the checkpoint that change answers, and that each new process, and each host, reads by itself."""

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
from typing import TypeVar

import structlog
from tenacity import BaseRetrying, RetryCallState, Retrying, retry_if_exception, wait_exponential

from elastic_daemon.errors import ElasticError, StartError
from elastic_daemon.model_size.file_identity import METADATA_FILES
from elastic_daemon.vllm_compat.checkpoint.identity import identify_checkpoint

log = structlog.get_logger(__name__)

MAX_RETRY_DELAY_S = 2.0

RetryingT = TypeVar("RetryingT", bound=BaseRetrying)

PATH_FLAGS = ("hf_config_path", "tokenizer", "generation_config", "reasoning_parser_plugin")
"""Not `tool_parser_plugin`: the zygote has imported it, and no fork reads it again, as ranks do that for reasoning."""


@dataclass(frozen=True)
class AuxiliaryFiles:
    """By flag: a file or a directory, and a digest of what it has, which compares between hosts."""

    paths: Mapping[str, str]
    digests: Mapping[str, str]

    @classmethod
    def from_args(cls, args: Namespace) -> AuxiliaryFiles:
        """Raises StartError."""
        paths = {flag: path for flag, path in _iter_flag_paths(args) if os.path.exists(path)}
        return cls(paths, {flag: _digest(flag, path) for flag, path in paths.items()})

    def verify(self) -> None:
        """Raises StartError unless all are as they were."""
        for flag, path in self.paths.items():
            if _digest(flag, path) != self.digests[flag]:
                raise StartError(
                    f"{flag} {path} is not what this daemon serves with: put it back, or restart the daemon to take "
                    "what is there now"
                )


def retry_forever(
    retrying_type: type[RetryingT], event: str, is_retryable: Callable[[BaseException], bool]
) -> RetryingT:
    """How a new front end waits for what was there at the daemon's start. It logs `event` once for each new reason.

    One that ended instead would do so again and again, and then the daemon would end, with all its ranks.
    """
    said = None

    def tell(attempt: RetryCallState) -> None:
        nonlocal said
        assert attempt.outcome is not None
        error = attempt.outcome.exception()
        reason = str(error) if isinstance(error, ElasticError) else f"{type(error).__name__}: {error}"
        if reason != said:
            log.warning(event, reason=(said := reason))

    return retrying_type(
        retry=retry_if_exception(is_retryable), wait=wait_exponential(0.1, MAX_RETRY_DELAY_S), before_sleep=tell
    )


def retry_until_readable(verify: Callable[[], None]) -> None:
    """Call it until its files can be read. Raises what else it raises, as for files that have changed."""
    retry_forever(Retrying, "files_awaited", lambda error: isinstance(error.__cause__, OSError))(verify)


def _iter_flag_paths(args: Namespace) -> Iterator[tuple[str, str]]:
    for name in PATH_FLAGS:
        if (path := getattr(args, name, None)) and path != args.model:
            # vLLM goes on with the directory that a link to the tokenizer has led to.
            yield f"--{name.replace('_', '-')}", os.path.realpath(path) if name == "tokenizer" else str(path)
    for processor in getattr(args, "logits_processors", None) or ():
        if path := find_module_file(str(processor)):
            yield f"--logits-processors {processor}", path


def find_module_file(qualified_name: str) -> str | None:
    """Of `package.module:Class`. Nothing is imported: a package may touch a GPU, and no fork could after that."""
    if not re.fullmatch(r"\w+(\.\w+)*:[\w.]+", qualified_name):
        return None
    top, *parts = qualified_name.partition(":")[0].split(".")
    found = importlib.util.find_spec(top)
    for part in parts:
        found = PathFinder.find_spec(part, list(found.submodule_search_locations or ())) if found else None
    return found.origin if found else None


def _digest(flag: str, path: str) -> str:
    try:
        if os.path.isdir(path):
            content = repr(
                [(name, file.digest) for name, file in identify_checkpoint(path, METADATA_FILES).files.items()]
            ).encode()
        else:
            content = Path(path).read_bytes()
    except OSError as error:
        raise StartError(f"{flag} {path} cannot be read: {error.strerror}") from error
    return hashlib.sha256(content).hexdigest()[:12]
