"""Pin the checkpoint that the daemon started with, and detect any later change to it.

A path is not an identity: a symlink can be retargeted and files can be overwritten. Ranks with weights from two
checkpoints produce wrong output without any error. So the identity is recorded once at startup, and every later reader
(a restarted rank, a new front end) compares against it. `rank/loaded_checkpoint.py` covers the tensors.
"""

import os
from argparse import Namespace
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from elastic_daemon.checkpoint.identity import (
    METADATA_FILES,
    WEIGHT_FILES,
    FileIdentities,
    describe_mismatch,
    describe_read_error,
    identify_files,
    matches_any,
)
from elastic_daemon.checkpoint.versions import is_weights_revision
from elastic_daemon.errors import ConfigError, StartError


class CheckpointChangedError(StartError):
    """The checkpoint on disk is missing or differs from the one being served."""


@dataclass(frozen=True)
class CheckpointIdentity:
    """A checkpoint's resolved directory, and the identity of each model file in it."""

    directory: str
    files: FileIdentities

    def verify_metadata(self) -> None:
        """Verify all files except the weights."""
        self._verify(METADATA_FILES)

    def verify_all(self) -> None:
        """Raise CheckpointChangedError if any file has changed."""
        self._verify((WEIGHT_FILES, *METADATA_FILES))

    def _verify(self, patterns: tuple[str, ...]) -> None:
        current = identify_checkpoint(self.directory, patterns)
        if current.directory != self.directory:
            raise CheckpointChangedError(
                f"the checkpoint in {self.directory} is not the one that this daemon serves: it now links to "
                f"{current.directory}; restore it, or restart the daemon to serve the new one"
            )
        skipped = () if WEIGHT_FILES in patterns else (WEIGHT_FILES,)
        expected = {name: file for name, file in self.files.items() if not matches_any(name, skipped)}
        if mismatch := describe_mismatch(self.directory, expected, current.files):
            raise CheckpointChangedError(mismatch)


def identify_checkpoint(
    directory: str, patterns: Iterable[str] = (WEIGHT_FILES, *METADATA_FILES)
) -> CheckpointIdentity:
    """Return the identity of the files on disk. Raise CheckpointChangedError if they cannot be read."""
    try:
        resolved = os.path.realpath(directory, strict=True)
        return CheckpointIdentity(resolved, identify_files(resolved, patterns))
    except OSError as error:
        raise CheckpointChangedError(describe_read_error(directory, error)) from error


def identify_from_args(arguments: Sequence[str]) -> CheckpointIdentity | None:
    """Identify the `--model` directory before vLLM reads it. Return None if the model is not a local directory."""
    model = ""
    for flag, value in zip(arguments, [*arguments[1:], ""], strict=True):
        if flag == "--model":
            model = value
        elif flag.startswith("--model="):
            model = flag.removeprefix("--model=")
    return identify_checkpoint(model) if os.path.isdir(model) else None


def check_revision(args: Namespace) -> None:
    """Raise ConfigError if `--revision` names another version than a local directory has. vLLM would ignore it."""
    if is_weights_revision(args.revision) and os.path.isdir(args.model):
        args.revision = None  # the controller checks it, once the ranks have read the weights
    if args.revision not in (None, "", "main") and os.path.isdir(args.model):
        directory = Path(args.model).resolve()
        ref = directory.parent.parent / "refs" / args.revision  # in the Hugging Face cache
        if not directory.name.startswith(ref.read_text() if ref.is_file() else args.revision):
            raise ConfigError(f"--revision {args.revision}: {args.model} is a directory, which has one version")


def set_revision(args: Namespace, commit: str) -> None:
    """Pin the model to a Hub commit, without applying that commit to a tokenizer from another repository."""
    if args.hf_config_path not in (None, args.model):
        return  # That repository has no revision flag of its own.
    if args.tokenizer not in (None, args.model):
        args.tokenizer_revision = args.tokenizer_revision or args.revision or "main"
    elif args.tokenizer_revision == args.revision:
        args.tokenizer_revision = commit
    args.revision = commit


def pin_model(config: Any, expected: CheckpointIdentity | None) -> CheckpointIdentity | None:
    """Pin a ModelConfig to a resolved directory or a Hub commit. Return the directory's identity, or None.

    `expected` is the identity from before `config` was built. Raises CheckpointChangedError if it no longer matches.
    """
    model, tokenizer = config.model, config.tokenizer
    if not os.path.isdir(model):
        revision = config.revision
        config.revision = _resolve_commit(model, revision) or revision
        if tokenizer == model and config.tokenizer_revision in (None, revision):
            config.tokenizer_revision = config.revision
        return None
    checkpoint = identify_checkpoint(model)
    if expected is not None and expected.directory == os.path.realpath(model):
        expected.verify_all()
    config.model = checkpoint.directory
    if isinstance(tokenizer, str) and os.path.isdir(tokenizer):
        config.tokenizer = os.path.realpath(tokenizer)
    return checkpoint


def pin_draft_model(config: Any, target_config: Any | None) -> None:
    """Pin the draft model's ModelConfig. `target_config` is None if the draft model has its own revision."""
    if os.path.isdir(config.model):
        config.model = os.path.realpath(config.model)
    elif target_config is not None and config.model == target_config.model:
        # vLLM would resolve the branch again on each node.
        config.revision = target_config.revision
    else:
        config.revision = _resolve_commit(config.model, config.revision) or config.revision


def _resolve_commit(repository: str, revision: str | None) -> str | None:
    """Return the commit of the config that vLLM read. If it is unresolved, the cache directory's name gives it."""
    from huggingface_hub import ResolvedRevision, try_to_load_from_cache

    if isinstance(revision, ResolvedRevision):
        return str(revision.resolved)
    path = try_to_load_from_cache(repository, "config.json", revision=revision)
    return Path(path).parent.name if isinstance(path, str) else None
